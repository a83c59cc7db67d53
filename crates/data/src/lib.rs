//! Dataset loading: reads the examples that a config names, renders and tokenizes prompts, splits
//! off the held-out set, and selects the prompts of each step. Guesses about what a dataset means
//! belong in `tina-detect`, which writes them into the config.
//!
//! - [`Source`] parses `data.source`, and [`folder`] lists its files. `json`, `csv`, `parquet`,
//!   `workbook` (Excel, OpenDocument), `tables` (columnar JSON), `nested` (several questions per
//!   row), `labelled_lines` (fastText), `label_folders` (a folder of texts per label) and `conll`
//!   read the file formats. `text` decodes text, `object` and `backslashes` parse JSON leniently,
//!   and [`rows`] looks up fields. `arithmetic` generates the built-in tasks.
//!   `xml` and `separated` (`a ||| b`) read two more formats. `parallel` joins line-aligned files,
//!   `paired` the files of one example, and `token_rows` the tokens of a sentence. `explode` makes
//!   rows of a list, `headings` skips group headings, and `line_limit` refuses endless lines.
//! - [`Fields`] and [`Parts`] are the documented defaults of the keys that name fields. Configs rely
//!   on them, so they don't change. `conversation` parses multi-turn prompts, `markup` parses prompts
//!   that already contain chat markup, and `choices` handles multiple choice.
//! - [`RowFormat`] maps fields to an example. [`read_example`] converts one row, and `stream`
//!   converts a whole source. [`Filter`] selects rows, and `template` fills in `{field}`
//!   placeholders. [`QuestionTemplate`] applies a run's prompt template at inference time.
//! - `decisions` handles annotation exports, `warnings` reports likely mistakes, and [`looks`]
//!   recognizes dates, addresses and labels.
//! - `target` reads a target through the run's task. `transcript` splits a text that holds a
//!   whole conversation, and `speakers` gives roles to any two speakers.
//! - [`ToolReader`] reads function-calling conversations.
//! - `code` finds the tests of programming problems.
//! - `tokenized` reads rows that are already tokenized.
//! - `check` validates the config before any file is read. [`RewardScope`] says to which
//!   examples a reward applies.
//! - [`PromptRenderer`] applies the chat template and tokenizes.
//! - `prompt_filter` deduplicates prompts and filters them by length. `packed` stores them
//!   compactly, and `cache` keeps them on disk between commands.
//! - `near_duplicates` keeps variants of held-out examples out of the training set.
//! - [`sft_schedule`] builds the targets for supervised fine-tuning (SFT).
//! - [`Dataset`] holds the tokenized prompts. [`Dataset::prompts_of_step`] depends only on the seed
//!   and the step. `spec` resolves the sources of a config, `mixture` samples from them by weight,
//!   and [`DataReport`] counts used and skipped rows.
//! - [`ReaderOptions`] switch parsing rules, and [`legacy`] has the options of earlier releases.

mod arithmetic;
mod backslashes;
mod batch_sizes;
mod cache;
mod check;
mod choices;
mod code;
mod conll;
mod conversation;
mod csv;
mod decisions;
mod epochs;
mod error;
mod example;
mod explode;
mod fields;
mod filter;
pub mod folder;
mod format;
mod headings;
mod json;
mod label_folders;
mod labelled_lines;
pub mod legacy;
mod line_limit;
pub mod looks;
mod markup;
mod mixture;
mod near_duplicates;
mod nested;
mod object;
mod options;
mod packed;
mod paired;
mod parallel;
mod parquet;
mod parts;
mod progress;
mod prompt_filter;
mod prompt_frame;
mod question_template;
mod references;
mod render;
mod report;
mod reward_scope;
pub mod rows;
mod separated;
mod set;
mod sft;
mod sft_source;
mod source;
mod speakers;
mod spec;
mod stored_prompts;
mod stream;
mod tables;
mod target;
mod template;
mod text;
mod token_rows;
mod tokenized;
mod tools;
mod traces;
mod transcript;
mod warnings;
mod workbook;
mod xml;

pub use batch_sizes::EarlierSteps;
pub use check::check;
pub use choices::{Choices, shows_choices};
pub use code::{read_tests, signature_line};
pub use error::{BadRow, DataError};
pub use example::{Example, read_example, read_raw_target};
pub use explode::can_explode;
pub use fields::{Fields, FirstRows, first_rows, first_rows_up_to};
pub use filter::Filter;
pub use format::RowFormat;
pub use label_folders::{LabelledFile, entries, is_documentation};
pub use object::{object, object_of_line};
pub use options::ReaderOptions;
pub use paired::PairedFiles;
pub use parts::Parts;
pub use progress::{ProgressCallback, ReadProgress};
pub use prompt_frame::PromptFrame;
pub use question_template::QuestionTemplate;
pub use references::{ReferenceKind, ReferenceReport, UnverifiableReference};
pub use render::read_chat_template;
pub use render::{PromptRenderer, TEMPLATE_TIME};
pub use report::{DataReport, SourceReport, first_names};
pub use reward_scope::{RewardScope, RowReward};
pub use set::{Dataset, Prompt};
pub use sft::{
    HELD_OUT_LOSS_EXAMPLES, ReplyFormat, SftExample, SftSchedule, SftSequence, reference_message,
    sft_schedule,
};
pub use source::{Source, SourceFile};
pub use speakers::dialogue_messages;
pub use spec::{read_for_evaluation, rewards_need_rows};
pub use stored_prompts::{prompts_from_json, prompts_to_json};
pub use stream::{SourceExamples, read_examples, stream_examples};
pub use target::{input_text, parsed, tokens};
pub use template::PromptTemplate;
pub use text::{Text, WINDOWS_NOTE, is_blank, utf8, utf8_noting};
pub use tina_reply::literal;
pub use tools::{ToolChat, ToolList, ToolReader};
pub use traces::Traces;
pub use workbook::visible_sheets;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
