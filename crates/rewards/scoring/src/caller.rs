//! The interface to the program that computes the `caller` rewards, which are functions in a Python
//! script. The coordinator implements it.

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The error of the connection to the caller, whose protocol this crate doesn't know.
pub type CallerError = Box<dyn std::error::Error + Send + Sync>;

pub trait RewardCaller: Send + Sync {
    /// Computes all `caller` rewards of a step or evaluation. This may take any time.
    fn rewards(&self, request: StepRequest) -> BoxFuture<'_, Result<CallerRewards, CallerError>>;
}

/// All completions of a step or evaluation. A reward program for whole steps receives the same.
#[derive(Debug, Serialize)]
pub struct StepRequest {
    pub step: u64,
    pub evaluation: bool,
    /// For each completion, the object that a reward program would receive about it.
    pub completions: Vec<Value>,
}

/// The caller's rewards for all completions of a step or evaluation. `None` is unscored.
#[derive(Debug, Deserialize)]
pub struct CallerRewards {
    /// For each `caller` reward in config order, the value for each completion.
    pub rewards: Vec<Vec<Option<f64>>>,
    /// The caller sums the rewards itself, because a script may change their weights at any time.
    pub totals: Vec<Option<f64>>,
}

/// A config has a `caller` reward, but the command has no caller.
#[derive(Debug, thiserror::Error)]
#[error(
    "the reward {reward:?} is a function in the Python script that started this run, so only that \
     script can compute it; use trainer.train(resume_from_checkpoint=True) or trainer.evaluate()"
)]
pub struct NeedsCaller {
    pub reward: String,
}
