//! Why a row or a folder can't be read. Errors of a whole file are declared by its format.

use std::{io, path::PathBuf, sync::Arc};

use super::file_names::{FORMAT_GROUPS, name};

/// A row that breaks the rules of its file's format.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MalformedRow {
    #[error(
        "not UTF-8 text (byte {byte:#04x}): save the file as UTF-8, which Excel calls \"CSV UTF-8\""
    )]
    NotUtf8 { byte: u8 },
    #[error(
        "not a JSON object ({0}); write one object a line, or give a table the extension .csv or .tsv"
    )]
    NotJson(#[source] Arc<serde_json::Error>),
    #[error(
        "the row has {columns} columns, but the header has {header}; put double quotes around values \
         that contain the separator"
    )]
    TooManyColumns { columns: usize, header: usize },
    #[error(
        "the row has no list {name:?}, which the source names after #; it has {}",
        .present.join(", ")
    )]
    NoList { name: String, present: Vec<String> },
    #[error("the line doesn't end with @ and a label, as the others do")]
    NoFinalLabel,
    #[error("write {columns} columns, with a tag such as O or B-PER in column {tag_column}")]
    NoTag { columns: usize, tag_column: usize },
    /// The row has several lines.
    #[error("line {number}: {source}")]
    InLine { number: usize, source: Box<Self> },
    /// The row has several files.
    #[error("{name}: {source}")]
    InFile { name: String, source: Box<Self> },
}

/// Why a folder or a glob pattern gives no files to train on.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    #[error("{folder} can't be read: {source}")]
    Unreadable { folder: PathBuf, source: io::Error },
    #[error("invalid glob pattern: {0}")]
    Pattern(#[from] glob::PatternError),
    #[error(
        "no dataset files (.{}) were found{}",
        FORMAT_GROUPS.concat().join(", ."),
        list_subfolders(.subfolders)
    )]
    NoFiles { subfolders: Vec<String> },
    /// `split` is the Python subscript that selects the training set, if there are several.
    #[error(
        "datasets written by `save_to_disk` aren't supported. Convert it in Python: \
         datasets.load_from_disk(\"{folder}\"){split}.to_parquet(\"train.parquet\")"
    )]
    SavedToDisk {
        folder: PathBuf,
        split: &'static str,
    },
    #[error(
        "the folder has both training and test files ({}, {}): specify the files to train on, e.g. \
         {training}",
        name(.training),
        name(.test)
    )]
    SplitFiles { training: PathBuf, test: PathBuf },
    #[error(
        "the folder has a subfolder for each split ({}): specify the one to train on, {training}",
        .splits.join(", ")
    )]
    SplitFolders {
        splits: Vec<String>,
        training: PathBuf,
    },
    #[error(
        "there are line-aligned files for several splits ({}): specify those to train on, e.g. \
         '{training}.*'",
        .splits.join(", ")
    )]
    LineAlignedSplits {
        splits: Vec<String>,
        training: PathBuf,
    },
}

fn list_subfolders(names: &[String]) -> String {
    if names.is_empty() {
        return String::new();
    }
    format!("; its subfolders are {}", names.join(", "))
}
