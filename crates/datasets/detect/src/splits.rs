//! Finds the training data in a dataset's folder, which usually also has test data and notes.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
};

use tina_data::{
    SourceFile, entries,
    folder::{self, is_rows, name},
    is_documentation,
    looks::name_words,
};

/// How many levels of subfolders are searched.
const MAX_DEPTH: usize = 3;
/// A file that is this many times smaller than a test set describes the data, as a list of labels does.
const SIDE_FILE_RATIO: u64 = 10;
/// The words that name each split.
const SPLIT_WORDS: [(Split, &str); 3] = [
    (Split::Train, "train training trn"),
    (Split::Test, "test tests testing tst holdout heldout"),
    (
        Split::Validation,
        "validation valid val dev devel development eval",
    ),
];

/// A part of a dataset, by its purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Split {
    Train,
    Validation,
    Test,
}

impl Split {
    pub(crate) fn words(self) -> impl Iterator<Item = &'static str> {
        let own = SPLIT_WORDS
            .into_iter()
            .filter(move |(split, _)| *split == self);
        own.flat_map(|(_, words)| words.split(' '))
    }

    /// Returns the split that a word of the name stands for, as in `a_train`, `devset` or `MyTestData`.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let words = name_words(name);
        let is_named = |known: &str| {
            let mut endings = words.iter().filter_map(|word| word.strip_prefix(known));
            endings.any(|ending| ["", "set", "data"].contains(&ending))
        };
        let found = SPLIT_WORDS
            .iter()
            .find(|(_, known)| known.split(' ').any(is_named));
        found.map(|(split, _)| *split)
    }

    /// Also recognizes a split within a word, if another file's name differs only in its split.
    /// `wholetest.csv` is a test set next to `wholetrain.csv`, whereas `latest.csv` is none.
    fn from_file_name(name: &str, siblings: &HashSet<String>) -> Option<Self> {
        let lowercase = name.to_lowercase();
        let known = SPLIT_WORDS
            .iter()
            .flat_map(|(split, words)| words.split(' ').map(|word| (*split, word)));
        for (split, word) in known.clone().filter(|(_, word)| lowercase.contains(word)) {
            let mut others = known.clone().filter(|(other, _)| *other != split);
            if others.any(|(_, other)| siblings.contains(&lowercase.replace(word, other))) {
                return Some(split);
            }
        }
        Self::from_name(name)
    }
}

/// Returns the file, subfolder or glob pattern with a folder's training data. Returns `None` if the
/// folder is one dataset as it is, or if nothing in it can be told to be the training data.
pub(crate) fn training_split(folder: &Path) -> Option<PathBuf> {
    search(folder, MAX_DEPTH).filter(|found| found != folder)
}

/// Returns the sources that a validation split could have, if `training` is the training split of `folder`.
pub(crate) fn validation_files(folder: &str, training: &str) -> Vec<String> {
    let Some(within) = training.strip_prefix(folder) else {
        return Vec::new();
    };
    // The longer word comes first, because it contains the other.
    let Some(own) = ["training", "train"]
        .into_iter()
        .find(|word| within.contains(word))
    else {
        return Vec::new();
    };
    let sources = Split::Validation
        .words()
        .map(|word| format!("{folder}{}", within.replace(own, word)));
    sources.collect()
}

fn search(folder: &Path, depth: usize) -> Option<PathBuf> {
    let mut all = entries(folder).ok()?;
    all.retain(|path| !is_documentation(path));
    let training = best_split(&all);
    if let Ok(files) = folder::files(folder) {
        let is_other = |file: &SourceFile| matches!(file, SourceFile::Local(path) if !training.contains(&path));
        if training.is_empty() || !files.iter().any(is_other) {
            return Some(folder.to_owned());
        }
    }
    let (folders, files): (Vec<&PathBuf>, Vec<&PathBuf>) =
        training.into_iter().partition(|path| path.is_dir());
    match (&files[..], &folders[..]) {
        ([], [inner]) if depth > 0 => search(inner, depth - 1),
        ([], _) => None,
        _ => among_files(folder, &files),
    }
}

/// Returns the entries of a folder that are most likely its training data.
fn best_split(all: &[PathBuf]) -> Vec<&PathBuf> {
    let names: HashSet<String> = all.iter().map(|path| name(path).to_lowercase()).collect();
    let (mut train, mut validation, mut test, mut unnamed) = (vec![], vec![], vec![], vec![]);
    for path in all {
        match Split::from_file_name(&name(path), &names) {
            Some(Split::Train) => train.push(path),
            Some(Split::Validation) => validation.push(path),
            Some(Split::Test) => test.push(path),
            None => unnamed.push(path),
        }
    }
    if !train.is_empty() {
        return train;
    }
    let size = |path: &&PathBuf| path.metadata().map_or(0, |file| file.len());
    let largest = validation.iter().chain(&test).map(size).max().unwrap_or(0);
    unnamed.retain(|path| path.is_dir() || SIDE_FILE_RATIO * size(path) >= largest);
    match unnamed.len() {
        1 => unnamed,
        // Some datasets publish only a validation set, or only a test set.
        0 if validation.is_empty() => test,
        _ if unnamed.iter().any(|path| is_rows(path)) => Vec::new(),
        _ => validation,
    }
}

/// Returns a pattern for files that belong together, as shards or as line-aligned columns. Of other
/// files, the one with the shortest name is taken to be the plain version of the data.
fn among_files(folder: &Path, files: &[&PathBuf]) -> Option<PathBuf> {
    let names: Vec<String> = files.iter().map(|path| name(path)).collect();
    let shared = names.iter().fold(names[0].as_str(), |shared, name| {
        let mut pairs = shared.char_indices().zip(name.chars());
        let end = pairs.find(|((_, own), other)| own != other);
        &shared[..end.map_or(shared.len().min(name.len()), |((at, _), _)| at)]
    });
    let start = glob::Pattern::escape(&folder.join(shared).to_string_lossy());
    let pattern = PathBuf::from(format!("{start}*"));
    let without_digits = |name: &String| name.replace(|c: char| c.is_ascii_digit(), "");
    let are_shards = names
        .iter()
        .all(|name| without_digits(name) == without_digits(&names[0]));
    let is_whole = |found: Vec<SourceFile>| match &found[..] {
        [SourceFile::Parallel(_)] => true,
        found => are_shards && found.len() == files.len(),
    };
    if files.len() > 1 && folder::files(&pattern).is_ok_and(is_whole) {
        return Some(pattern);
    }
    let best = files
        .iter()
        .min_by_key(|path| (!is_rows(path), name(path).len()));
    best.map(|path| (*path).clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder_of(files: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = folder.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        folder
    }

    #[test]
    fn a_list_of_labels_is_not_taken_for_the_training_data() {
        let rows = "So dull,1\n".repeat(50);
        let folder = folder_of(&[("labels.csv", "1,bad\n"), ("test.csv", &rows)]);
        assert_eq!(
            training_split(folder.path()),
            Some(folder.path().join("test.csv"))
        );
    }

    #[test]
    fn the_training_data_is_found_among_splits_and_notes() {
        for (names, expected) in [
            (
                "train.csv train_small.csv test.csv README.md",
                Some("train.csv"),
            ),
            ("a.train.txt a.dev.txt", Some("a.train.txt")),
            ("train.tsv labels.tsv", Some("train.tsv")),
            ("dev.json test.json", Some("dev.json")),
            ("train.en train.de test.en test.de", Some("train.*")),
            (
                "train_text.txt train_labels.txt val_text.txt val_labels.txt",
                Some("train_*"),
            ),
            (
                "data/train-0.jsonl data/train-1.jsonl data/test-0.jsonl",
                Some("data/train-*"),
            ),
            (
                "train/good/1.txt train/bad/2.txt test/good/3.txt",
                Some("train"),
            ),
            (
                "wholetrain.csv wholedev.csv wholetest.csv",
                Some("wholetrain.csv"),
            ),
            (
                "A-TrainingSet.csv A-TestSet-1.csv",
                Some("A-TrainingSet.csv"),
            ),
            ("devset.csv testset.csv", Some("devset.csv")),
            ("rows.csv holdout.csv", Some("rows.csv")),
            ("earliest.csv latest.csv constraints.csv", None),
            ("corpus.xml LICENSE", Some("corpus.xml")),
            ("a.jsonl b.jsonl", None),
            ("train/1.txt bus/2.txt", None),
        ] {
            let files: Vec<(&str, &str)> = names.split(' ').map(|name| (name, "x\ny\n")).collect();
            let folder = folder_of(&files);
            let expected = expected.map(|name| folder.path().join(name));
            assert_eq!(training_split(folder.path()), expected, "{names}");
        }
    }
}
