//! Fetches repositories of the Hugging Face Hub into its usual cache, and uploads files
//! ([`upload()`]).
//!
//! `HF_HOME`, `HF_TOKEN` and the other variables have the same meaning as for Hugging Face's own
//! tools (`environment`), and both share the cache. A revision is first resolved to its commit, and
//! all files are taken from that commit. So files of two commits are never mixed, even if somebody
//! pushes meanwhile.
//!
//! [`OpenAiServer`] sends requests to other servers, with the same HTTP client.

use std::path::{Path, PathBuf};

use tracing::{info, warn};

use self::{
    cache::Cache,
    client::{Client, HubError},
    environment::Environment,
};

mod cache;
mod client;
mod dataset;
mod environment;
mod openai;
mod retry;
mod upload;

pub use client::agent;
pub use dataset::DatasetFile;
pub use openai::{OpenAiServer, ScoredText, ServerError};
pub use upload::upload;

/// Names what was asked for, or a file of the cache, and says what happened and what to do.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {message}")]
pub struct Error {
    place: String,
    message: String,
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    fn new(place: impl ToString, message: impl ToString) -> Self {
        let (place, message) = (place.to_string(), message.to_string());
        Self { place, message }
    }

    /// Adds the file's name to an I/O error.
    fn io(path: &Path) -> impl FnOnce(std::io::Error) -> Self + '_ {
        move |error| Self::new(path.display(), error)
    }
}

/// A repository at one commit.
pub struct Repository {
    /// What was asked for, in the words that errors use.
    place: String,
    client: Client,
    cache: Cache,
    offline: bool,
    /// Whether the Hub didn't answer, so that the commit is the one that the cache has.
    is_hub_unreachable: bool,
    commit: String,
}

impl Repository {
    /// Opens the model `ORG/NAME` at a branch, a tag or a commit. `None` is the main branch.
    pub fn model(repo: &str, revision: Option<&str>) -> Result<Self> {
        Self::open(&Environment::from_process(), "models", repo, revision, None)
    }

    /// `file` is set where only one file is wanted.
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
            is_hub_unreachable: false,
            commit: String::new(),
        };
        repository.commit = repository.resolve(revision, file.unwrap_or("config.json"))?;
        Ok(repository)
    }

    fn failed(&self, message: impl ToString) -> Error {
        Error::new(&self.place, message)
    }

    /// The commit that a revision stands for, from the Hub, or from the cache where the Hub doesn't
    /// say. `file` is one that the commit should have.
    fn resolve(&mut self, revision: &str, file: &str) -> Result<String> {
        if is_commit(revision) {
            return Ok(revision.to_owned());
        }
        let cached = self.cache.commit(revision);
        let cached = cached.filter(|commit| is_commit(commit));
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
        if matches!(response, Err(HubError::Status { status: 401, .. }))
            && self.client.token.is_some()
        {
            // The Hub refuses an expired token even for public repositories.
            warn!(
                "the Hub doesn't accept the token (HF_TOKEN, or that of `hf auth login`), asking without it"
            );
            self.client.token = None;
            response = ask(&self.client);
        }
        let error = match response {
            Ok(commit) if is_commit(&commit) => {
                // Hugging Face's tools do the same, so that the revision is found offline.
                if let Err(error) = self.cache.save_commit(revision, &commit) {
                    warn!(%error, "revision not kept in the cache");
                }
                return Ok(commit);
            }
            Ok(_) => return Err(self.failed("the Hub names no commit for it")),
            Err(error) => error,
        };
        // The user has to correct a revision that the Hub doesn't have, or a wrong address.
        let is_mistake = error.status() == Some(404) || matches!(error, HubError::Request { .. });
        match cached.filter(|_| !is_mistake) {
            Some(commit) => {
                warn!(source = self.place, %error, "no answer from the Hub, using the cache");
                self.is_hub_unreachable = true;
                Ok(commit)
            }
            None => Err(self.explain(&error)),
        }
    }

    /// A file's path on this machine, by its path in the repository. It is fetched if it is not in the
    /// cache; `None` where the commit has no such file.
    pub fn file(&self, name: &str) -> Result<Option<PathBuf>> {
        let path = self.cache.file(&self.commit, name);
        if path.exists() {
            return Ok(Some(path));
        }
        // The cache also remembers which files don't exist.
        if self.offline || self.cache.is_absent(&self.commit, name) {
            return Ok(None);
        }
        info!(file = name, source = self.place, "fetching");
        let found = match self.client.find(&self.commit, name) {
            Ok(found) => found,
            Err(HubError::NoFile { is_definite, .. }) => {
                if is_definite {
                    self.cache.mark_absent(&self.commit, name);
                }
                return Ok(None);
            }
            Err(error) => return Err(self.explain(&error)),
        };
        self.cache.fill(&found, |file| {
            let done = self.client.download(&found, name, file);
            done.map_err(|error| self.explain(&error))
        })?;
        self.cache.link(&self.commit, name, &found.etag)?;
        Ok(Some(path))
    }

    /// Like [`Repository::file`], but a missing file is an error.
    pub fn need(&self, name: &str) -> Result<PathBuf> {
        self.file(name)?.ok_or_else(|| self.lacks(name))
    }

    /// Fetches a file that the repository may lack. Where the Hub has just given no answer, what the cache has is enough.
    pub fn fetch_if_there(&self, name: &str) -> Result<()> {
        if !self.is_hub_unreachable {
            self.file(name)?;
        }
        Ok(())
    }

    pub fn lacks(&self, name: &str) -> Error {
        self.failed(if self.offline {
            format!("HF_HUB_OFFLINE is set and {name} is not in the cache")
        } else {
            format!("the repository has no {name}")
        })
    }

    /// What happened, and what to do about it.
    fn explain(&self, error: &HubError) -> Error {
        let advice = match error {
            HubError::Status { status: 401, .. } => {
                "the Hub wants to know who asks (401): there is no such repository, or it is private \
                 or gated. Check the name, or set HF_TOKEN to a token that may read it"
            }
            HubError::Status { status: 403, .. } => {
                "the token may not read it (403): accept the terms on the repository's page, or set \
                 HF_TOKEN to another token"
            }
            HubError::Status { status: 404, .. } => {
                "there is no such repository or revision (404): check both names"
            }
            HubError::Status { status: 429, .. } => {
                "too many requests (429): wait a while, or set HF_TOKEN"
            }
            HubError::Request { .. } => "HF_ENDPOINT or HF_TOKEN is not what it should be",
            HubError::Disk { .. } => {
                "it can't be written to the cache: make room, or set HF_HOME to a folder on another disk"
            }
            _ if error.is_transient() => {
                "the Hub is out of reach, and the cache does not have it: check the network, or \
                 HF_ENDPOINT, and try again; what has been fetched is kept"
            }
            _ => "the Hub's answer is not what was expected",
        };
        let (endpoint, cache) = (&self.client.endpoint, self.cache.root.display());
        self.failed(format!(
            "{advice}. Endpoint {endpoint}, cache {cache}: {error}"
        ))
    }
}

/// Whether a text is the whole name of a commit: SHA-1, or SHA-256 in newer repositories.
fn is_commit(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether a text may become part of a URL, a path or an argument of a command: letters, digits and
/// `extra`, a letter or digit first, no `..`.
pub fn is_plain(text: &str, extra: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || extra.contains(c))
        && !text.contains("..")
        && text.len() <= 128
}

/// Reads `ORG/NAME[@REVISION]`: repository and revision.
pub fn repository_name(text: &str) -> Result<(String, Option<String>), &'static str> {
    let (repo, revision) = match text.split_once('@') {
        Some((repo, revision)) => (repo, Some(revision)),
        None => (text, None),
    };
    let Some((org, name)) = repo.split_once('/') else {
        return Err("after hf: comes ORG/NAME");
    };
    if !is_plain(org, "-_.") || !is_plain(name, "-_.") {
        return Err("ORG and NAME are letters, digits, `-`, `_` and `.`");
    }
    if revision.is_some_and(|revision| !is_plain(revision, "-_./")) {
        return Err("a revision is letters, digits, `-`, `_`, `.` and `/`");
    }
    Ok((repo.to_owned(), revision.map(str::to_owned)))
}

#[cfg(test)]
mod tests;
