//! The errors of training, of invalid sequences, and of the saved optimizer state.

use candle_core::DType;
use tina_grammar::GrammarError;
use tina_model::ModelError;

use crate::ForwardOutput;

#[derive(Debug, thiserror::Error)]
pub enum TrainError {
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Tensor(#[from] candle_core::Error),
    /// A sequence has inconsistent fields.
    #[error("sequences[{index}]: {problem}")]
    Sequence {
        index: usize,
        #[source]
        problem: SequenceError,
    },
    /// The loss has a non-finite derivative, so no gradient was accumulated. The payload is the
    /// output of the forward pass.
    #[error(
        "the loss of {} tokens has no finite derivative; check their logprobs, advantages and weights",
        .0.stats.infinite
    )]
    InfiniteLoss(Box<ForwardOutput>),
    /// The gradient is infinite or NaN. It is discarded, and the adapter is unchanged.
    #[error(
        "the gradient norm is {norm}: the gradient was discarded, and the weights are unchanged"
    )]
    InfiniteGradient { norm: f64 },
    /// The GPU has too little memory for even one sequence. `needed` is the minimum, and both sizes
    /// are in GB.
    #[error(
        "the GPU has {free:.2} GB free, but training on a sequence of {tokens} tokens needs {needed:.2} GB"
    )]
    OutOfMemory {
        tokens: usize,
        needed: f64,
        free: f64,
    },
    /// The saved state doesn't match the model.
    #[error(transparent)]
    Saved(#[from] OptimizerStateError),
    /// A completion doesn't match the grammar that constrained it.
    #[error("constrained decoding: {0}")]
    Grammar(#[from] GrammarError),
    /// [`TrainerOptions::grammars`](crate::TrainerOptions::grammars) is missing.
    #[error(
        "sequences have grammars, but the trainer has no options.grammars; set that option to a grammar compiler"
    )]
    NoGrammarCompiler,
    /// The computation was stopped by [`Progress::cancel`](crate::Progress::cancel).
    #[error("the step was cancelled")]
    Cancelled,
    #[error("no rank computed micro-batch {0}")]
    MissingMicroBatch(usize),
    #[error("the loss can't be computed without the policy's adapter")]
    NoPolicyAdapter,
    #[error(
        "distillation needs the teacher's log-probs of all sequences, with one k and temperature"
    )]
    NoTeacherLogProbs,
}

/// A sequence has inconsistent fields, or exceeds the [limits](crate::SequenceLimits) of the run.
#[derive(Debug, thiserror::Error)]
pub enum SequenceError {
    #[error(
        "the sequence needs a prompt: without a prompt there is nothing to predict its first token from"
    )]
    NoPrompt,
    #[error("{targets} targets for {tokens} tokens")]
    TargetCount { targets: usize, tokens: usize },
    #[error("explicit targets can't be combined with a grammar")]
    TargetsWithGrammar,
    #[error("a constrained span lies outside the sequence's {tokens} tokens")]
    SpanOutside { tokens: usize },
    #[error("{found} {field} for {targets} tokens to predict; give one value per token")]
    ValueCount {
        field: &'static str,
        found: usize,
        targets: usize,
    },
    #[error("the teacher's log-probs don't fit the {targets} tokens to predict")]
    TeacherLogProbs { targets: usize },
    #[error("its prompt is empty")]
    EmptyPrompt,
    #[error("prompt: {0}")]
    PromptToken(#[source] UnknownToken),
    #[error(transparent)]
    CompletionToken(#[from] UnknownToken),
    #[error("it has no tokens")]
    NoTokens,
    #[error("prompt and completion have {tokens} tokens; the run's limit is {max}")]
    TooLong { tokens: usize, max: usize },
    #[error("{trained} tokens, but {found} log-probs")]
    LogProbCount { trained: usize, found: usize },
    #[error("the log-prob of token {at} is {value}")]
    LogProb { at: usize, value: f32 },
}

/// The token at index `at` is outside the vocabulary.
#[derive(Debug, thiserror::Error)]
#[error("token {at} is {token}; the vocabulary has {vocab}")]
pub struct UnknownToken {
    pub at: usize,
    pub token: u32,
    pub vocab: usize,
}

/// The optimizer state can't be serialized, or its file doesn't match the adapter.
#[derive(Debug, thiserror::Error)]
pub enum OptimizerStateError {
    #[error(transparent)]
    Serialize(#[from] safetensors::SafeTensorError),
    #[error("the optimizer state can't be read: {0}")]
    Read(#[source] Box<candle_core::Error>),
    #[error("{key} is missing")]
    Missing { key: String },
    #[error("{key} is {dtype:?} {shape:?}, expected F32 {expected:?}")]
    Mismatch {
        key: String,
        dtype: DType,
        shape: Vec<usize>,
        expected: Vec<usize>,
    },
}
