//! The errors that end scoring. A failure on a single completion is not one of them: it leaves that
//! completion unscored.

use std::sync::Arc;

use tokio::task::JoinError;

use crate::{CallerError, JudgeError, NeedsCaller, SandboxUnavailable, programs::ProgramError};

#[derive(Debug, thiserror::Error)]
pub enum ScoringError {
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error(transparent)]
    Judge(#[from] JudgeError),
    #[error(transparent)]
    Sandbox(#[from] SandboxUnavailable),
    /// A `python` reward can't import its function. `reason` is Python's own message.
    #[error("{program}: {reason}{end_of_log}")]
    FunctionNotLoaded {
        program: String,
        reason: String,
        end_of_log: String,
    },
    #[error(
        "reward {reward:?}: its function takes a whole step at once, but algorithm.max_resamples replaces groups \
         while the step is being sampled. If the function scores each completion on its own, set \
         per = \"completion\""
    )]
    WholeStepWithDynamicSampling { reward: Arc<str> },
    /// An edited program fails on the control, which its old code has scored.
    #[error(
        "reward {reward:?} fails on a completion that it has scored before: {reason}{end_of_log}"
    )]
    FailsOnControl {
        reward: Arc<str>,
        reason: String,
        end_of_log: String,
    },
    /// `reason` is the one that is recorded with the first unscored completion.
    #[error(
        "reward {reward:?} could not rank any group: {reason}. The step has not been trained; once the judge \
         works, continue with --resume"
    )]
    NothingRanked { reward: Arc<str>, reason: String },
    #[error(transparent)]
    NeedsCaller(#[from] NeedsCaller),
    #[error(transparent)]
    Caller(CallerError),
    #[error("the caller must return {rewards} lists of {completions} rewards each")]
    CallerRewardsShape { rewards: usize, completions: usize },
    /// The thread that decodes completions has panicked or was cancelled.
    #[error("scoring: {0}")]
    Task(#[from] JoinError),
}
