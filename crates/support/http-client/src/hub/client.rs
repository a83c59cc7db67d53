//! Requests to the Hugging Face Hub, over HTTP.

use std::{
    fs::File,
    io::{self, Read, Write},
    time::{Duration, Instant},
};

use serde::{Deserialize, de::DeserializeOwned};
use tracing::{info, warn};
use ureq::{
    Agent, Body, Error, RequestBuilder,
    http::{Method, Response, Uri},
};

use crate::{
    hub::{environment::Environment, is_plain},
    request::{RequestError, agent, text},
    retry::{MAX_RETRY_WAIT, pause, retried, retry_after},
};

/// A shorter timeout for requests that can fall back to the cache.
const TIMEOUT_WITH_CACHE: Duration = Duration::from_secs(10);
/// The hosts to which a mirror may redirect requests.
const HUBS: [&str; 2] = ["https://huggingface.co", "https://hf.co"];

#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) endpoint: String,
    /// The repository type as it appears in API URLs: `models` or `datasets`.
    kind: &'static str,
    /// The repository id, in the form `ORG/NAME`.
    pub(crate) repo: String,
    pub(crate) token: Option<String>,
    pub(crate) agent: Agent,
    /// How long to wait for a response.
    timeout: Duration,
    /// The longest `Retry-After` delay that this client will wait for.
    max_retry_wait: Duration,
}

/// The Hub's metadata for a file.
#[derive(Debug)]
pub(crate) struct FileMetadata {
    url: String,
    /// The ETag, which identifies the file's content. For Git LFS files it is the SHA-256.
    pub(crate) etag: String,
    /// Whether the ETag comes from the Hub itself. A mirror's ETag may look like a SHA-256 without
    /// being one.
    pub(crate) is_hub_etag: bool,
    /// The hash of the commit that the file belongs to, if the response includes it.
    commit: Option<String>,
    pub(crate) size: Option<u64>,
}

#[cfg(test)]
impl FileMetadata {
    pub(crate) fn named(etag: String) -> Self {
        Self {
            url: String::new(),
            etag,
            is_hub_etag: true,
            commit: None,
            size: None,
        }
    }
}

impl Client {
    pub(crate) fn new(environment: &Environment, kind: &'static str, repo: &str) -> Self {
        Self {
            endpoint: environment.endpoint.trim_end_matches('/').to_owned(),
            kind,
            repo: repo.to_owned(),
            token: environment.token.clone(),
            agent: agent(environment.timeout),
            timeout: environment.timeout,
            max_retry_wait: MAX_RETRY_WAIT,
        }
    }

    /// Returns a client with a short timeout and no retries, for requests that can fall back to the
    /// cache.
    pub(crate) fn without_retries(&self) -> Self {
        Self {
            agent: agent(self.timeout.min(TIMEOUT_WITH_CACHE)),
            max_retry_wait: Duration::ZERO,
            ..self.clone()
        }
    }

    /// Resolves a revision to a commit hash. `file` is any file that the commit should contain.
    pub(crate) fn commit(&self, revision: &str, file: &str) -> Result<String, RequestError> {
        let error = match self.commit_from_api(revision) {
            Err(error @ (RequestError::Status { .. } | RequestError::BadResponse { .. }))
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
    pub(crate) fn commit_from_api(&self, revision: &str) -> Result<String, RequestError> {
        #[derive(Deserialize)]
        struct Info {
            sha: String,
        }
        let path = format!("/revision/{}", revision.replace('/', "%2F"));
        Ok(self.repository_info::<Info>(&path)?.sha)
    }

    pub(crate) fn is_private(&self) -> Result<bool, RequestError> {
        #[derive(Deserialize)]
        struct Info {
            private: bool,
        }
        Ok(self.repository_info::<Info>("")?.private)
    }

    /// Gets the JSON at `path` below the repository's URL in the Hub's API.
    fn repository_info<T: DeserializeOwned>(&self, path: &str) -> Result<T, RequestError> {
        let (kind, repo) = (self.kind, &self.repo);
        let mut url = format!("{}/api/{kind}/{repo}{path}", self.endpoint);
        let response = self.send_following_redirects(&Method::GET, &mut url)?;
        check(&url, &response)?;
        if response.status().is_redirection() {
            let to = text(response.headers(), "location").unwrap_or("nowhere");
            let message =
                format!("the server redirects to {to}, which isn't the Hub; check HF_ENDPOINT");
            return Err(RequestError::bad_response(&url, message));
        }
        let body = io::BufReader::new(response.into_body().into_reader());
        serde_json::from_reader(body).map_err(|error| RequestError::bad_response(&url, error))
    }

    /// Fetches the metadata of the file `name` at a revision.
    pub(crate) fn find(&self, revision: &str, name: &str) -> Result<FileMetadata, RequestError> {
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
            return Err(RequestError::NoFile { url, is_definite });
        }
        check(&url, &response)?;
        // Large files redirect to LFS storage. The Hub's redirect response has their ETag and size.
        let linked = text(headers, "x-linked-etag");
        let etag = linked.or_else(|| text(headers, "etag"));
        let etag = etag.map(|tag| tag.trim_start_matches("W/").trim_matches('"'));
        let size = text(headers, "x-linked-size").or_else(|| text(headers, "content-length"));
        let Some(etag) = etag.filter(|tag| is_plain(tag, "-_.")) else {
            let message = "the response has no usable ETag";
            return Err(RequestError::bad_response(&url, message));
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
    ) -> Result<Response<Body>, RequestError> {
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
        Err(RequestError::bad_response(url, "too many redirects"))
    }

    fn send(&self, method: &Method, url: &str) -> Result<Response<Body>, RequestError> {
        let request = match *method {
            Method::HEAD => self.agent.head(url),
            _ => self.agent.get(url),
        };
        let request = self.with_token(request).config().max_redirects(0).build();
        let response = request
            .call()
            .map_err(|error| RequestError::new(url, error))?;
        // The caller handles all other errors.
        match check(url, &response) {
            Err(error) if error.is_transient() => Err(error),
            _ => Ok(response),
        }
    }

    /// Resolves a redirect's URL. Returns `None` unless it points to the same origin or to the Hub.
    pub(crate) fn redirected(&self, from: &str, to: &str) -> Option<String> {
        let own = origin(from);
        if to.starts_with('/') && !to.starts_with("//") {
            return Some(format!("{own}{to}"));
        }
        let target = origin(to);
        let is_hub = target == own || target == origin(&self.endpoint) || HUBS.contains(&&*target);
        is_hub.then(|| to.to_owned())
    }

    pub(crate) fn with_token<Any>(&self, request: RequestBuilder<Any>) -> RequestBuilder<Any> {
        let request = request.header("accept-encoding", "identity");
        match &self.token {
            Some(token) => request.header("authorization", format!("Bearer {token}")),
            None => request,
        }
    }

    /// Downloads a file, resuming after the bytes that `file` already contains.
    pub(crate) fn download(
        &self,
        found: &FileMetadata,
        name: &str,
        file: &mut File,
    ) -> Result<(), RequestError> {
        let disk = RequestError::disk(&found.url);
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
                Ok(()) => {
                    RequestError::new(&found.url, Error::Io(io::ErrorKind::UnexpectedEof.into()))
                }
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
    ) -> Result<(), RequestError> {
        let url = &found.url;
        let disk = RequestError::disk(url);
        let mut request = self.with_token(self.agent.get(url));
        if have > 0 && found.size.is_some_and(|size| have < size) {
            request = request.header("range", format!("bytes={have}-"));
        }
        let response = request
            .call()
            .map_err(|error| RequestError::new(url, error))?;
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
                Err(error) => return Err(RequestError::new(url, Error::Io(error))),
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

pub(crate) fn check(url: &str, response: &Response<Body>) -> Result<(), RequestError> {
    let status = response.status();
    if status.is_client_error() || status.is_server_error() {
        let detail = text(response.headers(), "x-error-message");
        return Err(RequestError::Status {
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
