//! Requests to the Hugging Face Hub, over HTTP.

use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, de::DeserializeOwned};
use tracing::{info, warn};
use ureq::http::{HeaderMap, Method, Response, Uri};
use ureq::tls::{RootCerts, TlsConfig};
use ureq::{Agent, Body, Error, RequestBuilder};

use crate::{
    environment::Environment,
    is_plain,
    retry::{MAX_RETRY_WAIT, pause, retried, retry_after},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The default read timeout. `HF_HUB_ETAG_TIMEOUT` and `HF_HUB_DOWNLOAD_TIMEOUT` can raise it.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// A shorter timeout for requests that can fall back to the cache.
const TIMEOUT_WITH_CACHE: Duration = Duration::from_secs(10);
/// The hosts to which a mirror may redirect requests.
const HUBS: [&str; 2] = ["https://huggingface.co", "https://hf.co"];

#[derive(Debug, thiserror::Error)]
pub(super) enum HubError {
    #[error("{url} returned status {status}{detail}")]
    Status {
        url: String,
        status: u16,
        /// The server's error message, prefixed with a colon, or an empty string.
        detail: String,
        retry_after: Option<Duration>,
    },
    /// The requested file doesn't exist in the commit. `is_definite` is false if the response came
    /// from a Hub mirror and had no commit hash, because such a mirror may get the file later.
    #[error("{url}: no such file")]
    NoFile { url: String, is_definite: bool },
    #[error("{url}: {source}")]
    Request { url: String, source: Error },
    #[error("{url}: {source}")]
    Network { url: String, source: Error },
    #[error("{url}: {message}")]
    BadResponse { url: String, message: String },
    /// A local file can't be read or written.
    #[error("can't save the download of {url}: {source}")]
    Disk { url: String, source: io::Error },
}

impl HubError {
    pub(super) fn new(url: &str, source: Error) -> Self {
        let url = url.to_owned();
        match source {
            Error::BadUri(_) | Error::Http(_) => Self::Request { url, source },
            _ => Self::Network { url, source },
        }
    }

    /// Creates the error for a malformed response.
    pub(super) fn bad_response(url: &str, message: impl ToString) -> Self {
        Self::BadResponse {
            url: url.to_owned(),
            message: message.to_string(),
        }
    }

    /// Returns a function that adds the URL being transferred to an I/O error.
    pub(super) fn disk(url: &str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Disk {
            url: url.to_owned(),
            source,
        }
    }

    pub(super) fn status(&self) -> Option<u16> {
        match self {
            Self::Status { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// The delay that the server requested before a retry, if any.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } => *retry_after,
            _ => None,
        }
    }

    /// Whether cached files may stand in for the response, as they do in `huggingface_hub`.
    pub(super) fn allows_cache(&self) -> bool {
        self.is_transient() || matches!(self.status(), Some(401 | 403))
    }

    /// Whether a retry may succeed.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Network { .. } => true,
            // 501 isn't retried, because it means that the server doesn't implement the request.
            Self::Status { status, .. } => matches!(status, 408 | 429 | 500 | 502..),
            _ => false,
        }
    }
}

#[derive(Clone)]
pub(super) struct Client {
    pub(super) endpoint: String,
    /// The repository type as it appears in API URLs: `models` or `datasets`.
    kind: &'static str,
    /// The repository id, in the form `ORG/NAME`.
    pub(super) repo: String,
    pub(super) token: Option<String>,
    pub(super) agent: Agent,
    /// How long to wait for a response.
    timeout: Duration,
    /// The longest `Retry-After` delay that this client will wait for.
    max_retry_wait: Duration,
}

/// The Hub's metadata for a file.
#[derive(Debug)]
pub(super) struct FileMetadata {
    url: String,
    /// The ETag, which identifies the file's content. For Git LFS files it is the SHA-256.
    pub(super) etag: String,
    /// Whether the ETag comes from the Hub itself. A mirror's ETag may look like a SHA-256 without
    /// being one.
    pub(super) is_hub_etag: bool,
    /// The hash of the commit that the file belongs to, if the response includes it.
    commit: Option<String>,
    pub(super) size: Option<u64>,
}

#[cfg(test)]
impl FileMetadata {
    pub(super) fn named(etag: String) -> Self {
        Self {
            url: String::new(),
            etag,
            is_hub_etag: true,
            commit: None,
            size: None,
        }
    }
}

/// Creates an HTTP client with timeouts, the same TLS provider as tonic, and the system's root
/// certificates. It honours the usual proxy environment variables. 4xx and 5xx responses are
/// returned as responses, not as errors.
pub fn agent() -> Agent {
    agent_with(READ_TIMEOUT)
}

/// Like [`agent`], with a custom read timeout.
pub(super) fn agent_with(read_timeout: Duration) -> Agent {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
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

impl Client {
    pub(super) fn new(environment: &Environment, kind: &'static str, repo: &str) -> Self {
        Self {
            endpoint: environment.endpoint.trim_end_matches('/').to_owned(),
            kind,
            repo: repo.to_owned(),
            token: environment.token.clone(),
            agent: agent_with(environment.timeout),
            timeout: environment.timeout,
            max_retry_wait: MAX_RETRY_WAIT,
        }
    }

    /// Returns a client with a short timeout and no retries, for requests that can fall back to the
    /// cache.
    pub(super) fn without_retries(&self) -> Self {
        Self {
            agent: agent_with(self.timeout.min(TIMEOUT_WITH_CACHE)),
            max_retry_wait: Duration::ZERO,
            ..self.clone()
        }
    }

    /// Resolves a revision to a commit hash. `file` is any file that the commit should contain.
    pub(super) fn commit(&self, revision: &str, file: &str) -> Result<String, HubError> {
        let error = match self.commit_from_api(revision) {
            Err(error @ (HubError::Status { .. } | HubError::BadResponse { .. }))
                if !error.is_transient() =>
            {
                error
            }
            other => return other,
        };
        // Some Hub mirrors serve files but not the API. Their response for any file includes the
        // commit hash, so take the hash from there.
        let found = self.find(revision, file).ok();
        found.and_then(|found| found.commit).ok_or(error)
    }

    /// Like [`Client::commit`], but without the fallback for mirrors.
    pub(super) fn commit_from_api(&self, revision: &str) -> Result<String, HubError> {
        #[derive(Deserialize)]
        struct Info {
            sha: String,
        }
        let path = format!("/revision/{}", revision.replace('/', "%2F"));
        Ok(self.repository_info::<Info>(&path)?.sha)
    }

    pub(super) fn is_private(&self) -> Result<bool, HubError> {
        #[derive(Deserialize)]
        struct Info {
            private: bool,
        }
        Ok(self.repository_info::<Info>("")?.private)
    }

    /// Gets the JSON at `path` below the repository's URL in the Hub's API.
    fn repository_info<T: DeserializeOwned>(&self, path: &str) -> Result<T, HubError> {
        let (kind, repo) = (self.kind, &self.repo);
        let mut url = format!("{}/api/{kind}/{repo}{path}", self.endpoint);
        let response = self.send_following_redirects(&Method::GET, &mut url)?;
        check(&url, &response)?;
        if response.status().is_redirection() {
            let to = text(response.headers(), "location").unwrap_or("nowhere");
            let message =
                format!("the server redirects to {to}, which isn't the Hub; check HF_ENDPOINT");
            return Err(HubError::bad_response(&url, message));
        }
        let body = io::BufReader::new(response.into_body().into_reader());
        serde_json::from_reader(body).map_err(|error| HubError::bad_response(&url, error))
    }

    /// Fetches the metadata of the file `name` at a revision.
    pub(super) fn find(&self, revision: &str, name: &str) -> Result<FileMetadata, HubError> {
        let repo = match self.kind {
            "models" => self.repo.clone(),
            kind => format!("{kind}/{}", self.repo),
        };
        let revision = revision.replace('/', "%2F");
        let mut url = format!("{}/{repo}/resolve/{revision}/{name}", self.endpoint);
        let mut response = self.send_following_redirects(&Method::HEAD, &mut url)?;
        // Some mirrors reject HEAD requests and only support GET. An error from the Hub itself can
        // be told apart by the response headers that are checked below.
        let is_refused = response.status().is_client_error() || response.status().is_server_error();
        let says_why = |name| response.headers().contains_key(name);
        if is_refused && !says_why("x-error-code") && !says_why("x-repo-commit") {
            response = self.send_following_redirects(&Method::GET, &mut url)?;
        }
        let headers = response.headers();
        let lacks = text(headers, "x-error-code").unwrap_or("EntryNotFound");
        if response.status() == 404 && lacks == "EntryNotFound" {
            let is_definite = headers.contains_key("x-repo-commit");
            return Err(HubError::NoFile { url, is_definite });
        }
        check(&url, &response)?;
        // Large files redirect to LFS storage. The Hub's redirect response has their ETag and size.
        let linked = text(headers, "x-linked-etag");
        let etag = linked.or_else(|| text(headers, "etag"));
        let etag = etag.map(|tag| tag.trim_start_matches("W/").trim_matches('"'));
        let size = text(headers, "x-linked-size").or_else(|| text(headers, "content-length"));
        let Some(etag) = etag.filter(|tag| is_plain(tag, "-_.")) else {
            let message = "the response has no usable ETag";
            return Err(HubError::bad_response(&url, message));
        };
        Ok(FileMetadata {
            etag: etag.to_owned(),
            is_hub_etag: linked.is_some(),
            commit: text(headers, "x-repo-commit").map(str::to_owned),
            // Some servers report a length of 0 when they don't know it.
            size: size.and_then(|size| size.parse().ok().filter(|size| *size > 0)),
            url,
        })
    }

    /// Sends an authenticated request, follows redirects within the Hub, and updates `url` to the
    /// final location. A redirect to another host is returned instead, so that the token isn't
    /// leaked.
    fn send_following_redirects(
        &self,
        method: &Method,
        url: &mut String,
    ) -> Result<Response<Body>, HubError> {
        for _ in 0..10 {
            let response = retried(self.max_retry_wait, || self.send(method, url))?;
            // Don't follow a redirect whose headers already have the file's metadata, because the
            // target URL may be presigned for GET requests only.
            let is_known = response.headers().contains_key("x-linked-etag");
            if is_known || !response.status().is_redirection() {
                return Ok(response);
            }
            let to = text(response.headers(), "location").and_then(|to| self.redirected(url, to));
            match to {
                Some(to) => *url = to,
                None => return Ok(response),
            }
        }
        Err(HubError::bad_response(url, "too many redirects"))
    }

    fn send(&self, method: &Method, url: &str) -> Result<Response<Body>, HubError> {
        let request = match *method {
            Method::HEAD => self.agent.head(url),
            _ => self.agent.get(url),
        };
        let request = self.with_token(request).config().max_redirects(0).build();
        let response = request.call().map_err(|error| HubError::new(url, error))?;
        // The caller handles all other errors.
        match check(url, &response) {
            Err(error) if error.is_transient() => Err(error),
            _ => Ok(response),
        }
    }

    /// Resolves a redirect's URL. Returns `None` unless it points to the same origin or to the Hub.
    pub(super) fn redirected(&self, from: &str, to: &str) -> Option<String> {
        let own = origin(from);
        if to.starts_with('/') && !to.starts_with("//") {
            return Some(format!("{own}{to}"));
        }
        let target = origin(to);
        let is_hub = target == own || target == origin(&self.endpoint) || HUBS.contains(&&*target);
        is_hub.then(|| to.to_owned())
    }

    pub(super) fn with_token<Any>(&self, request: RequestBuilder<Any>) -> RequestBuilder<Any> {
        let request = request.header("accept-encoding", "identity");
        match &self.token {
            Some(token) => request.header("authorization", format!("Bearer {token}")),
            None => request,
        }
    }

    /// Downloads a file, resuming after the bytes that `file` already contains.
    pub(super) fn download(
        &self,
        found: &FileMetadata,
        name: &str,
        file: &mut File,
    ) -> Result<(), HubError> {
        let disk = HubError::disk(&found.url);
        let mut failures = 0;
        loop {
            let have = file.metadata().map_err(&disk)?.len();
            if Some(have) == found.size {
                return Ok(());
            }
            let result = self.attempt(found, name, have, file);
            let have_now = file.metadata().map_err(&disk)?.len();
            let error = match result {
                Ok(()) if found.size.is_none_or(|size| size == have_now) => return Ok(()),
                Err(error) if !error.is_transient() => return Err(error),
                Err(error) => error,
                Ok(()) => HubError::new(&found.url, Error::Io(io::ErrorKind::UnexpectedEof.into())),
            };
            failures = if have_now > have { 1 } else { failures + 1 };
            let Some(pause) = pause(&error, failures, self.max_retry_wait) else {
                return Err(error);
            };
            warn!(
                file = name,
                bytes = have_now,
                "the download was interrupted, retrying"
            );
            std::thread::sleep(pause);
        }
    }

    /// Sends one request for the rest of the file after the first `have` bytes.
    fn attempt(
        &self,
        found: &FileMetadata,
        name: &str,
        have: u64,
        file: &mut File,
    ) -> Result<(), HubError> {
        let url = &found.url;
        let disk = HubError::disk(url);
        let mut request = self.with_token(self.agent.get(url));
        if have > 0 && found.size.is_some_and(|size| have < size) {
            request = request.header("range", format!("bytes={have}-"));
        }
        let response = request.call().map_err(|error| HubError::new(url, error))?;
        check(url, &response)?;
        let mut done = have;
        if response.status() != 206 {
            file.set_len(0).map_err(&disk)?;
            done = 0;
        }
        let mut body = response.into_body().into_reader();
        let mut buffer = vec![0; 1 << 17];
        let mut last_logged = Instant::now();
        loop {
            let count = match body.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(HubError::new(url, Error::Io(error))),
            };
            file.write_all(&buffer[..count]).map_err(&disk)?;
            done += count as u64;
            if last_logged.elapsed() > Duration::from_secs(10) {
                last_logged = Instant::now();
                let of = found.size.unwrap_or(0) >> 20;
                info!(file = name, megabytes = done >> 20, of, "fetching");
            }
        }
    }
}

pub(super) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Reads the whole response body as text.
pub(super) fn body_text(url: &str, response: Response<Body>) -> Result<String, HubError> {
    let text = io::read_to_string(response.into_body().into_reader());
    text.map_err(|error| HubError::new(url, Error::Io(error)))
}

pub(super) fn check(url: &str, response: &Response<Body>) -> Result<(), HubError> {
    let status = response.status();
    if status.is_client_error() || status.is_server_error() {
        let detail = text(response.headers(), "x-error-message");
        return Err(HubError::Status {
            url: url.to_owned(),
            status: status.as_u16(),
            detail: detail.map_or_else(String::new, |detail| format!(": {detail}")),
            retry_after: retry_after(status.as_u16(), response.headers()),
        });
    }
    Ok(())
}

/// Returns the `https://HOST[:PORT]` part of a URL.
fn origin(url: &str) -> String {
    let uri: Uri = url.parse().unwrap_or_default();
    let host = uri.authority().map_or("", |authority| authority.as_str());
    format!("{}://{host}", uri.scheme_str().unwrap_or("https"))
}
