//! The reasons why sampling a completion can fail.

use std::sync::Arc;

use tina_grammar::GrammarError;
use tina_model::ModelError;
use tina_proto::v1::PolicyVersion;

use crate::scheduler::QueueFull;

/// Why a completion has failed. One failed forward pass fails several completions, which share its
/// error.
#[derive(Debug, thiserror::Error)]
pub enum SampleError {
    #[error(
        "policy version {} was requested for sampling, but the engine has {}",
        wanted.short(),
        loaded.short()
    )]
    OtherVersion {
        wanted: PolicyVersion,
        loaded: PolicyVersion,
    },
    #[error(
        "policy version {} was requested for sampling, but the engine has no adapter yet",
        wanted.short()
    )]
    NoAdapter { wanted: PolicyVersion },
    #[error(transparent)]
    QueueFull(#[from] QueueFull),
    #[error("prompt of group {group}: {source}")]
    Prompt { group: u64, source: Arc<ModelError> },
    #[error("decoding: {0}")]
    Decoding(#[source] Arc<ModelError>),
    #[error(
        "token {position} got log-prob {logprob}: the model's logits are not finite; \
         was the adapter trained with too high a learning rate?"
    )]
    NotFinite { position: usize, logprob: f32 },
    /// [`EngineOptions::grammars`](crate::EngineOptions::grammars) is missing.
    #[error("this engine doesn't support constrained decoding")]
    NoGrammarCompiler,
    #[error("constrained decoding: {0}")]
    Grammar(#[from] GrammarError),
    /// The tokenizer could not decode the completion.
    #[error("looking for stop strings: {0}")]
    StopScan(#[source] Box<ModelError>),
    #[error("the completion has not ended")]
    Unfinished,
}
