//! Reads a folder that has one subfolder of text files for each class label, such as IMDb's or 20
//! Newsgroups'.
//!
//! Each text is a [`LabelledFile`] of its own. The prompt cache therefore hashes every name and every
//! text, and an error names the file that caused it.

use std::{
    fs,
    io::{self, Cursor, Read as _},
    path::{Path, PathBuf},
};

use tina_config::Repair;

use super::{
    error::{FolderError, MalformedRow},
    file_names::{extension, is_rows, is_test, is_training, name},
    reading::FileReading,
    text::checked,
};
use crate::{
    DataError,
    rows::{RawRow, Row, Rows},
};

/// Files and folders that operating systems add, and that are as irrelevant as hidden files.
const SYSTEM_FILES: [&str; 3] = ["__MACOSX", "Thumbs.db", "desktop.ini"];

/// A text file whose label is the name of its folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelledFile {
    pub(crate) path: PathBuf,
    pub(crate) label: String,
    /// A warning about the whole dataset. Only the first file has it, so that it is shown once.
    warning: Option<String>,
}

/// Lists the texts in the subfolders of `root`. Labels take turns, so that the first rows show all
/// of them. The list is empty if the folder doesn't have this layout.
pub(crate) fn files(root: &Path) -> Result<Vec<LabelledFile>, FolderError> {
    let (folders, mut skipped): (Vec<PathBuf>, Vec<PathBuf>) =
        entries(root)?.into_iter().partition(|path| path.is_dir());
    skipped.retain(|path| !is_documentation(path));
    check_splits(&folders)?;
    let mut labels = Vec::new();
    for folder in &folders {
        let (texts, others): (Vec<PathBuf>, Vec<PathBuf>) =
            entries(folder)?.into_iter().partition(|path| is_text(path));
        // Text files next to dataset files are notes about them, not examples.
        if others.iter().any(|path| is_rows(path)) {
            return Ok(Vec::new());
        }
        skipped.extend(others);
        if !texts.is_empty() {
            labels.push((name(folder), texts));
        }
    }
    if labels.len() < 2 {
        return Ok(Vec::new());
    }
    let mut warning = skipped_warning(root, &skipped);
    let longest = labels.iter().map(|(_, texts)| texts.len()).max();
    let mut files = Vec::new();
    for index in 0..longest.unwrap_or(0) {
        for (label, texts) in &labels {
            if let Some(path) = texts.get(index) {
                files.push(LabelledFile {
                    path: path.clone(),
                    label: label.clone(),
                    warning: warning.take(),
                });
            }
        }
    }
    Ok(files)
}

/// Returns the visible entries of a folder, sorted by name.
pub fn entries(folder: &Path) -> Result<Vec<PathBuf>, FolderError> {
    let failed = |source| FolderError::Unreadable {
        folder: folder.to_owned(),
        source,
    };
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let name = name(&path);
        if !name.starts_with('.') && !SYSTEM_FILES.contains(&name.as_str()) {
            paths.push(path);
        }
    }
    paths.sort_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
    Ok(paths)
}

fn is_text(path: &Path) -> bool {
    let extension = extension(path);
    let is_absent_or_number = extension.bytes().all(|byte| byte.is_ascii_digit());
    (is_absent_or_number || ["txt", "md"].contains(&extension.as_str())) && path.is_file()
}

pub fn is_documentation(path: &Path) -> bool {
    let name = name(path).to_lowercase();
    name.starts_with("readme") || name.starts_with("license")
}

/// Fails if the subfolders are splits of a dataset rather than labels.
fn check_splits(folders: &[PathBuf]) -> Result<(), FolderError> {
    let Some(training) = folders.iter().find(|folder| is_training(folder)) else {
        return Ok(());
    };
    // "train" can also be a label, next to "bus" and "car". Its folder then holds the texts itself.
    let inside = entries(training)?;
    let subfolders = inside.iter().filter(|path| path.is_dir()).count();
    if folders.iter().any(|folder| is_test(folder)) || subfolders > 1 {
        return Err(FolderError::SplitFolders {
            splits: folders.iter().map(|folder| name(folder)).collect(),
            training: training.clone(),
        });
    }
    Ok(())
}

fn skipped_warning(root: &Path, skipped: &[PathBuf]) -> Option<String> {
    let first = skipped.first()?;
    Some(format!(
        "{} isn't read{}; to include a text, save it as a .txt file directly in its label's folder",
        first.strip_prefix(root).unwrap_or(first).display(),
        match skipped.len() - 1 {
            0 => String::new(),
            more => format!(", nor are {more} more files or folders"),
        }
    ))
}

impl LabelledFile {
    /// Reads the file as one row with the fields `id`, `text` and `label`.
    pub(crate) fn rows(&self, how: &FileReading) -> Result<Rows, DataError> {
        if let Some(warning) = &self.warning {
            how.warn(warning.clone());
        }
        let id = format!("{}/{}", self.label, name(&self.path));
        let row = read_text(&self.path, how)?.map(|text| {
            Row::from_iter([
                ("id".to_owned(), id.into()),
                ("text".to_owned(), text.into()),
                ("label".to_owned(), self.label.clone().into()),
            ])
        });
        Ok(Box::new(std::iter::once(Ok(RawRow::ready(1, row)))))
    }
}

/// Reads a small text file whole. The inner error makes it a bad row, because it is no valid text.
pub(crate) fn read_text(
    path: &Path,
    how: &FileReading,
) -> Result<Result<String, MalformedRow>, DataError> {
    let bytes = decode(path, how);
    let bytes = bytes.map_err(|error| DataError::unreadable(&path.to_string_lossy(), error))?;
    Ok(checked(&bytes).map(|text| {
        let text = text.trim_start_matches('\u{feff}');
        let text = if how.repairs.has(Repair::Spaces) {
            text.trim()
        } else {
            text.trim_end_matches(['\r', '\n'])
        };
        text.replace("\r\n", "\n")
    }))
}

fn decode(path: &Path, how: &FileReading) -> io::Result<Vec<u8>> {
    let bytes = fs::read(path)?;
    // The decoder's large buffers would dominate the time for thousands of small files.
    if !bytes.contains(&0) && std::str::from_utf8(&bytes).is_ok() {
        return Ok(bytes);
    }
    let mut decoded = Vec::new();
    how.decode(Cursor::new(bytes))?.read_to_end(&mut decoded)?;
    Ok(decoded)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tempfile::TempDir;

    use super::*;
    use crate::SourceFile;
    use crate::{first_rows, folder};

    fn write(names: &[&str]) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        for name in names {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("About {name}\r\n")).unwrap();
        }
        root
    }

    #[test]
    fn labels_take_turns_and_skipped_files_are_reported() {
        let root = write(&[
            "bus/1.txt",
            "bus/2.md",
            "bus/3",
            "bus/.DS_Store",
            "bus/scan.pdf",
            "train/1.txt",
            ".git/HEAD",
            "README.md",
        ]);
        let files = folder::files(root.path()).unwrap();
        let rows = first_rows(&files).unwrap();
        let ids: Vec<&Value> = rows.iter().map(|row| &row["id"]).collect();
        assert_eq!(ids, ["bus/1.txt", "train/1.txt", "bus/2.md", "bus/3"]);
        assert_eq!(
            Value::Object(rows[0].clone()),
            json!({"id": "bus/1.txt", "text": "About bus/1.txt", "label": "bus"})
        );
        let how = FileReading::default();
        for file in &files {
            // The prompt cache hashes the file at this path.
            assert!(file.path().unwrap().is_file());
            assert_eq!(file.rows_as(&[], &how).unwrap().count(), 1);
        }
        let warnings = how.take_warnings();
        assert_eq!(warnings.len(), 1);
        assert!(
            warnings[0].starts_with("bus/scan.pdf isn't read;"),
            "{warnings:?}"
        );
    }

    #[test]
    fn texts_are_decoded_like_other_files() {
        let root = write(&["a/1", "b/1", "c/1"]);
        fs::write(root.path().join("a/1"), b"caf\xe9").unwrap();
        fs::write(root.path().join("b/1"), b"\xff\xfeh\0i\0").unwrap();
        fs::write(root.path().join("c/1"), b"\xcf\xf0\xe8\xe2\xe5\xf2").unwrap();
        let files = folder::files(root.path()).unwrap();
        let how = FileReading::default();
        let row = |at: usize| {
            files[at]
                .rows_as(&[], &how)
                .unwrap()
                .next()
                .unwrap()
                .unwrap()
                .parse()
                .1
        };
        assert_eq!(row(0).unwrap()["text"], "café");
        assert_eq!(how.guessed_encodings()[0].name, "windows-1252");
        assert_eq!(row(1).unwrap()["text"], "hi");
        assert_eq!(row(2).unwrap()["text"], "Привет");
    }

    #[test]
    fn other_layouts_are_not_taken_for_labels() {
        let error = |names: &[&str]| folder::files(write(names).path()).unwrap_err().to_string();
        for names in [
            &["train/a/1", "train/b/1", "test/a/1", "extra/1"][..],
            &["news-train/1.txt", "news-test/1.txt"],
        ] {
            let error = error(names);
            assert!(
                error.contains("to train on") && error.ends_with("train"),
                "{error}"
            );
        }
        assert!(error(&["a/1.txt"]).contains("no dataset files"));
        assert!(error(&["a/x.csv", "a/x.md", "b/x.md"]).contains("no dataset files"));
        let root = write(&["a/1.txt", "b/1.txt", "rows.csv"]);
        let table = SourceFile::Local(root.path().join("rows.csv"));
        assert_eq!(folder::files(root.path()).unwrap(), [table]);
    }
}
