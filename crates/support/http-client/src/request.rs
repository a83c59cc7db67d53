//! What all requests share: the connection's settings, and the ways in which a request fails.

use std::{io, sync::Arc, time::Duration};

use tina_base::without_passwords;
use ureq::{
    Agent, Body, Error,
    http::{HeaderMap, Response},
    tls::{RootCerts, TlsConfig},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The default read timeout. `HF_HUB_ETAG_TIMEOUT` and `HF_HUB_DOWNLOAD_TIMEOUT` can raise it.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("{} returned status {status}{detail}", without_passwords(.url))]
    Status {
        url: String,
        status: u16,
        /// The server's error message, prefixed with a colon, or an empty string.
        detail: String,
        retry_after: Option<Duration>,
    },
    /// The requested file doesn't exist in the commit. `is_definite` is false if the response came
    /// from a Hub mirror and had no commit hash, because such a mirror may get the file later.
    #[error("{}: no such file", without_passwords(.url))]
    NoFile { url: String, is_definite: bool },
    #[error("{}: {source}", without_passwords(.url))]
    Request { url: String, source: Error },
    #[error("{}: {source}", without_passwords(.url))]
    Network { url: String, source: Error },
    #[error("{}: {message}", without_passwords(.url))]
    BadResponse { url: String, message: String },
    /// A local file can't be read or written.
    #[error("can't save the download of {}: {source}", without_passwords(.url))]
    Disk { url: String, source: io::Error },
}

impl RequestError {
    pub(crate) fn new(url: &str, source: Error) -> Self {
        let url = url.to_owned();
        match source {
            Error::BadUri(_) | Error::Http(_) => Self::Request { url, source },
            _ => Self::Network { url, source },
        }
    }

    /// Creates the error for a malformed response.
    pub(crate) fn bad_response(url: &str, message: impl ToString) -> Self {
        Self::BadResponse {
            url: url.to_owned(),
            message: message.to_string(),
        }
    }

    /// Returns a function that adds the URL being transferred to an I/O error.
    pub(crate) fn disk(url: &str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Disk {
            url: url.to_owned(),
            source,
        }
    }

    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Status { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// The delay that the server requested before a retry, if any.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } => *retry_after,
            _ => None,
        }
    }

    /// Whether cached files may stand in for the response, as they do in `huggingface_hub`.
    pub(crate) fn allows_cache(&self) -> bool {
        self.is_transient() || matches!(self.status(), Some(401 | 403))
    }

    /// Whether a retry may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Network { .. } => true,
            // 501 isn't retried, because it means that the server doesn't implement the request.
            Self::Status { status, .. } => matches!(status, 408 | 429 | 500 | 502..),
            _ => false,
        }
    }
}

/// Creates an HTTP client with timeouts, the same TLS provider as tonic, and the system's root
/// certificates. It honours the usual proxy environment variables. 4xx and 5xx responses are
/// returned as responses, not as errors.
pub(crate) fn agent(read_timeout: Duration) -> Agent {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .root_certs(RootCerts::PlatformVerifier)
        .build();
    let config = Agent::config_builder()
        .tls_config(tls)
        .http_status_as_error(false)
        .timeout_resolve(Some(CONNECT_TIMEOUT.min(read_timeout)))
        .timeout_connect(Some(CONNECT_TIMEOUT.min(read_timeout)))
        .timeout_recv_response(Some(read_timeout))
        .timeout_per_read(Some(read_timeout))
        .timeout_per_write(Some(read_timeout))
        .user_agent(concat!("tina/", env!("CARGO_PKG_VERSION")))
        .build();
    Agent::new_with_config(config)
}

pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Reads the whole response body as text.
pub(crate) fn body_text(url: &str, response: Response<Body>) -> Result<String, RequestError> {
    let text = io::read_to_string(response.into_body().into_reader());
    text.map_err(|error| RequestError::new(url, Error::Io(error)))
}
