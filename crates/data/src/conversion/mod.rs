//! Converts a row to an example: its messages, and its reference answer.
//!
//! - `format` maps fields to an example, and `example` converts one row. `filter` selects rows, and
//!   `template` fills in `{field}` placeholders.
//! - `fields` and `parts` are the documented defaults of the keys that name fields. Configs rely on
//!   them, so they don't change.
//! - `conversation` parses multi-turn prompts, `markup` prompts that already contain chat markup, and
//!   `transcript` a whole conversation in one text. `speakers` gives roles to any two speakers, and
//!   `traces` reads the reasoning in messages.
//! - `target` reads a target through the run's task. `choices` handles multiple choice, `tools`
//!   function calling, `code` programming problems, and `decisions` annotation exports.
//! - `tokenized` reads rows that are already tokenized.

pub(crate) mod choices;
pub(crate) mod code;
pub(crate) mod conversation;
pub(crate) mod decisions;
pub(crate) mod example;
pub(crate) mod fields;
pub(crate) mod filter;
pub(crate) mod format;
pub(crate) mod markup;
pub(crate) mod parts;
pub(crate) mod speakers;
pub(crate) mod target;
pub(crate) mod template;
pub(crate) mod tokenized;
pub(crate) mod tools;
pub(crate) mod traces;
pub(crate) mod transcript;
