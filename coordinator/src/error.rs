//! Errors that prevent a run or an evaluation from starting or continuing. Most are defined next
//! to the check that finds them, and [`CoordinatorError`] collects them.

use std::path::PathBuf;

use tina_config::{ConfigError, RunConfig};
use tina_data::DataError;
use tina_environment::EnvironmentError;
use tina_model::ModelError;
use tina_run::{EndReason, folder::FolderError, journal::JournalError};
use tina_run_store::RunStoreError;
use tina_scoring::TestCheckError;
use tokio::task::JoinError;

use crate::services::ServiceError;
pub use crate::{
    driver::plan::PlanError,
    replay::MissingInput,
    start::{
        devices::DeviceError,
        fork::{ForkError, ForkRefusal},
        given_adapters::UnusableAdapter,
        inputs::ChangedModel,
        overwrite::OverwriteError,
        teacher::TeacherError,
    },
};

#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    #[error(transparent)]
    Advantage(#[from] tina_scoring::advantage::AdvantageError),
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
    #[error(
        "{key} was reached while data.pass_rate was measured. The completions so far are kept; raise \
         the limit and repeat the command"
    )]
    LimitDuringPassRates { key: &'static str },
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
    Store(#[from] RunStoreError),
    #[error(transparent)]
    Services(#[from] ServiceError),
    #[error(transparent)]
    Environment(#[from] EnvironmentError),
    #[error(transparent)]
    Tests(#[from] TestCheckError),
    #[error(transparent)]
    Run(#[from] tina_run::open::RunError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Teacher(#[from] TeacherError),
    #[error(transparent)]
    Adapter(#[from] UnusableAdapter),
    #[error(transparent)]
    ChangedModel(#[from] ChangedModel),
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
    #[error("{journal}: the journal contains no pass rates")]
    NoPassRates { journal: PathBuf },
    /// The thread that loads the model and the dataset has panicked or was cancelled.
    #[error("loading: {0}")]
    Loading(#[source] JoinError),
    /// Another background task has panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] JoinError),
}

#[derive(Debug)]
pub struct Interruption {
    pub reason: EndReason,
    /// The number of completed steps.
    pub steps: u64,
}

impl CoordinatorError {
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

/// Returns a function that prefixes a model error with `model.source`.
pub fn model_error(config: &RunConfig) -> impl Fn(ModelError) -> CoordinatorError {
    |source| CoordinatorError::Model {
        name: config.model.source.clone(),
        source: Box::new(source),
    }
}
