//! Finds the files that a config names, and streams their rows as examples.
//!
//! - `source` parses `data.source`, and [`folder`] lists its files. `arithmetic` generates the
//!   built-in tasks.
//! - `spec` resolves the sources of a config, `stream` converts a whole source, and `progress` reports
//!   how far it has come.
//! - `file` chooses the reader of a file, `sample` reads the first rows, and `columns` all of them for
//!   rare fields and types.
//! - `report` counts used and skipped rows, and `warnings` reports likely mistakes.

pub(crate) mod arithmetic;
pub(crate) mod columns;
mod error;
pub(crate) mod file;
pub mod folder;
pub(crate) mod progress;
pub(crate) mod report;
pub(crate) mod sample;
mod shards;
pub(crate) mod source;
pub(crate) mod spec;
pub(crate) mod stream;
pub(crate) mod warnings;
