//! Errors that keep a run or an evaluation from starting or going on.

use std::path::PathBuf;

use tina_config::ConfigError;
use tina_data::DataError;
use tina_remote_store::StoreError;
use tina_run_state::{folder::FolderError, journal::JournalError};

use crate::services::ServiceError;

#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// The run failed. What was done is kept.
    #[error("{reason}")]
    Failed {
        reason: String,
        steps: u64,
        run_dir: PathBuf,
    },
    /// The user asked twice to stop, so the run ended at once. This many steps are done.
    #[error("stopped immediately after step {0}; --resume continues from there")]
    Interrupted(u64),
    /// The user asked to stop while model and data were loading.
    #[error("stopped before the run began")]
    NotBegun,
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The config doesn't fit the run that is to be resumed.
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Services(#[from] ServiceError),
    /// Any other error, and what to do about it.
    #[error("{0}")]
    Other(String),
}

impl CoordinatorError {
    /// A value of the config doesn't fit this model or these problems.
    pub(crate) fn of_key(key: &str, message: &str) -> Self {
        Self::Other(format!("{key}: {message}"))
    }

    /// Whether it only ended because the user asked for it.
    pub fn is_stop(&self) -> bool {
        matches!(self, Self::Interrupted(_) | Self::NotBegun)
    }
}
