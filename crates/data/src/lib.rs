//! The problems of a run: where they come from, what is held out, and which prompts a step has.
//!
//! - [`Source`]: what `data.source` says. `folder`: its files. `json`, `csv`, `parquet`: how they are read, row by
//!   row; `tables`: JSON with columns instead of rows; `nested`: rows with several questions; `labelled_lines`: text
//!   with a label before each line; `text` for files of text. [`rows`]: a row's fields; `object`: JSON as programs
//!   write it, `backslashes`: as people do. `arithmetic`: the built-in generator.
//! - [`Fields`]: which fields hold question and answer. [`Parts`]: what else belongs to a question. `conversation`:
//!   prompts of several turns; `markup`: those in a chat template's marks. `choices`: multiple choice.
//! - [`RowFormat`]: which fields of a row are what. [`read_problem`]: from a row to a problem; `stream`: all rows of a
//!   source. [`Filter`]: which rows count. `template`: `{field}` in a text. [`QuestionTemplate`]: how a run's model is
//!   asked afterwards.
//! - [`answer_kinds`]: what problems are answered with. [`instruction`]: what a model is told of it. `decisions`: what annotators said of the answers. `warnings`: what
//!   looks wrong. [`looks`]: dates and addresses.
//! - [`ToolReader`]: conversations in which functions can be called.
//! - `check`: what a config says of all this, before anything is read.
//! - [`PromptRenderer`]: from a problem to the tokens that the model sees.
//! - `prompt_filter`: from the problems of all sources to their prompts, without repeats. `packed` keeps them in little memory,
//!   `cache` from one command to the next.
//! - [`examples()`]: what the first steps learn from, where a run begins with a warm-up.
//! - [`Dataset`]: prompts, tokenized once; [`Dataset::prompts_of_step`] is a function of the seed
//!   and the step alone. `spec`: the sources of a config. `mixture`: their weights.
//!   [`DataReport`]: what became of the rows. `migration`: the prompts of runs that an earlier release began.

pub mod answer_kinds;
mod arithmetic;
mod backslashes;
mod cache;
mod check;
mod choices;
mod conversation;
mod csv;
mod decisions;
mod error;
mod example;
mod fields;
mod filter;
mod folder;
mod format;
pub mod instruction;
mod json;
mod labelled_lines;
pub mod looks;
mod markup;
mod migration;
mod mixture;
mod nested;
mod object;
mod packed;
mod parquet;
mod parts;
mod prompt_filter;
mod question_template;
mod references;
mod render;
mod report;
pub mod rows;
mod set;
mod sft;
mod source;
mod spec;
mod stream;
mod tables;
mod template;
mod text;
mod tools;
mod warnings;

pub use check::check;
pub use choices::Choices;
pub use conversation::turn;
pub use error::{BadRow, DataError};
pub use example::{Example, read_problem};
pub use fields::{Fields, first_rows};
pub use filter::Filter;
pub use format::RowFormat;
pub use migration::ReaderVersion;
pub use object::{object, object_of_line};
pub use parts::Parts;
pub use question_template::QuestionTemplate;
pub use references::{ReferenceKind, ReferenceReport, UnverifiableReference};
pub use render::PromptRenderer;
pub use report::{DataReport, SourceReport, first_names};
pub use set::{Dataset, Prompt};
pub use sft::{SftExample, SftSchedule, answer_tokens, examples};
pub use source::{Source, SourceFile};
pub use spec::scores_by_program;
pub use stream::{SourceExamples, read_problems};
pub use template::PromptTemplate;
pub use text::{Text, WINDOWS_NOTE, is_blank, utf8, utf8_noting};
pub use tina_reward::literal;
pub use tools::{ToolChat, ToolList, ToolReader};

#[cfg(test)]
mod tests;
