//! Reads the rows of each file format as JSON objects. [`rows`] looks up their fields.
//!
//! - `json`, `csv`, `parquet`, `workbook` (Excel, OpenDocument), `xml`, `conll`, `tables` (columnar
//!   JSON), `separated` (`a ||| b`), `labelled_lines` (fastText) and `corpus` each read one format.
//! - `label_folders` reads a folder of texts per label, `parallel` joins line-aligned files, and
//!   `paired` the files of one example.
//! - `explode` makes several rows of one, and `token_rows` one row of a sentence's tokens.
//! - `conversation` and `reasoning` parse the formats of chat messages in a field.
//! - `field_names` and `file_names` know the usual names, and `reading` collects a reader's warnings.
//! - `preamble` skips a title, and `headings` group headings. [`looks`] recognizes dates, addresses and labels.
//! - `text` and `encoding` decode text, `start` buffers its first rows, and `line_limit` refuses endless
//!   lines. `object` and `backslashes` parse JSON leniently, and `cell_repairs` repairs the cells of tables.

pub(crate) mod backslashes;
pub(crate) mod cell_repairs;
pub(crate) mod conll;
pub(crate) mod conversation;
pub(crate) mod corpus;
pub(crate) mod csv;
pub(crate) mod encoding;
pub(crate) mod error;
pub(crate) mod explode;
pub(crate) mod field_names;
pub(crate) mod file_names;
pub(crate) mod headings;
pub(crate) mod json;
pub(crate) mod label_folders;
pub(crate) mod labelled_lines;
pub(crate) mod line_limit;
pub mod looks;
pub(crate) mod object;
pub(crate) mod paired;
pub(crate) mod parallel;
pub(crate) mod parquet;
pub(crate) mod preamble;
pub(crate) mod reading;
pub(crate) mod reasoning;
pub mod rows;
pub(crate) mod separated;
pub(crate) mod start;
pub(crate) mod tables;
pub(crate) mod text;
pub(crate) mod token_rows;
pub(crate) mod workbook;
pub(crate) mod xml;

#[cfg(test)]
pub(crate) mod testing;
