//! Evaluation suites, for `tina eval` and `eval.suites`.
//!
//! A benchmark owns its prompt, its columns and its verifier, so its results don't depend on what a run
//! was trained for. Any other file is a test set, which is prompted and scored like the training set.
//!
//! `find` turns names into a [`Suite`], `read` its rows into examples, and `render` those into prompts.

mod error;
mod find;
mod read;
mod render;
#[cfg(test)]
mod tests;

use tina_config::PromptStyle;

pub use self::{
    error::{RowError, SuiteError},
    find::{SuiteFinder, names_benchmark},
    render::{LoadedSuite, RenderedSuite},
};

/// The name of the suite that consists of the run's held-out examples.
pub const HELD_OUT: &str = "held-out";

#[derive(Clone, Debug, PartialEq)]
pub struct Suite {
    /// No other suite of the same evaluation has this name.
    pub name: String,
    /// The file or Hub dataset to read the examples from, or `None` for the run's held-out set.
    pub source: Option<String>,
    pub style: PromptStyle,
    /// The built-in benchmark that the suite or its file is named after.
    builtin: Option<&'static str>,
}

impl Suite {
    /// Whether the suite has its own verifier. The paper's prompt asks for an answer in a format that the
    /// run's rewards may not know, so it makes a benchmark of any file.
    fn is_benchmark(&self) -> bool {
        self.builtin.is_some() || self.style == PromptStyle::Paper
    }

    /// Returns the suite as it would be prompted in training, to find the examples that were trained on.
    #[must_use]
    pub fn as_in_training(&self) -> Self {
        Self {
            style: PromptStyle::Config,
            ..self.clone()
        }
    }
}
