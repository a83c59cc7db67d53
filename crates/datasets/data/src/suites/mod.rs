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
mod suite;
#[cfg(test)]
mod tests;

pub use self::{
    error::{RowError, SuiteError},
    find::{SuiteFinder, names_benchmark},
    render::{LoadedSuite, RenderedSuite},
    suite::{HELD_OUT, Suite},
};
