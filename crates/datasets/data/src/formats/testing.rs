//! Writes small datasets for the tests of the file formats.

use std::fs;

use tempfile::TempDir;

use crate::{Source, first_rows};

/// Writes files, given as pairs of a relative path and a text, into a new folder.
pub(crate) fn folder_of(files: &[(&str, &str)]) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    folder
}

/// Writes the files, and returns the first rows of a source in their folder as JSON.
pub(crate) fn first_rows_of(files: &[(&str, &str)], source: &str) -> Result<String, String> {
    let folder = folder_of(files);
    let source = folder.path().join(source);
    let source: Source = source.to_str().unwrap().parse().unwrap();
    let rows = source.files().and_then(|files| first_rows(&files));
    Ok(serde_json::to_string(&rows.map_err(|error| error.to_string())?).unwrap())
}
