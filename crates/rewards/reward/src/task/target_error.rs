//! Why a task can't use a row's target.

use serde_json::Value;

/// What is wrong with a target. The message continues the sentence "field NAME …".
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    #[error("must be text or a number, and not empty")]
    NotText,
    #[error("must be a number")]
    NotANumber,
    #[error("is an object, which needs data.task = \"record\"")]
    UnexpectedRecord,
    #[error("must be a JSON object, or a list of objects")]
    NotARecord,
    #[error("must be a list of labels, a text with commas between them, or flags of 0 and 1")]
    NotLabels,
    #[error("must be a list of entities, spans or tags")]
    NotEntities,
    #[error("must list the texts of each type")]
    NotEntitiesByType,
    #[error(
        "has tags as numbers, but the file doesn't name them; replace them by their names, such as \
         B-PER"
    )]
    UnnamedTags,
    #[error("has {tags} tags for {tokens} tokens")]
    TagCount { tags: usize, tokens: usize },
    #[error("has an entity without a type, or without a text or valid offsets: {0}")]
    IncompleteEntity(Box<Value>),
}
