//! Runs a config's rewards on completions. `tina-reward` defines them as pure functions, and this
//! crate adds what needs processes or the network.
//!
//! - `scorer` has the [`Scorer`], which computes all rewards of a completion, a group or a step.
//! - [`failures`] decides whether a missing score is final or due to an outage.
//! - [`advantage`] calls the user's function that turns a step's rewards into advantages.
//! - [`readiness`] checks that the rewards can run, before a model is loaded.
//! - `reference_check` tests the user's rewards on the dataset's own answers.
//!
//! A reward that isn't built in comes from one of these:
//! - [`programs`] manages the user's processes for rewards and environments.
//! - [`python`] imports a reward function's file, and calls or describes it.
//! - `judge` prompts an LLM judge.
//! - `code` runs generated code on its tests in a [`sandbox`], and `test_check` finds broken tests.
//! - `caller` is the interface to a Python script that drives the run and computes its rewards.

pub mod advantage;
mod caller;
mod code;
mod error;
pub mod failures;
mod judge;
pub mod programs;
pub mod python;
pub mod readiness;
mod reference_check;
pub mod sandbox;
mod scorer;
mod test_check;

pub use self::{
    caller::{CallerError, CallerRewards, NeedsCaller, RewardCaller, StepRequest},
    code::{SandboxCheckError, SandboxUnavailable},
    error::ScoringError,
    judge::{JudgeError, JudgeRequestError},
    programs::{ProgramSnapshot, ProgramWatch},
    reference_check::{ReferenceCheck, ReferenceCheckError, ReferenceProblem, ReferenceScores},
    scorer::{CompletionToScore, Controls, PromptedCompletion, RecordedGroup, RewardTotal, Scorer},
    test_check::{BrokenTests, TestCheck, TestCheckError, check_tests},
};
