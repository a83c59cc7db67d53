//! Opens and serves a listening port, and enforces its security requirements.
//!
//! [`Listener::bind`] is the only way to open a port. On loopback, the user's own processes may connect.
//! On any other address, callers need a token or a certificate, and TLS is required unless the user
//! trusts the network.

use std::{
    fmt, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use futures::future::BoxFuture;
use tina_base::host::is_loopback_ip;
use tokio::task::JoinHandle;
use tonic::transport::{Certificate, Error, Identity, Server, ServerTlsConfig, server::Router};

use crate::{
    auth::{AuthPolicy, TokenCheck},
    client::{KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, MAX_FRAME_BYTES},
    platform::{self, Routers, Socket},
    refusals::RefusalLog,
    tls::{PemError, read_pem},
};

/// How long the TLS handshake of a connection may take.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);

/// The server's TLS certificate, and optionally a CA for client certificates.
#[derive(Clone)]
pub struct ServerTls {
    /// The server's certificate chain (PEM).
    pub cert_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
    /// The CA certificate (PEM) that client certificates must be signed by (mutual TLS). With
    /// `None`, clients need no certificate.
    pub client_ca_pem: Option<Vec<u8>>,
    /// Whether a client without a certificate may connect despite mutual TLS. It can then use the
    /// routes that need no credentials, and those of a reader if it has a token. This is for
    /// browsers and health checks, which rarely have a certificate.
    pub admits_readers: bool,
}

impl ServerTls {
    /// Reads the certificate, its key and the client CA from files. Returns `None` unless both a
    /// certificate and a key are given.
    pub fn read<P: AsRef<Path>>(
        cert: &Option<P>,
        key: &Option<P>,
        client_ca: &Option<P>,
    ) -> Result<Option<Self>, PemError> {
        let (Some(cert), Some(key)) = (cert, key) else {
            return Ok(None);
        };
        Ok(Some(Self {
            cert_pem: read_pem(cert)?,
            key_pem: read_pem(key)?,
            client_ca_pem: client_ca.as_ref().map(read_pem).transpose()?,
            admits_readers: false,
        }))
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls")
            .field("cert_pem", &self.cert_pem.len())
            .field("mutual", &self.client_ca_pem.is_some())
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub struct ListenOptions {
    /// The IP address and port. Port 0 selects any free port.
    pub address: String,
    pub tls: Option<ServerTls>,
    /// Allows a non-loopback address without TLS. A token is still required.
    pub insecure: bool,
}

impl Default for ListenOptions {
    /// Listens on a free loopback port, without TLS.
    fn default() -> Self {
        Self {
            address: "127.0.0.1:0".to_owned(),
            tls: None,
            insecure: false,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error(
        "{0} can be reached from other machines: set a token (TINA_TOKEN or a token file) or mutual \
         TLS (a client CA), or listen on 127.0.0.1"
    )]
    NoToken(SocketAddr),
    #[error(
        "{0} can be reached from other machines: set a certificate and its key (or 'insecure' on a \
         network that you trust), or listen on 127.0.0.1"
    )]
    NoTls(SocketAddr),
    #[error("can't listen on {address}: {source}; is the port already in use?")]
    Bind {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("TLS can't be set up: {0:?}")]
    Tls(#[from] Error),
    #[error("{address:?} isn't an IP address and a port, e.g. 127.0.0.1:7461")]
    BadAddress { address: String },
}

/// A bound port. Incoming connections wait until [`Listener::serve`] is called.
pub struct Listener {
    socket: Socket,
    address: SocketAddr,
    server: Server,
    admission: AuthPolicy,
    handshakes: Option<RefusalLog>,
    scheme: &'static str,
}

impl Listener {
    /// Binds the port if the security settings allow it. Callers must then present `token`.
    pub async fn bind(options: &ListenOptions, token: Option<&str>) -> Result<Self, ListenError> {
        let address = options.address.parse::<SocketAddr>();
        let address = address.map_err(|_| ListenError::BadAddress {
            address: options.address.clone(),
        })?;
        let tls = options.tls.as_ref();
        let mutual = tls.is_some_and(|tls| tls.client_ca_pem.is_some());
        let private = tls.is_some() || options.insecure;
        may_listen(address, token.is_some() || mutual, private)?;
        let server = server(tls)?;
        let failed = |source| ListenError::Bind { address, source };
        let socket = Socket::bind(address).await.map_err(failed)?;
        let mut admission = AuthPolicy::new(TokenCheck::new(token), mutual);
        if tls.is_some_and(|tls| tls.admits_readers) {
            admission = admission.admitting_readers();
        }
        Ok(Self {
            address: socket.address().map_err(failed)?,
            socket,
            server,
            admission,
            handshakes: None,
            scheme: if tls.is_some() { "https" } else { "http" },
        })
    }

    /// Like [`Listener::bind`], but falls back to any free port if the requested port is in use,
    /// for example by another run.
    pub async fn bind_or_free_port(
        options: &ListenOptions,
        token: Option<&str>,
    ) -> Result<Self, ListenError> {
        match Self::bind(options, token).await {
            Err(ListenError::Bind { address, .. }) if address.port() != 0 => {
                let any = ListenOptions {
                    address: SocketAddr::new(address.ip(), 0).to_string(),
                    ..options.clone()
                };
                Self::bind(&any, token).await
            }
            bound => bound,
        }
    }

    /// Reports the clients that are turned away to `log`. Every service must then be wrapped in an
    /// [`AuthGate`](crate::auth::AuthGate), which tells the log that a handshake has succeeded.
    pub fn report_refusals(&mut self, log: RefusalLog) {
        self.handshakes = (self.scheme == "https").then(|| log.clone());
        self.admission.refusals = log;
    }

    /// Refuses the calls that are meant for another run than this one ([`crate::run_id`]).
    pub fn restrict_to_run(&mut self, run_id: &str) {
        self.admission.run_id = Some(run_id.into());
    }

    /// Returns the bound address, including the port that the system chose.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address that processes on this machine connect to.
    pub fn local_address(&self) -> SocketAddr {
        dialled_here(self.address)
    }

    pub fn local_url(&self) -> String {
        format!("{}://{}", self.scheme, self.local_address())
    }

    /// Returns a server to add services to, and the authorization policy to enforce by wrapping
    /// each service in an [`AuthGate`](crate::auth::AuthGate).
    pub fn server(&self) -> (Server, AuthPolicy) {
        (self.server.clone(), self.admission.clone())
    }

    /// Like [`Listener::server`], for [`Routers::local_plaintext`]: callers need no credentials, and
    /// have the reader's role. Returns `None` if the port has no TLS.
    pub fn local_plaintext_server(&self) -> Option<(Server, AuthPolicy)> {
        let has_tls = self.scheme == "https";
        has_tls.then(|| (plaintext_server(), self.admission.for_local_plaintext()))
    }

    /// Like [`Listener::serve`], but also accepts plaintext connections from this machine.
    pub fn serve_with_local_plaintext(
        self,
        routers: Routers,
        stop: BoxFuture<'static, ()>,
    ) -> JoinHandle<Result<(), Error>> {
        platform::serve_with_local_plaintext(routers, self.socket, self.handshakes, stop)
    }

    /// Serves until `stop` completes. The task ends when all calls have ended.
    pub fn serve(
        self,
        router: Router,
        stop: BoxFuture<'static, ()>,
    ) -> JoinHandle<Result<(), Error>> {
        platform::serve(router, self.socket, self.handshakes, stop)
    }
}

/// Checks that it is safe to listen on `address`. `known` is true if callers must authenticate with
/// a token or a certificate. `private` is true if TLS is on or the user trusts the network.
fn may_listen(address: SocketAddr, known: bool, private: bool) -> Result<(), ListenError> {
    if is_loopback_ip(address.ip()) {
        Ok(())
    } else if !known {
        Err(ListenError::NoToken(address))
    } else if !private {
        Err(ListenError::NoTls(address))
    } else {
        Ok(())
    }
}

/// Replaces a wildcard address such as `0.0.0.0` with loopback, so that local clients can connect
/// to it.
fn dialled_here(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    address
}

/// Builds a server that sends keep-alive pings, so that it detects dead peers.
fn plaintext_server() -> Server {
    Server::builder()
        .max_frame_size(MAX_FRAME_BYTES)
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
}

fn server(tls: Option<&ServerTls>) -> Result<Server, Error> {
    let server = plaintext_server();
    let Some(tls) = tls else {
        return Ok(server);
    };
    let config = ServerTlsConfig::new()
        .identity(Identity::from_pem(&tls.cert_pem, &tls.key_pem))
        .timeout(HANDSHAKE_DEADLINE);
    server.tls_config(match &tls.client_ca_pem {
        Some(authority) => config
            .client_ca_root(Certificate::from_pem(authority))
            .client_auth_optional(tls.admits_readers),
        None => config,
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn beyond_loopback_known_callers_and_tls_are_demanded() {
        let may = |ip: &str, known, private| {
            may_listen(SocketAddr::new(ip.parse().unwrap(), 7), known, private)
        };
        for local in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert!(may(local, false, false).is_ok());
        }
        for open in ["0.0.0.0", "::", "10.0.0.1"] {
            assert_matches!(may(open, false, true), Err(ListenError::NoToken(_)));
            assert_matches!(may(open, false, false), Err(ListenError::NoToken(_)));
            assert_matches!(may(open, true, false), Err(ListenError::NoTls(_)));
            assert!(may(open, true, true).is_ok());
        }
    }

    #[test]
    fn an_address_of_all_interfaces_is_dialled_on_loopback() {
        let here = |address: &str| dialled_here(address.parse().unwrap()).to_string();
        assert_eq!(here("0.0.0.0:7"), "127.0.0.1:7");
        assert_eq!(here("[::]:7"), "[::1]:7");
        assert_eq!(here("10.0.0.1:7"), "10.0.0.1:7");
    }

    #[test]
    fn debug_shows_no_key() {
        let tls = ServerTls {
            admits_readers: false,
            cert_pem: b"cert".to_vec(),
            key_pem: b"s3cret".to_vec(),
            client_ca_pem: None,
        };
        assert_eq!(
            format!("{tls:?}"),
            "ServerTls { cert_pem: 4, mutual: false, .. }"
        );
        assert!(server(Some(&tls)).is_err(), "no certificate");
    }
}
