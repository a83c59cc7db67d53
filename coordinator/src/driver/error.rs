//! Errors that prevent a run or an evaluation from starting or continuing.

use std::path::PathBuf;

use tina_config::ConfigError;
use tina_data::DataError;
use tina_remote_store::StoreError;
use tina_run::{EndReason, folder::FolderError, journal::JournalError};

use crate::services::ServiceError;

#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// The run failed. Completed steps are kept.
    #[error("{reason}")]
    Failed {
        reason: String,
        steps: u64,
        run_dir: PathBuf,
    },
    /// The user requested a stop twice, so the run ended immediately.
    #[error("{}, immediately after step {}; --resume continues from there", .0.reason, .0.steps)]
    Interrupted(Interruption),
    /// The user requested a stop while the model and the dataset were loading.
    #[error("stopped before the run began")]
    NotStarted,
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The config is incompatible with the run being resumed.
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
    #[error(transparent)]
    Run(#[from] tina_run::open::RunError),
    /// Any other error. The message includes the remedy.
    #[error("{0}")]
    Other(String),
}

#[derive(Debug)]
pub struct Interruption {
    pub reason: EndReason,
    /// The number of completed steps.
    pub steps: u64,
}

impl CoordinatorError {
    /// Creates an error for a config value that is invalid for this model or dataset.
    pub fn for_key(key: &str, message: &str) -> Self {
        Self::Other(format!("{key}: {message}"))
    }

    /// Whether `--resume` has refused a change that a fork may have.
    pub fn is_solved_by_fork(&self) -> bool {
        let (Self::Journal(error) | Self::Run(tina_run::open::RunError::Journal(error))) = self
        else {
            return false;
        };
        matches!(error, JournalError::Changed { can_fork: true, .. })
    }

    /// Whether the run ended only because the user stopped it.
    pub fn is_stop(&self) -> bool {
        matches!(self, Self::Interrupted(_) | Self::NotStarted)
    }
}
