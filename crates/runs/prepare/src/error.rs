//! Errors that prevent a run from starting. Most are defined next to the check that finds them, and
//! [`PrepareError`] collects them.

use tina_config::{ConfigError, RunConfig};
use tina_data::DataError;
use tina_model::ModelError;
use tina_run::{folder::FolderError, journal::JournalError, open::RunError};
use tina_scoring::{TestCheckError, readiness::NotReady};
use tokio::task::JoinError;

use crate::{
    ChangedModel, DeviceError, OccupiedGpu, OverwriteError, SequenceError, TeacherError,
    TrainedSuite, UnusableAdapter, fork::ForkError,
};

#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// The user requested a stop while the model and the dataset were loading.
    #[error("stopped before the run began")]
    NotStarted,
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    OccupiedGpu(#[from] OccupiedGpu),
    #[error(transparent)]
    Teacher(#[from] TeacherError),
    #[error(transparent)]
    Sequence(#[from] SequenceError),
    #[error(transparent)]
    Rewards(#[from] NotReady),
    #[error(transparent)]
    Tests(#[from] TestCheckError),
    #[error(transparent)]
    Adapter(#[from] UnusableAdapter),
    #[error(transparent)]
    ChangedModel(#[from] ChangedModel),
    #[error(transparent)]
    Suite(#[from] TrainedSuite),
    #[error(transparent)]
    Fork(#[from] ForkError),
    #[error(transparent)]
    Overwrite(#[from] OverwriteError),
    /// The base model can't be opened or used. `name` is the value of `model.source`.
    #[error("model {name}: {source}")]
    Model {
        name: String,
        source: Box<ModelError>,
    },
    /// The rewards can't score the dataset's reference answers.
    #[error("reward: {report}")]
    UnusableReferences { report: String },
    /// The thread that loads the model and the dataset has panicked or was cancelled.
    #[error("loading: {0}")]
    Loading(#[source] JoinError),
}

/// Returns a function that prefixes a model error with `model.source`.
pub fn model_error(config: &RunConfig) -> impl Fn(ModelError) -> PrepareError {
    |source| PrepareError::Model {
        name: config.model.source.clone(),
        source: Box::new(source),
    }
}
