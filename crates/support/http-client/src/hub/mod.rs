//! Downloads files from the Hugging Face Hub into the standard cache, and uploads files
//! ([`upload()`]).
//!
//! The `hf-hub` crate isn't used, because version 1.0 can damage the shared cache. It saves an error page or a
//! corrupt download as the file, and moves a revision before its weights are there. It also waits forever for a
//! silent Hub, gives up after 10 s if another process is downloading the same file, and resumes no download.
//!
//! `HF_HOME`, `HF_TOKEN` and the other variables have the same meaning as for Hugging Face's own
//! tools (`environment`), and both share the cache. A revision is first resolved to its commit, and
//! all files are taken from that commit. So files of two commits are never mixed, even if somebody
//! pushes meanwhile. The cached revision moves to a new commit only after the download (`refs`).

use std::{
    cell::Cell,
    path::{Path, PathBuf},
};

use tracing::{info, warn};

use self::{
    cache::Cache,
    client::{Client, FileMetadata},
    environment::Environment,
};
use crate::request::RequestError;

mod cache;
mod client;
mod dataset;
mod environment;
mod reachability;
mod refs;
mod upload;

pub use dataset::DatasetFile;
pub use reachability::{Reachability, reachability};
pub use refs::Downloaded;
pub use upload::upload;

/// A Hub error. Its message says which repository, file or cache path is affected, what went wrong,
/// and how to fix it.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {message}")]
pub struct Error {
    place: String,
    message: String,
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    fn new(place: impl ToString, message: impl ToString) -> Self {
        let place = place.to_string();
        // `HF_ENDPOINT` may have a password.
        let message = tina_base::without_passwords(&message.to_string());
        Self { place, message }
    }

    /// Adds the file's name to an I/O error.
    fn io(path: &Path) -> impl FnOnce(std::io::Error) -> Self + '_ {
        move |error| Self::new(path.display(), error)
    }
}

/// A Hugging Face Hub repository, pinned to one commit.
pub struct Repository {
    /// The repository as error messages show it: `hf:ORG/NAME@REVISION`, followed by `:PATH` if
    /// only one file was requested.
    place: String,
    client: Client,
    cache: Cache,
    offline: bool,
    /// Whether a request has failed or was denied, so that optional files come from the cache.
    is_hub_unavailable: Cell<bool>,
    /// Whether the cache already had files of the commit.
    is_cached_commit: bool,
    commit: String,
}

impl Repository {
    /// Opens the model `ORG/NAME` at a branch, a tag or a commit. `None` is the main branch.
    pub fn model(repo: &str, revision: Option<&str>) -> Result<Self> {
        Self::open(&Environment::from_process(), "models", repo, revision, None)
    }

    /// Opens a repository and resolves `revision` to a commit. If the caller needs only one file,
    /// `file` is its path.
    fn open(
        environment: &Environment,
        kind: &'static str,
        repo: &str,
        revision: Option<&str>,
        file: Option<&str>,
    ) -> Result<Self> {
        let revision = revision.unwrap_or("main");
        let shown = file.map_or_else(String::new, |file| format!(":{file}"));
        let mut repository = Self {
            place: format!("hf:{repo}@{revision}{shown}"),
            client: Client::new(environment, kind, repo),
            cache: Cache::new(environment, kind, repo)?,
            offline: environment.offline,
            is_hub_unavailable: Cell::new(false),
            is_cached_commit: false,
            commit: String::new(),
        };
        let file = file.unwrap_or("config.json");
        repository.commit = repository.resolve(revision, file)?;
        repository.is_cached_commit = repository.is_cached(file);
        Ok(repository)
    }

    /// Returns the commit from which all files are taken.
    pub fn commit(&self) -> &str {
        &self.commit
    }

    /// Whether the file `name` is available without a request to the Hub.
    pub fn is_cached(&self, name: &str) -> bool {
        self.cache.file(&self.commit, name).exists()
    }

    fn failed(&self, message: impl ToString) -> Error {
        Error::new(&self.place, message)
    }

    /// Resolves a revision to a commit hash through the Hub, and falls back to the cache. `file` is
    /// any file that the commit should contain.
    fn resolve(&mut self, revision: &str, file: &str) -> Result<String> {
        if is_commit(revision) {
            return Ok(revision.to_owned());
        }
        let cached = self.cached_commit(revision, file);
        if self.offline {
            return cached.ok_or_else(|| {
                self.failed(format!(
                    "HF_HUB_OFFLINE is set and the cache ({}) has no such revision",
                    self.cache.root.display()
                ))
            });
        }
        let ask = |client: &Client| match cached {
            Some(_) => client.without_retries().commit(revision, file),
            None => client.commit(revision, file),
        };
        let mut response = ask(&self.client);
        if let Some(anonymous) = without_rejected_token(&self.client, &response) {
            self.client = anonymous;
            response = ask(&self.client);
        }
        let error = match response {
            Ok(commit) if is_commit(&commit) => {
                return Ok(self.usable_commit(revision, commit, file));
            }
            Ok(_) => return Err(self.failed("the Hub returned no commit hash for this revision")),
            Err(error) => error,
        };
        // An unknown revision or an invalid endpoint is a mistake that the user has to fix, so
        // report it instead of falling back to the cache.
        let is_mistake =
            error.status() == Some(404) || matches!(error, RequestError::Request { .. });
        match cached {
            Some(commit) if !is_mistake => {
                warn!(source = self.place, %error, "the request to the Hub failed, using the cache");
                self.is_hub_unavailable.set(true);
                Ok(commit)
            }
            _ => Err(self.explain(&error)),
        }
    }

    /// Returns the Hub's `newest` commit, unless it can't be downloaded and an earlier one is cached.
    fn usable_commit(&self, revision: &str, newest: String, file: &str) -> String {
        let earlier = self.cached_commit(revision, file);
        let earlier =
            earlier.filter(|commit| *commit != newest && self.cache.file(commit, file).exists());

        // The Hub tells everybody the commit of a gated repository, but not its files.
        if let Some(earlier) = &earlier
            && let Err(error) = find(&self.client.without_retries(), &newest, file)
            && error.allows_cache()
        {
            warn!(source = self.place, %error, "can't get the newest commit, using the cache");
            self.is_hub_unavailable.set(true);
            return earlier.clone();
        }

        let Err(error) = self.cache.save_pending_ref(revision, &newest) else {
            return newest;
        };
        match earlier {
            Some(earlier) if !self.cache.file(&newest, file).exists() => {
                warn!(source = self.place, %error, "can't save the newest commit, using the cache");
                earlier
            }
            _ => {
                warn!(%error, "can't save the revision in the cache");
                newest
            }
        }
    }

    /// Returns the local path of the repository's file `name`, and downloads it first if it isn't
    /// cached. Returns `None` if the commit has no such file.
    pub fn file(&self, name: &str) -> Result<Option<PathBuf>> {
        self.file_from(&self.client, name)
    }

    fn file_from(&self, client: &Client, name: &str) -> Result<Option<PathBuf>> {
        let path = self.cache.file(&self.commit, name);
        if path.exists() {
            return Ok(Some(path));
        }
        // The cache also remembers which files don't exist.
        if self.offline || self.cache.is_absent(&self.commit, name) {
            return Ok(None);
        }
        info!(file = name, source = self.place, "fetching");
        let response = client.find(&self.commit, name);
        // For a revision that is a commit, this is the first request that shows the token.
        if let Some(anonymous) = without_rejected_token(client, &response) {
            return self.file_from(&anonymous, name);
        }
        let found = match response {
            Ok(found) => found,
            Err(RequestError::NoFile { is_definite, .. }) => {
                if is_definite {
                    self.cache.mark_absent(&self.commit, name);
                }
                return Ok(None);
            }
            Err(error) => {
                self.is_hub_unavailable.set(error.allows_cache());
                return Err(self.explain(&error));
            }
        };
        self.download(client, &found, name)?;
        Ok(Some(path))
    }

    /// Whether the commit has the file `name`, which isn't downloaded.
    fn has_file(&self, client: &Client, name: &str) -> Result<bool> {
        if self.is_cached(name) {
            return Ok(true);
        }
        if self.cache.is_absent(&self.commit, name) {
            return Ok(false);
        }
        if self.offline {
            return Err(self.missing_file(name));
        }
        match find(client, &self.commit, name) {
            Ok(_) => Ok(true),
            Err(RequestError::NoFile { is_definite, .. }) => {
                if is_definite {
                    self.cache.mark_absent(&self.commit, name);
                }
                Ok(false)
            }
            Err(error) => Err(self.explain(&error)),
        }
    }

    fn download(&self, client: &Client, found: &FileMetadata, name: &str) -> Result<()> {
        self.cache.fill(found, |file| {
            let done = client.download(found, name, file);
            done.map_err(|error| self.explain(&error))
        })?;
        self.cache.link(&self.commit, name, &found.etag)
    }

    /// Like [`Repository::file`], but a missing file is an error.
    pub fn require(&self, name: &str) -> Result<PathBuf> {
        self.file(name)?.ok_or_else(|| self.missing_file(name))
    }

    /// Downloads a file that the repository may or may not have. If the commit is cached, and
    /// the Hub is unreachable or denies access, only the cache is used.
    pub fn fetch_optional(&self, name: &str) -> Result<()> {
        if self.is_hub_unavailable.get() {
            return Ok(());
        }
        if !self.is_cached_commit {
            return self.file(name).map(drop);
        }
        match self.file_from(&self.client.without_retries(), name) {
            Err(error) if self.is_hub_unavailable.get() => {
                warn!(%error, "the request to the Hub failed, using the cache");
                Ok(())
            }
            fetched => fetched.map(drop),
        }
    }

    pub fn missing_file(&self, name: &str) -> Error {
        self.failed(if self.offline {
            format!("HF_HUB_OFFLINE is set and {name} is not in the cache; unset HF_HUB_OFFLINE to download the file")
        } else {
            format!("the repository has no {name}")
        })
    }

    /// Adds advice for the user to an HTTP error.
    fn explain(&self, error: &RequestError) -> Error {
        let advice = match error {
            RequestError::Status { status: 401, .. } => {
                "authentication is required (401): there is no such repository, or it is private \
                 or gated. Check the name, log in again with `hf auth login`, or set HF_TOKEN to a \
                 token with read access"
            }
            RequestError::Status { status: 403, .. } if self.client.token.is_none() => {
                "access is denied (403), and no valid token was found: if the repository is gated, \
                 accept its terms, and run `hf auth login` or set HF_TOKEN. Otherwise a proxy or \
                 mirror may be blocking it"
            }
            RequestError::Status { status: 403, .. } => {
                "the token has no read access (403): accept the terms on the repository's page, \
                 or set HF_TOKEN to another token"
            }
            RequestError::Status { status: 404, .. } => {
                "there is no such repository or revision (404): check the repository name and the revision"
            }
            RequestError::Status { status: 429, .. } => {
                "too many requests (429): wait a while, or set HF_TOKEN"
            }
            RequestError::Request { .. } => "HF_ENDPOINT or HF_TOKEN is malformed",
            RequestError::Disk { .. } => {
                "can't write to the cache: free some disk space, or set HF_HOME to a folder on \
                 another disk"
            }
            _ if error.is_transient() => {
                "the Hub is unreachable and the file isn't cached: check the network and \
                 HF_ENDPOINT, then try again; partial downloads are resumed"
            }
            _ => "unexpected response from the Hub",
        };
        let (endpoint, cache) = (&self.client.endpoint, self.cache.root.display());
        let alternative = match self.replaced_commit() {
            Some(commit) => {
                format!(". The cache has an earlier commit, which you can name with @{commit}")
            }
            None => String::new(),
        };
        self.failed(format!(
            "{advice}{alternative}. Endpoint {endpoint}, cache {cache}: {error}"
        ))
    }
}

/// Like [`Client::find`], and tries again without the token if that is rejected.
fn find(client: &Client, commit: &str, name: &str) -> Result<FileMetadata, RequestError> {
    let response = client.find(commit, name);
    match without_rejected_token(client, &response) {
        Some(anonymous) => anonymous.find(commit, name),
        None => response,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepositoryKind {
    Model,
    Dataset,
}

/// Whether the cache lacks a commit and the Hub says that it no longer exists, as happens when a
/// publisher squashes the history. If the Hub can't be asked, the commit isn't known to be gone.
pub fn is_commit_gone(kind: RepositoryKind, repo: &str, commit: &str) -> bool {
    let environment = Environment::from_process();
    let kind = match kind {
        RepositoryKind::Model => "models",
        RepositoryKind::Dataset => "datasets",
    };
    let cache = Cache::new(&environment, kind, repo);
    if environment.offline || cache.is_ok_and(|cache| !cache.file_names(commit).is_empty()) {
        return false;
    }

    // Any name will do, because a missing file is another error than a missing commit.
    let client = Client::new(&environment, kind, repo).without_retries();
    find(&client, commit, "config.json").is_err_and(|error| error.status() == Some(404))
}

/// Returns a client without the token if the response rejected it, because the Hub refuses an
/// expired token even for public repositories.
fn without_rejected_token<T>(
    client: &Client,
    response: &Result<T, RequestError>,
) -> Option<Client> {
    if client.token.is_none() || !matches!(response, Err(RequestError::Status { status: 401, .. }))
    {
        return None;
    }
    warn!("the Hub rejected the token (from HF_TOKEN or `hf auth login`), retrying without it");
    let mut anonymous = client.clone();
    anonymous.token = None;
    Some(anonymous)
}

/// Whether the text is a full commit hash: SHA-1, or SHA-256 in newer repositories.
pub fn is_commit(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether the text is safe in a URL, a path or a command-line argument. It may contain only
/// letters, digits and `extra`, must start with a letter or digit, and must not contain `..`.
pub fn is_plain(text: &str, extra: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || extra.contains(c))
        && !text.contains("..")
        && text.len() <= 128
}

/// Parses `ORG/NAME[@REVISION]` into the repository and the revision.
pub fn repository_name(text: &str) -> Result<(String, Option<String>), &'static str> {
    let (repo, revision) = match text.split_once('@') {
        Some((repo, revision)) => (repo, Some(revision)),
        None => (text, None),
    };
    let Some((org, name)) = repo.split_once('/') else {
        return Err("expected ORG/NAME after hf:");
    };
    if !is_plain(org, "-_.") || !is_plain(name, "-_.") {
        return Err("ORG and NAME may contain only letters, digits, `-`, `_` and `.`");
    }
    if revision.is_some_and(|revision| !is_plain(revision, "-_./")) {
        return Err("a revision may contain only letters, digits, `-`, `_`, `.` and `/`");
    }
    Ok((repo.to_owned(), revision.map(str::to_owned)))
}

#[cfg(test)]
mod tests;
