//! Expands a `data.source` path, which is a file, a directory or a glob pattern, to a list of
//! files.

use std::path::{Path, PathBuf};

use crate::{
    SourceFile,
    formats::{
        error::FolderError,
        file_names::{FORMAT_GROUPS, extension, is_test},
        label_folders, paired, parallel,
    },
};

pub use crate::formats::file_names::{is_rows, name};

/// Returns the files that a path refers to, sorted by name. A path that is neither a directory nor
/// a pattern is returned unchanged, even if it doesn't exist.
pub fn files(path: &Path) -> Result<Vec<SourceFile>, FolderError> {
    let text = path.to_string_lossy();
    let saved = [
        (&["dataset_dict.json"][..], "[\"train\"]"),
        (&["state.json", "dataset_info.json"], ""),
    ];
    for (marks, split) in saved {
        if marks.iter().all(|mark| path.join(mark).exists()) {
            return Err(FolderError::SavedToDisk {
                folder: path.to_owned(),
                split,
            });
        }
    }
    let pattern = match path {
        path if path.is_dir() => format!("{}/*", glob::Pattern::escape(&text)),
        path if path.exists() || !text.contains(['*', '?', '[']) => {
            return Ok(vec![SourceFile::Local(path.to_owned())]);
        }
        _ => text.into_owned(),
    };
    let found = glob::glob(&pattern)?;
    let all: Vec<PathBuf> = found.filter_map(Result::ok).collect();
    let files = dataset_files(&all);
    if files.is_empty() {
        let aligned = parallel::files(&all)?;
        if !aligned.is_empty() {
            return Ok(aligned.into_iter().map(SourceFile::Parallel).collect());
        }
        if path.is_dir() {
            let examples = paired::files(path)?;
            if !examples.is_empty() {
                return Ok(examples.into_iter().map(SourceFile::Paired).collect());
            }
            let texts = label_folders::files(path)?;
            if !texts.is_empty() {
                return Ok(texts.into_iter().map(SourceFile::Labelled).collect());
            }
        }
        if !path.is_dir() && extension(path) == "txt" && !all.is_empty() {
            return Ok(all.into_iter().map(SourceFile::Local).collect());
        }
        let subfolders = all.iter().filter(|path| path.is_dir());
        return Err(FolderError::NoFiles {
            subfolders: subfolders.map(|path| name(path)).collect(),
        });
    }
    let (tests, others): (Vec<&PathBuf>, Vec<&PathBuf>) =
        files.iter().partition(|path| is_test(path));
    if let (true, Some(test), Some(other)) = (path.is_dir(), tests.first(), others.first()) {
        return Err(FolderError::SplitFiles {
            training: other.to_path_buf(),
            test: test.to_path_buf(),
        });
    }
    Ok(files.into_iter().map(SourceFile::Local).collect())
}

fn dataset_files(paths: &[PathBuf]) -> Vec<PathBuf> {
    for group in FORMAT_GROUPS {
        let is_wanted =
            |path: &&PathBuf| group.contains(&extension(path).as_str()) && is_rows(path);
        let mut files: Vec<PathBuf> = paths.iter().filter(is_wanted).cloned().collect();
        if !files.is_empty() {
            files.sort();
            return files;
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dataset_saved_to_disk_says_how_to_write_it_anew() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str| std::fs::write(folder.path().join(name), "{}").unwrap();
        write("state.json");
        assert!(files(folder.path()).is_ok(), "a quiz about states");
        write("dataset_info.json");
        let error = files(folder.path()).unwrap_err().to_string();
        assert!(
            error.contains("load_from_disk") && error.contains(").to_parquet"),
            "{error}"
        );
    }

    #[test]
    fn workbooks_are_read_only_if_there_are_no_other_dataset_files() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("~$a.xlsx"), "").unwrap();
        for name in ["a.xlsx", "b.conll", "c.csv"] {
            let path = folder.path().join(name);
            std::fs::write(&path, "").unwrap();
            assert_eq!(files(folder.path()).unwrap(), [SourceFile::Local(path)]);
        }
    }

    #[test]
    fn a_folder_or_a_pattern_is_its_files() {
        let folder = tempfile::tempdir().unwrap();
        for name in [
            "b.CSV",
            "a.jsonl",
            "README.md",
            ".hidden.json",
            "c[1].json",
            "more/d.jsonl",
        ] {
            let path = folder.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        let found = |pattern: &str| {
            let files = files(&folder.path().join(pattern))?;
            let names = files.iter().map(|file| match file {
                SourceFile::Local(path) => name(path),
                _ => String::new(),
            });
            Ok::<_, FolderError>(names.collect::<Vec<String>>())
        };
        assert_eq!(found("").unwrap(), ["a.jsonl", "b.CSV", "c[1].json"]);
        assert_eq!(found("*.json*").unwrap(), ["a.jsonl", "c[1].json"]);
        assert_eq!(found("**/*.jsonl").unwrap(), ["a.jsonl", "d.jsonl"]);
        assert_eq!(found("c[1].json").unwrap(), ["c[1].json"]);
        assert_eq!(found("none.jsonl").unwrap(), ["none.jsonl"]);
        let error = found("*.parquet").unwrap_err().to_string();
        assert!(error.contains(".jsonl"), "{error}");
        std::fs::write(folder.path().join("a-test.jsonl"), "").unwrap();
        let error = found("").unwrap_err().to_string();
        assert!(
            error.contains("a-test.jsonl") && error.contains("to train on"),
            "{error}"
        );
        assert_eq!(found("a*.jsonl").unwrap().len(), 2);
    }
}
