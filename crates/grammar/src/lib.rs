//! Answers of a given form: one of some choices, a text that matches a regular expression, or JSON that fits a schema.
//!
//! - `grammar`: [`Grammar`] says which form is wanted. It is a short text, which is sent and compared as it is.
//! - `compiler`: [`GrammarCompiler`] compiles forms for the tokens of a model.
//! - `state`: [`GrammarState`] follows one answer, and says which tokens may come next.
//! - `thoughts`: what a model may think before it; [`ThoughtReader`] separates it from the answer.
//!
//! The grammars are those of the crate `llguidance`.

mod compiler;
mod grammar;
mod state;
#[cfg(test)]
mod tests;
mod thoughts;

pub use compiler::GrammarCompiler;
pub use grammar::Grammar;
pub use state::GrammarState;
pub use thoughts::ThoughtReader;

/// Why a form can't be followed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GrammarError(String);

impl GrammarError {
    /// An error with what this message says in its first line, or behind `error:`.
    ///
    /// The library also writes its state, an excerpt of the grammar and the place there.
    pub fn new(error: impl std::fmt::Display) -> Self {
        let text = error.to_string();
        let marked = text.lines().find_map(|line| line.strip_prefix("error: "));
        let said = marked.or_else(|| text.lines().next()).unwrap_or_default();
        let place = said.strip_prefix("at ");
        let place = place.and_then(|rest| rest.split_once("): "));
        Self(place.map_or(said, |(_, message)| message).to_owned())
    }
}
