//! The gRPC client for the coordinator: TLS, authentication, keep-alive, timeouts and size limits.

use std::{fmt, sync::Arc, time::Duration};

use futures::stream::{FuturesUnordered, StreamExt as _};
use tina_proto::v1::{
    adapters_client::AdaptersClient, control_client::ControlClient,
    learning_client::LearningClient, models_client::ModelsClient, ranks_client::RanksClient,
    rollouts_client::RolloutsClient, status_client::StatusClient,
};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};

use crate::run_id;

/// The largest message that either end accepts. Adapters travel in much smaller chunks.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// The deadline for the TCP (and TLS) connection.
pub const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
/// The deadline for a unary call.
pub const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// The deadline for the response headers of a streaming call.
pub const STREAM_OPEN_DEADLINE: Duration = Duration::from_secs(10);
/// The maximum time between two chunks of an adapter.
pub const CHUNK_DEADLINE: Duration = Duration::from_secs(30);
/// The time between HTTP/2 pings. A peer that vanished is noticed after this interval plus the
/// timeout.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout for the response to a ping.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// With HTTP/2's default of 16 KiB, framing an adapter or a gradient costs more than copying it.
pub(crate) const MAX_FRAME_BYTES: u32 = 256 << 10;

/// A coordinator's address, and the credentials for connecting to it.
#[derive(Clone, Default)]
pub struct ClientOptions {
    /// `http://HOST:PORT`, `https://HOST:PORT` or `HOST:PORT`.
    pub url: String,
    /// Other addresses of the same server. The first that accepts a connection is used.
    pub other_urls: Vec<String>,
    /// The name that the server's certificate must have, instead of the host in the address.
    pub server_name: Option<String>,
    /// The bearer token: either the cluster's shared secret, or a per-role token derived from it.
    pub token: Option<String>,
    /// The CA certificate (PEM) that signed the coordinator's certificate. Setting it enables TLS.
    pub ca_pem: Option<Vec<u8>>,
    /// The client certificate, for a coordinator that requires mutual TLS.
    pub identity: Option<ClientIdentity>,
    /// The run that the calls are meant for. The server of any other run refuses them.
    pub run_id: Option<String>,
    /// Finds the server again before a reconnect, because a resumed run may have another address.
    pub locator: Option<Locator>,
}

/// Given the options of the first connection, returns the current ones, or why there are none.
pub type Locator = Arc<dyn Fn(ClientOptions) -> Result<ClientOptions, LocateError> + Send + Sync>;

/// Why a server's address is unknown at the moment. Its type depends on where the caller looks.
pub type LocateError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone)]
pub struct ClientIdentity {
    /// The certificate chain (PEM), leaf first.
    pub cert_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
}

impl fmt::Debug for ClientIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientIdentity")
            .field("cert_pem", &self.cert_pem.len())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for ClientOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientOptions")
            .field("url", &self.url)
            .field("token", &self.token.as_ref().map(|_| "(hidden)"))
            .field("ca_pem", &self.ca_pem.as_ref().map(Vec::len))
            .field("identity", &self.identity)
            .field("run_id", &self.run_id)
            .finish()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("coordinator address {url:?}: {problem}; write it as http://HOST:PORT")]
    BadUrl { url: String, problem: String },
    #[error(
        "coordinator address {url:?}: a client certificate also requires the CA certificate (a \
         PEM file)"
    )]
    NoTls { url: String },
    #[error(
        "invalid CA certificate, client certificate or client key for {url}: {}",
        innermost(source)
    )]
    BadCertificate {
        url: String,
        source: tonic::transport::Error,
    },
    #[error("can't connect to the coordinator at {url}: {}", innermost(source))]
    Connect {
        url: String,
        source: tonic::transport::Error,
    },
    #[error("coordinator address {url:?}: https requires the CA certificate (a PEM file)")]
    NoCa { url: String },
    #[error("no address was tried")]
    NoAddress,
    #[error("{what} is not a valid HTTP header value; use only printable ASCII")]
    BadHeader { what: &'static str },
}

/// Returns the root cause of an error, because tonic's own message is only "transport error".
fn innermost(error: &(dyn std::error::Error + 'static)) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    let cause = deepest.to_string();
    match tls_remedy(&cause) {
        Some(remedy) => format!("{cause}; {remedy}"),
        None => cause,
    }
}

/// If a connection error means that the two sides' TLS settings don't match, returns what to do.
/// The errors come from rustls and h2 through several layers, which preserve only their text.
pub fn tls_remedy(error: &str) -> Option<&'static str> {
    let has = |parts: &[&str]| parts.iter().any(|part| error.contains(part));
    if has(&["frame with invalid size"]) {
        Some("the server seems to use TLS: give its CA certificate with --ca, or use its join file")
    } else if has(&["InvalidContentType"]) {
        Some("the server doesn't seem to use TLS: leave out --ca")
    } else if has(&["CertificateRequired"]) {
        Some(
            "the server requires a client certificate: give --cert and --key, or use its join file",
        )
    } else if has(&["not valid for name", "NotValidForName"]) {
        Some("use an address that the server's certificate names (`tina certs --host`)")
    } else if has(&["invalid peer certificate"]) {
        Some(
            "--ca or the join file must be this server's, so copy it again if the server has new \
             credentials; both machines' clocks must also be correct",
        )
    } else if has(&["received fatal alert"]) {
        Some(
            "the server rejects the client certificate: --cert must be signed by its tls_client_ca",
        )
    } else {
        None
    }
}

impl ClientOptions {
    /// Returns the options for the next connection attempt. See [`ClientOptions::locator`].
    pub fn current(&self) -> Result<Self, LocateError> {
        match &self.locator {
            Some(locate) => locate(self.clone()),
            None => Ok(self.clone()),
        }
    }

    /// Returns the address with its scheme, which is https if a CA certificate is set.
    pub fn full_url(&self) -> Result<String, ClientError> {
        let bad = |problem: &str| ClientError::BadUrl {
            url: self.url.clone(),
            problem: problem.to_owned(),
        };
        let url = self.url.trim().trim_end_matches('/');
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        if rest.is_empty() || rest.contains(['/', '@']) {
            return Err(bad("it must be a host and a port"));
        }
        let tls = self.ca_pem.is_some();
        match scheme {
            _ if self.identity.is_some() && !tls => Err(ClientError::NoTls {
                url: self.url.clone(),
            }),
            "https" if !tls => Err(ClientError::NoCa {
                url: self.url.clone(),
            }),
            "http" | "https" | "" => Ok(format!("{}://{rest}", if tls { "https" } else { "http" })),
            _ => Err(bad("its scheme is neither http nor https")),
        }
    }

    /// Creates the interceptor that adds the token and the run's id to each call, if they are set.
    pub fn interceptor(&self) -> Result<AuthInterceptor, ClientError> {
        let mut interceptor = AuthInterceptor {
            header: None,
            run_id: None,
        };
        if let Some(token) = &self.token {
            let mut value = header_value("the token", &format!("Bearer {token}"))?;
            value.set_sensitive(true);
            interceptor.header = Some(value);
        }
        if let Some(id) = &self.run_id {
            interceptor.run_id = Some(header_value("the run's id", &run_id::header_value(id))?);
        }
        Ok(interceptor)
    }
}

fn header_value(what: &'static str, text: &str) -> Result<MetadataValue<Ascii>, ClientError> {
    text.parse().map_err(|_| ClientError::BadHeader { what })
}

/// Makes one connection attempt to each address, and returns the first that succeeds. Callers retry
/// with [`crate::backoff`].
pub async fn connect(options: &ClientOptions) -> Result<Channel, ClientError> {
    let mut attempts = FuturesUnordered::new();
    for (at, url) in [&options.url]
        .into_iter()
        .chain(&options.other_urls)
        .enumerate()
    {
        let at_url = ClientOptions {
            url: url.clone(),
            ..options.clone()
        };
        attempts.push(async move { (at == 0, connect_to_url(&at_url).await) });
    }
    let mut failure = ClientError::NoAddress;
    while let Some((is_first, outcome)) = attempts.next().await {
        match outcome {
            Ok(channel) => return Ok(channel),
            // Another address may belong to some other server, whose errors would mislead.
            Err(error) if is_first => failure = error,
            Err(_) => {}
        }
    }
    if let ClientError::Connect { url, .. } = &mut failure
        && !options.other_urls.is_empty()
    {
        *url = format!("{url} (or {})", options.other_urls.join(", "));
    }
    Err(failure)
}

async fn connect_to_url(options: &ClientOptions) -> Result<Channel, ClientError> {
    let url = options.full_url()?;
    let mut endpoint = Endpoint::from_shared(url.clone())
        .map_err(|error| ClientError::BadUrl {
            url: options.url.clone(),
            problem: error.to_string(),
        })?
        .connect_timeout(CONNECT_DEADLINE)
        .tcp_nodelay(true)
        .max_frame_size(MAX_FRAME_BYTES)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    if let Some(pem) = &options.ca_pem {
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem));
        if let Some(name) = &options.server_name {
            tls = tls.domain_name(name);
        }
        if let Some(ClientIdentity { cert_pem, key_pem }) = &options.identity {
            tls = tls.identity(Identity::from_pem(cert_pem, key_pem));
        }
        endpoint = endpoint
            .tls_config(tls)
            .map_err(|source| ClientError::BadCertificate {
                url: url.clone(),
                source,
            })?;
    }
    crate::platform::connect(endpoint)
        .await
        .map_err(|source| ClientError::Connect { url, source })
}

/// Describes a gRPC status: the root cause for a broken connection, otherwise its message, or the
/// description of its code if the message is empty.
pub fn reason(status: &Status) -> String {
    use std::error::Error as _;
    if let Some(source) = status.source() {
        return innermost(source);
    }
    match status.message() {
        "" => status.code().description().to_owned(),
        message => message.to_owned(),
    }
}

/// Wraps a message in a request with [`CALL_DEADLINE`] as its deadline.
pub fn call<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_DEADLINE);
    request
}

/// Adds `authorization: Bearer TOKEN` and the run's id to every call.
#[derive(Clone)]
pub struct AuthInterceptor {
    header: Option<MetadataValue<Ascii>>,
    run_id: Option<MetadataValue<Ascii>>,
}

impl fmt::Debug for AuthInterceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthInterceptor")
            .field("has_token", &self.header.is_some())
            .finish()
    }
}

impl Interceptor for AuthInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(header) = &self.header {
            request
                .metadata_mut()
                .insert("authorization", header.clone());
        }
        if let Some(id) = &self.run_id {
            request.metadata_mut().insert(run_id::HEADER, id.clone());
        }
        Ok(request)
    }
}

pub type AuthChannel = InterceptedService<Channel, AuthInterceptor>;

/// Defines a client constructor for each service.
macro_rules! clients {
    ($($(#[$doc:meta])* $name:ident -> $client:ident;)*) => {$(
        $(#[$doc])*
        pub fn $name(channel: Channel, auth: AuthInterceptor) -> $client<AuthChannel> {
            $client::with_interceptor(channel, auth)
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .max_encoding_message_size(MAX_MESSAGE_BYTES)
        }
    )*};
}

clients! {
    rollouts_client -> RolloutsClient;
    learning_client -> LearningClient;
    /// Creates the client with which the other data-parallel ranks connect to the learner.
    ranks_client -> RanksClient;
    /// Creates the client for weight sync, which is mostly used through
    /// [`crate::adapters::GrpcTransport`].
    adapters_client -> AdaptersClient;
    models_client -> ModelsClient;
    status_client -> StatusClient;
    control_client -> ControlClient;
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn options(url: &str, ca: bool) -> ClientOptions {
        ClientOptions {
            url: url.to_owned(),
            token: Some("s3cret".to_owned()),
            ca_pem: ca.then(|| b"-----BEGIN".to_vec()),
            ..ClientOptions::default()
        }
    }

    fn identity() -> Option<ClientIdentity> {
        Some(ClientIdentity {
            cert_pem: b"-----BEGIN".to_vec(),
            key_pem: b"s3cret".to_vec(),
        })
    }

    #[test]
    fn the_scheme_follows_the_certificate() {
        let full = |url, ca| options(url, ca).full_url().unwrap();
        assert_eq!(full("127.0.0.1:7", false), "http://127.0.0.1:7");
        assert_eq!(full("http://a.b:7/", false), "http://a.b:7");
        assert_eq!(full("http://a.b:7", true), "https://a.b:7");
        assert_eq!(full("https://a.b:7", true), "https://a.b:7");
    }

    #[test]
    fn a_bad_address_is_named_in_the_error() {
        for (url, ca) in [
            ("", false),
            ("ftp://a:1", false),
            ("http://a:1/path", false),
            ("https://a:1", false),
        ] {
            let error = options(url, ca).full_url().unwrap_err().to_string();
            assert!(error.contains(&format!("{url:?}")), "{error}");
        }
    }

    #[tokio::test]
    async fn a_certificate_without_tls_or_that_is_none_is_an_error_before_dialling() {
        let mut with_identity = options("127.0.0.1:1", false);
        with_identity.identity = identity();
        let error = connect(&with_identity).await.unwrap_err();
        assert_matches!(error, ClientError::NoTls { .. });
        with_identity.ca_pem = Some(b"none".to_vec());
        let error = connect(&with_identity).await.unwrap_err();
        assert_matches!(error, ClientError::BadCertificate { .. });
        assert!(!error.to_string().contains("s3cret"), "{error}");
    }

    #[test]
    fn debug_never_shows_the_token_or_a_key() {
        let mut options = options("a:1", true);
        options.identity = identity();
        assert!(!format!("{options:?}").contains("s3cret"));
        assert!(!format!("{:?}", options.interceptor().unwrap()).contains("s3cret"));
    }

    #[tokio::test]
    async fn a_port_where_nobody_listens_says_so() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let error = connect(&options(&address, false))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&address) && error.contains("refused"),
            "{error}"
        );
    }
}
