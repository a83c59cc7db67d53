//! Tells from a file's name whether it holds rows, and to which split it belongs.

use std::path::Path;

use super::conll;

/// Extensions of the files that are loaded from a directory.
pub(crate) const EXTENSIONS: [&str; 7] =
    ["jsonl", "ndjson", "json", "csv", "tsv", "tab", "parquet"];

pub(crate) const WORKBOOK_EXTENSIONS: [&str; 4] = ["xlsx", "xlsm", "xls", "ods"];

/// Extensions of dataset files, in groups. Only the first group that a folder has is read, because a
/// workbook or a CoNLL file next to other dataset files is usually their original.
pub(crate) const FORMAT_GROUPS: [&[&str]; 3] =
    [&EXTENSIONS, &conll::EXTENSIONS, &WORKBOOK_EXTENSIONS];

/// Words in a file name that indicate a test or validation split.
const TESTS: [&str; 6] = ["test", "tests", "validation", "valid", "val", "dev"];

pub fn name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Returns the lowercase file extension, or an empty string.
pub(crate) fn extension(path: &Path) -> String {
    let extension = path.extension().unwrap_or_default();
    extension.to_string_lossy().to_lowercase()
}

/// Returns whether the file has a dataset extension and is neither hidden nor Hugging Face
/// metadata.
pub fn is_rows(path: &Path) -> bool {
    let extension = extension(path);
    // Excel keeps a lock file named `~$book.xlsx` next to an open workbook.
    let is_lock = name(path).starts_with("~$") && WORKBOOK_EXTENSIONS.contains(&extension.as_str());
    FORMAT_GROUPS
        .iter()
        .any(|group| group.contains(&extension.as_str()))
        && !is_lock
        && !name(path).starts_with(['.', '_'])
        && !name(path).starts_with("dataset_info")
        && path.is_file()
}

pub(crate) fn is_test(path: &Path) -> bool {
    has_word(path, &TESTS)
}

pub(crate) fn is_training(path: &Path) -> bool {
    has_word(path, &["train", "training"])
}

fn has_word(path: &Path, words: &[&str]) -> bool {
    let name = name(path).to_lowercase();
    name.split(|c: char| !c.is_alphabetic())
        .any(|word| words.contains(&word))
}
