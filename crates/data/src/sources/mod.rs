//! Finds the files that a config names, and streams their rows as examples.
//!
//! - `source` parses `data.source`, and [`folder`] lists its files. `arithmetic` generates the
//!   built-in tasks.
//! - `spec` resolves the sources of a config, `stream` converts a whole source, and `progress` reports
//!   how far it has come.

pub(crate) mod arithmetic;
pub mod folder;
pub(crate) mod progress;
mod shards;
pub(crate) mod source;
pub(crate) mod spec;
pub(crate) mod stream;
