//! Converts a row to an example: its messages, and its reference answer.
//!
//! - `format` maps fields to an example, and `example` converts one row. `filter` selects rows, and
//!   `template` fills in `{field}` placeholders.
//! - `fields` and `part_fields` are the documented defaults of the keys that name fields, and
//!   `defaults` applies them. Configs rely on them, so they don't change.
//! - `nested` makes a row of each of several questions, and `merge` one example of several rows.
//! - `parts` adds passages and history to a question, and `cells` reads lists of tokens as text.
//! - `markup` parses prompts that already contain chat markup, and `transcript` a whole conversation
//!   in one text. `speakers` gives roles to any two speakers, and `traces` keeps the reasoning.
//! - `target` reads a target through the run's task. `choices` handles multiple choice, `tools`
//!   function calling, `code` programming problems, and `decisions` annotation exports.
//! - `tokenized` reads rows that are already tokenized, whose labels give an `sft_example`.
//! - `row_reward` says what the rewards need of a row, and `column_types` which types its cells have for them.
//! - `marks` says which replies are trained on, `padding` removes a table's nulls, and `error` says why a row isn't an example.

pub(crate) mod cells;
pub(crate) mod choices;
pub(crate) mod code;
pub(crate) mod column_types;
pub(crate) mod decisions;
pub(crate) mod defaults;
pub(crate) mod error;
pub(crate) mod example;
pub(crate) mod fields;
pub(crate) mod filter;
pub(crate) mod format;
pub(crate) mod marks;
pub(crate) mod markup;
pub(crate) mod merge;
pub(crate) mod nested;
pub(crate) mod padding;
pub(crate) mod part_fields;
pub(crate) mod parts;
pub(crate) mod row_reward;
pub(crate) mod sft_example;
pub(crate) mod speakers;
pub(crate) mod target;
pub(crate) mod teacher_template;
pub(crate) mod template;
pub(crate) mod tokenized;
pub(crate) mod tools;
pub(crate) mod traces;
pub(crate) mod transcript;
