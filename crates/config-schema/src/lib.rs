//! Keys of a TOML file, each declared once: its type, default, unit, range and text.
//!
//! - [`section!`] declares a table as a struct ([`Section`]), [`choices!`] a key's choices as an enum.
//! - [`Reader`] reads them out of a [`tree`], which knows where each value was written, and collects
//!   everything that is wrong.
//! - `values`: the types that a key can have ([`FromNode`]). `arguments`: a table of anything. `ranges`: what
//!   a number may be.

mod arguments;
mod ranges;
mod reader;
mod section;
pub mod tree;
mod values;

pub use arguments::Arguments;
pub use ranges::{POSITIVE, Ranged, Rule, in_words, outside, positive_to};
pub use reader::{Finding, Reader, nearest};
pub use section::{KeyInfo, Reload, Section, SectionInfo, join_doc};
/// What the macros write values with.
pub use toml;
pub use values::{FromNode, mistyped};
