//! Declares each key of a TOML config once, with its type, default, unit, range and description.
//!
//! - [`section!`] declares a table as a struct ([`Section`]), and [`choices!`] declares a key's
//!   allowed values as an enum.
//! - [`ConfigReader`] reads them from a [`tree`], which records where each value was written, and
//!   collects all errors.
//! - `values` has the types that a key can have ([`FromNode`]), `arguments` arbitrary tables, and
//!   `ranges` the range checks. `change` says when a key may change, and what that invalidates,
//!   and `visibility` how much of its value may be shared.

mod arguments;
mod change;
mod ranges;
mod reader;
mod section;
pub mod tree;
mod values;
mod visibility;

pub use arguments::Arguments;
pub use change::{Artifact, ChangeRule, Mutability};
pub use ranges::{POSITIVE, Ranged, Validator, in_words, outside, positive_to};
pub use reader::{ConfigReader, KeyError, nearest};
pub use section::{KeyInfo, Reload, Section, SectionInfo, join_doc};
/// Re-exported because the macros' expansions use it.
pub use toml;
pub use values::{FromNode, mistyped};
pub use visibility::Visibility;
