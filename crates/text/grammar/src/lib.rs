//! Constrained decoding (structured output, guided decoding): restricts a completion to a list of
//! choices, a regular expression or a JSON schema.
//!
//! - [`Grammar`] describes the constraint. It is a short string that can be sent and compared.
//! - [`GrammarCompiler`] compiles grammars against a model's vocabulary.
//! - [`GrammarState`] tracks one completion and computes the mask of allowed next tokens.
//! - [`ReasoningBlock`] is the unconstrained reasoning that may precede the constrained answer.
//!
//! The grammar engine is the `llguidance` crate.

mod compiler;
mod delimiter;
mod grammar;
mod reasoning;
mod state;
#[cfg(test)]
mod tests;

pub use compiler::GrammarCompiler;
pub use delimiter::Delimiter;
pub use grammar::Grammar;
pub use reasoning::{ReasoningBlock, prompt_end, think_tokens};
pub use state::GrammarState;

/// The error for a grammar that is invalid or unsupported, or for a token that the grammar doesn't
/// allow.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GrammarError(String);

impl GrammarError {
    /// Creates an error from a possibly multi-line message. Only the line that starts with `error:`
    /// is kept, or the first line if there is no such line.
    ///
    /// llguidance's messages also contain the parser state, a grammar excerpt and a position.
    pub fn new(error: impl std::fmt::Display) -> Self {
        let text = error.to_string();
        let marked = text.lines().find_map(|line| line.strip_prefix("error: "));
        let line = marked.or_else(|| text.lines().next()).unwrap_or_default();
        let place = line.strip_prefix("at ");
        let place = place.and_then(|rest| rest.split_once("): "));
        Self(place.map_or(line, |(_, message)| message).to_owned())
    }
}
