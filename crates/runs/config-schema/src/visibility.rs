//! How much of a key's value may be shown outside the user's machine.

use crate::KeyInfo;

/// Numbers and booleans are always shown, so this is about texts and tables.
#[derive(Clone, Debug)]
pub enum Visibility {
    /// Nothing is shown. A key has this unless it or its type declares another.
    Private,
    /// A name, or text that a model reads or writes, is shown in full.
    Text,
    /// A file or folder is shown without its directories, and a source such as `hf:ORG/NAME` in full.
    Location,
    /// A server calls its model by a repository's name, which is shown, or by a location.
    ModelName,
    /// Inline JSON is shown, and anything else is a location.
    JsonOrLocation,
    /// Only the names of the program and of its script are shown.
    Command,
    /// Only the table's keys, and its numbers and booleans, are shown.
    Arguments,
    /// These texts are shown.
    Choices(Vec<&'static str>),
    /// Each of the table's keys has its own visibility.
    Table(Vec<KeyInfo>),
}
