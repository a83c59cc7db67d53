//! Errors that prevent a run or an evaluation from starting or continuing. Most are defined next
//! to the check that finds them, and [`CoordinatorError`] collects them.

use std::path::PathBuf;

use tina_config::RunLimit;
use tina_data::DataError;
use tina_environment::EnvironmentError;
use tina_prepare::{DeviceError, PrepareError, TeacherError, UnusableAdapter};
use tina_run::{EndReason, folder::FolderError, journal::JournalError, open::RunError};
use tina_run_store::RunStoreError;
use tina_scoring::TestCheckError;
use tokio::task::JoinError;

pub use crate::driver::plan::PlanError;
use crate::services::ServiceError;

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
    #[error(
        "{key} was reached while data.pass_rate was measured. The completions so far are kept; raise \
         the limit and repeat the command"
    )]
    LimitDuringPassRates { key: RunLimit },
    #[error(
        "{0}. The reward has changed, and a resume can't change the range or the examples: restore the \
         reward, or fork the run with `--from RUN --set data.pass_rate=[LOW,HIGH]`"
    )]
    TooFewAfterRewardEdit(DataError),
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    #[error(transparent)]
    Folder(#[from] FolderError),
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
    Run(#[from] RunError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Teacher(#[from] TeacherError),
    #[error(transparent)]
    Adapter(#[from] UnusableAdapter),
    #[error("{journal}: the journal contains no pass rates")]
    NoPassRates { journal: PathBuf },
    /// A background task has panicked or was cancelled.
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
        let (Self::Journal(error)
        | Self::Run(RunError::Journal(error))
        | Self::Prepare(
            PrepareError::Journal(error) | PrepareError::Run(RunError::Journal(error)),
        )) = self
        else {
            return false;
        };
        matches!(error, JournalError::Changed { can_fork: true, .. })
    }

    /// Whether the run ended only because the user stopped it.
    pub fn is_stop(&self) -> bool {
        matches!(
            self,
            Self::Interrupted(_) | Self::Prepare(PrepareError::NotStarted)
        )
    }
}
