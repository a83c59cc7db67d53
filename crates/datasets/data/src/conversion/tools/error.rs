//! What can be wrong with tool definitions, and with a conversation that uses them.

use serde_json::Value;

use super::schema::SchemaViolation;
use crate::rows::shown;

/// Why tool definitions can't be read.
#[derive(Debug, thiserror::Error)]
pub enum ToolListError {
    #[error("invalid JSON: {0}")]
    InvalidJson(#[source] serde_json::Error),
    /// The text is no JSON at all, so it is probably the path of a missing file.
    #[error("{0} can't be read")]
    MissingFile(String),
    #[error("the tools are neither a list nor valid JSON; were they cut off?")]
    NotAList,
    #[error("the tools file defines no functions")]
    Empty,
    #[error("a tool definition has no name; add one, or leave it out: {}", shown(.0))]
    Unnamed(Box<Value>),
}

/// Why a function-calling row or answer can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    #[error(transparent)]
    List(#[from] ToolListError),

    #[error("the row has no conversation; set data.question_field to the field that contains it")]
    NoConversation,
    #[error("the question must be text or a conversation")]
    NotAConversation,
    #[error("the conversation is empty")]
    EmptyConversation,
    #[error("the conversation has no message for the model to respond to")]
    NoQuestion,
    #[error("the row has several questions; put each in its own row")]
    SeveralQuestions,
    #[error("turn {turn} of the conversation has an unknown role: {role:?}")]
    UnknownRole { turn: usize, role: String },
    #[error("turn {turn} of the conversation has non-text content, such as an image")]
    NotText { turn: usize },

    #[error("the tool call is not valid JSON; was it cut off?")]
    CallNotJson,
    #[error("a tool call has no function name")]
    UnnamedCall,
    #[error(
        "the arguments of the call to {name} are not valid JSON; were they cut off? ({source})"
    )]
    ArgumentsNotJson {
        name: String,
        source: serde_json::Error,
    },
    #[error("the arguments of the call to {name} are not a JSON object")]
    ArgumentsNotAnObject { name: String },
    #[error(
        "the row calls {name}, but its tools are {}: add {name} to them, or remove the row",
        .defined.join(", ")
    )]
    UnknownFunction { name: String, defined: Vec<String> },
    #[error("a call to {name} doesn't match its schema: {source}; correct the call or the schema")]
    Schema {
        name: String,
        source: SchemaViolation,
    },

    #[error("no reference answer: add a final assistant message, or set data.answer_field")]
    NoAnswer,
    #[error("the answer is not valid JSON; was it cut off?")]
    AnswerNotJson,
    #[error("the answer isn't a valid call to an available tool; write name(argument=\"value\")")]
    AnswerNotACall,
    #[error("the answer must be text, or a list of tool calls with `name` and `arguments`")]
    AnswerOfWrongType,
}
