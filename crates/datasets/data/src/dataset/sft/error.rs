//! Why SFT can't train on an example.

use tina_model_files::ModelError;

use crate::conversion::tokenized::TokenizedRowError;

#[derive(Debug, thiserror::Error)]
pub(super) enum SftTargetError {
    #[error("the example has no reference answer to train on")]
    NoAnswer,
    #[error("the example's row has no text in the field {field:?} (sft.solution_field)")]
    NoSolution { field: String },
    #[error("its row has no \"labels\" to train on")]
    NoLabels,
    #[error(
        "the SFT target has {length} tokens, but completions are limited to {max_tokens}: raise \
         sampling.max_tokens to {length}"
    )]
    TooLong { length: usize, max_tokens: usize },
    #[error(transparent)]
    StoredRow(#[from] serde_json::Error),
    #[error(transparent)]
    Tokenized(#[from] TokenizedRowError),
    /// The chat template or the tokenizer has failed.
    #[error(transparent)]
    Model(#[from] ModelError),
}
