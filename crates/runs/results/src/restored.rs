//! The results that a resumed run already has.

use std::sync::Arc;

use tina_base::Version;

use crate::Completion;

/// The state from which the scheduler of a resumed run starts.
#[derive(Clone, Debug, Default)]
pub struct RestoredState {
    /// The policy versions of all completed steps, starting with step 0. This is empty for a new
    /// run.
    pub versions: Vec<Version>,
    /// The steps whose evaluation has finished.
    pub evals: Vec<u64>,
    /// The stored completions of unfinished steps and evaluations, ordered by group.
    pub completions: Vec<Arc<Completion>>,
    pub model_digest: Option<String>,
}
