//! Why a remote model gives no reply, or the generator no dataset.

use std::{
    io,
    path::{Path, PathBuf},
};

use tina_http_client::openai::ServerError;

/// A failure of a file of replies or of examples.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{0} is in use by another process")]
    InUse(PathBuf),
}

impl FileError {
    pub(super) fn io(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io {
            path: path.to_owned(),
            source,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error("{} ({})", explain(.0), .0)]
    Server(#[source] Box<ServerError>),
    #[error("{server} didn't return an OpenAI-compatible chat completion")]
    NotACompletion { server: String },
    #[error(transparent)]
    Cache(#[from] FileError),
}

fn explain(error: &ServerError) -> &'static str {
    match error.status() {
        _ if error.lacks_credit() => "the account has no credit left",
        _ if error.is_timeout() => "the request timed out",
        _ if error.is_malformed() => "the server's response isn't that of an OpenAI-compatible API",
        Some(401 | 403) => "the API key was rejected",
        Some(404) => "the URL or the model was not found",
        Some(_) => "the server rejected a request",
        None => "the server can't be reached",
    }
}

#[derive(Debug, thiserror::Error)]
pub enum GenerationError {
    #[error(
        "{file} exists, but the generator's state in {state} doesn't; delete the file, or choose \
         another with --generator-out"
    )]
    ForeignFile { file: PathBuf, state: PathBuf },
    #[error("too few of the generated examples are usable{}", quote(.last_unusable.as_deref()))]
    TooFew { last_unusable: Option<String> },
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

fn quote(last_unusable: Option<&str>) -> String {
    match last_unusable {
        Some(start) => format!("; the last unusable reply begins {start:?}"),
        None => String::new(),
    }
}
