//! Uploads the run directory to `run.store` and restores it from there, so that a run survives the
//! loss of this machine. [`tina_remote_store`] transfers the files.
//!
//! 1. [`restore()`] downloads a run that is about to be resumed or forked, if the store is ahead.
//! 2. [`claim()`] checks that a starting run may write to its location.
//! 3. [`StoreUploader`] uploads a `snapshot` after each step, while training continues.
//! 4. [`save_idle_run`] uploads what has changed while no run was training, such as its `corrections`.

mod claim;
mod corrections;
mod restore;
mod snapshot;
mod upload;

use std::path::PathBuf;

use tina_config::RunConfig;
use tina_remote_store::{Store, StoreError};
use tina_run::{folder::FolderError, journal::JournalError};
use tokio::task::JoinError;

pub use self::{
    claim::{StoredRun, claim, note_overwritten_run},
    restore::restore,
    upload::{StoreUploader, UploadTask, save_idle_run},
};

#[derive(Debug, thiserror::Error)]
pub enum RunStoreError {
    #[error(
        "run.store: {store} and {folder} have different runs with this name. Use --overwrite to replace both \
         with a new run, or another run.name to keep them. To resume the stored run, move \
         the local directory elsewhere"
    )]
    OtherRun { store: String, folder: PathBuf },
    #[error(
        "{store} has a newer state of the run; `tina up --resume` downloads it, and keeps the corrections"
    )]
    Outdated { store: String },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The thread that takes a snapshot has panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] JoinError),
}

fn open(config: &RunConfig) -> Result<Option<Store>, StoreError> {
    let root = config.run.store.as_deref();
    root.map(|root| Store::open(root, &config.run.name))
        .transpose()
}
