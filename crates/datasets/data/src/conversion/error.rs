//! Why a row isn't an example. Each message says what to change in the row or in the config.

use serde_json::Value;
use tina_grammar::GrammarError;
use tina_reward::task::TargetError;

use super::{marks::MarkError, tokenized::TokenizedRowError, tools::ToolError};
use crate::{
    formats::{conversation::ConversationError, error::MalformedRow},
    rows::{Row, shown},
};

#[derive(Debug, thiserror::Error)]
pub enum ExampleError {
    #[error(transparent)]
    Malformed(#[from] MalformedRow),
    #[error(transparent)]
    Tools(#[from] ToolError),
    #[error(transparent)]
    Tokenized(#[from] TokenizedRowError),
    #[error(transparent)]
    Marks(#[from] MarkError),
    #[error("field {name:?} must be {wanted}; it is {}", shown(.value))]
    Variables {
        name: String,
        wanted: &'static str,
        value: Box<Value>,
    },
    #[error(
        "no reward applies to this row; change a reward's filter, or leave the row out with \
         data.filter"
    )]
    NoReward,
    #[error("the example has images, video or audio ({place}), but the model accepts only text")]
    Media { place: String },

    /// `key` is the config key that names the field.
    #[error("no field {name:?}; the row has {}; set {key}", .present.join(", "))]
    MissingField {
        name: String,
        present: Vec<String>,
        key: &'static str,
    },
    #[error("field {name:?}: {source}")]
    InvalidField { name: String, source: FieldError },
    #[error("field {name:?} must be text or a number, and not empty; it is {}", describe(.value))]
    NotText { name: String, value: Box<Value> },
    #[error("none of data.question_fields has a value ({})", .names.join(", "))]
    NoQuestion { names: Vec<String> },
    #[error(
        "field {name:?} is both the question and the answer, but has no turns in a known format; to \
         train on whole texts, set data.task = \"document\""
    )]
    NoTurns { name: String },
    #[error("field {name:?} is too short to train on")]
    ShortDocument { name: String },
    #[error(
        "field {name:?} (data.reasoning_field) must be a text or a list of texts; it is {}",
        shown(.value)
    )]
    Reasoning { name: String, value: Box<Value> },
    #[error("data.constraint_field {name}: {source}")]
    Constraint { name: String, source: GrammarError },

    /// The run's task rejects the target in `data.answer_field`.
    #[error("field {name:?} {source}; it is {}", shown(.value))]
    Target {
        name: String,
        value: Box<Value>,
        source: TargetError,
    },
    #[error("data.answer_fields {source}; they are {}", shown(.value))]
    TargetOfSeveralFields {
        value: Box<Value>,
        source: TargetError,
    },
}

impl ExampleError {
    pub(super) fn missing_field(row: &Row, name: &str, key: &'static str) -> Self {
        Self::MissingField {
            name: name.to_owned(),
            present: row.keys().cloned().collect(),
            key,
        }
    }
}

/// What is wrong with the value of the question's or the answer's field.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    #[error(transparent)]
    Conversation(#[from] ConversationError),
    #[error(
        "the prompt begins with {mark}: it is already rendered with a chat template and can't be \
         converted to another one; set data.chat = false to use it unchanged"
    )]
    AlreadyRendered { mark: &'static str },
    #[error("the answer {answer} doesn't match any of the {choices} choices")]
    UnknownChoice { answer: Box<Value>, choices: usize },
    #[error("the label index {0} is not one of the file's class labels")]
    UnknownLabel(i64),
}

fn describe(value: &Value) -> String {
    if value.is_null() {
        return "null, NaN or a spreadsheet error".to_owned();
    }
    shown(value)
}
