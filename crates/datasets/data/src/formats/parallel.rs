//! Reads line-aligned text files, such as `train.en` and `train.de`, as one table. Each file is a
//! column that is named after its extension, or after the word that sets its name apart, as in
//! `train_text.txt` and `train_labels.txt`.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufRead as _, BufReader, Read as _},
    path::{Path, PathBuf},
};

use serde_json::Value;
use tina_config::Repair;

use super::{
    cell_repairs::check_spaces,
    error::FolderError,
    file_names::{extension, is_test, is_training, name},
    label_folders::is_documentation,
    reading::FileReading,
};
use crate::{
    DataError,
    rows::{Row, Rows, numbered},
};

/// Extensions of the input side. Among languages, English is taken to be the input.
const INPUTS: [&str; 9] = [
    "informal", "inf", "src", "source", "input", "in", "orig", "complex", "en",
];
/// Extensions of the target side. They may be numbered, if there are several references.
const TARGETS: [&str; 9] = [
    "simp", "tgt", "trg", "target", "output", "out", "ref", "cor", "simple",
];
/// The name of a file with one label for each line of the other files in its folder.
const LABELS: &str = "label";
/// Extensions of two letters that aren't language codes.
const NO_LANGUAGES: [&str; 9] = ["md", "py", "sh", "js", "ts", "rs", "gz", "xz", "db"];

/// Removes an extension that all sides share, as in `train.en.txt` and `train.de.txt`.
fn without_shared_extension(path: &Path) -> PathBuf {
    let inner = path.with_extension("");
    if !is_side(&extension(path)) && inner.extension().is_some() {
        return inner;
    }
    path.to_owned()
}

/// Returns the extension that tells a file's side from the others.
fn side(path: &Path) -> String {
    if name(path) == LABELS {
        return LABELS.to_owned();
    }
    let side = extension(&without_shared_extension(path));
    // References may be numbered by an extension of their own, as in `dev.ref.0`.
    let last = extension(path);
    if side != last && without_number(&last).is_empty() {
        return side + &last;
    }
    side
}

fn without_number(side: &str) -> &str {
    side.trim_end_matches(|c: char| c.is_ascii_digit())
}

fn is_side(side: &str) -> bool {
    let word = without_number(side);
    let is_language = side.len() == 2 && word == side && !NO_LANGUAGES.contains(&word);
    is_language || INPUTS.contains(&word) || TARGETS.contains(&word)
}

/// Returns the name that the aligned files share, or `None` if the file isn't one of such a group.
fn stem(path: &Path) -> Option<PathBuf> {
    let (side, stem) = (
        side(path),
        without_shared_extension(path).with_extension(""),
    );
    // A file that is named after the training split is data, whatever its side is called.
    let is_training_data = name(&stem) == "train" && !without_number(&side).is_empty();
    let is_no_data = NO_LANGUAGES.contains(&&*extension(path));
    ((is_side(&side) || is_training_data) && !is_no_data && path.is_file()).then_some(stem)
}

/// Groups the files that differ only in their extension. The list is empty if there are none.
pub(crate) fn files(paths: &[PathBuf]) -> Result<Vec<Vec<PathBuf>>, FolderError> {
    let mut groups = BTreeMap::<PathBuf, Vec<PathBuf>>::new();
    for path in paths {
        if let Some(stem) = stem(path) {
            groups.entry(stem).or_default().push(path.clone());
        }
    }
    groups.retain(|_, files| files.len() > 1);
    if groups.is_empty() {
        return Ok(Vec::from_iter(differing_in_a_word(paths)));
    }
    // A file of labels may have no extension, as in `seq.in`, `seq.out` and `label`.
    for (stem, files) in &mut groups {
        let labels = stem.with_file_name(LABELS);
        if paths.contains(&labels) && labels.is_file() {
            files.push(labels);
        }
    }
    if groups.len() > 1 && groups.keys().any(|stem| is_test(stem)) {
        let mut stems = groups.keys();
        let likely = groups
            .keys()
            .find(|stem| is_training(stem))
            .or(stems.next());
        return Err(FolderError::LineAlignedSplits {
            splits: groups.keys().map(|stem| name(stem)).collect(),
            training: likely.cloned().unwrap_or_default(),
        });
    }
    let ordered = groups.into_values().map(|mut files| {
        files.sort_by_key(|path| (!INPUTS.contains(&&*side(path)), side(path)));
        files
    });
    Ok(ordered.collect())
}

fn words(path: &Path) -> Vec<String> {
    name(path)
        .split(['.', '_', '-'])
        .map(str::to_owned)
        .collect()
}

/// Returns the word in each file's name that sets it apart, if the names differ in just one word.
fn differing_words(paths: &[PathBuf]) -> Option<Vec<String>> {
    let names: Vec<Vec<String>> = paths.iter().map(|path| words(path)).collect();
    let first = names.first()?;
    let differs = |at: &usize| names.iter().any(|name| name.get(*at) != first.get(*at));
    let places: Vec<usize> = (0..first.len()).filter(differs).collect();
    let [at] = places[..] else { return None };
    let word = |name: &Vec<String>| (name.len() == first.len()).then(|| name[at].clone());
    names.iter().map(word).collect()
}

/// Groups all data files, if their names differ in one word and they have equally many lines.
fn differing_in_a_word(paths: &[PathBuf]) -> Option<Vec<PathBuf>> {
    let is_data =
        |path: &&PathBuf| path.is_file() && !is_documentation(path) && !name(path).starts_with('.');
    let mut files: Vec<PathBuf> = paths.iter().filter(is_data).cloned().collect();
    files.sort();
    // Numbered files and splits have the same kind of lines, and so are no columns.
    let is_column = |word: &String| {
        let path = Path::new(word);
        !word.contains(|c: char| c.is_ascii_digit()) && !is_test(path) && !is_training(path)
    };
    if !differing_words(&files)?.iter().all(is_column) {
        return None;
    }
    let count = |path: &PathBuf| {
        Some(
            BufReader::new(File::open(path).ok()?)
                .split(b'\n')
                .map_while(Result::ok)
                .count(),
        )
    };
    let lines = count(&files[0]).filter(|lines| *lines > 1)?;
    let are_aligned = files[1..].iter().all(|path| count(path) == Some(lines));
    are_aligned.then_some(files)
}

/// Returns the name of each file's column.
fn sides(paths: &[PathBuf]) -> Vec<String> {
    let by_extension: Vec<String> = paths.iter().map(|path| side(path)).collect();
    if by_extension.iter().any(|side| *side != by_extension[0]) {
        return by_extension;
    }
    differing_words(paths).unwrap_or(by_extension)
}

/// Reads one row for each line. Numbered files, such as `ref0` and `ref1`, become one list.
pub(crate) fn rows(paths: &[PathBuf], how: &FileReading) -> Result<Rows, DataError> {
    let mut rows: Vec<Row> = Vec::new();
    for (index, (path, side)) in paths.iter().zip(sides(paths)).enumerate() {
        let text = read(path, how)
            .map_err(|error| DataError::unreadable(&path.to_string_lossy(), error))?;
        let lines: Vec<&str> = text.trim_end_matches(['\r', '\n']).lines().collect();
        if index == 0 {
            rows.resize(lines.len(), Row::new());
        } else if lines.len() != rows.len() {
            let message = format!(
                "it has {} lines, but {} has {}; line-aligned files need the same number",
                lines.len(),
                name(&paths[0]),
                rows.len()
            );
            return Err(DataError::source(path.to_string_lossy(), message));
        }
        let column = without_number(&side).to_owned();
        let is_list = column != side;
        for ((row, mut line), number) in rows.iter_mut().zip(lines).zip(1..) {
            if how.repairs.has(Repair::Spaces) {
                line = line.trim();
            }
            check_spaces([line].into_iter(), number, how);
            let line = Value::from(line);
            match row.get_mut(&column) {
                Some(Value::Array(items)) => items.push(line),
                Some(first) => *first = vec![first.take(), line].into(),
                None => drop(row.insert(
                    column.clone(),
                    if is_list { vec![line].into() } else { line },
                )),
            }
        }
    }
    Ok(Box::new(numbered(rows).map(Ok)))
}

fn read(path: &Path, how: &FileReading) -> std::io::Result<String> {
    let mut text = String::new();
    how.decode(File::open(path)?)?.read_to_string(&mut text)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use crate::formats::testing::first_rows_of as read;

    #[test]
    fn each_file_is_a_column_and_numbered_files_are_a_list() {
        let files = [
            ("a.de", "Ja\r\nNein\r\n"),
            ("a.en", "Yes\nNo"),
            ("a.md", "Notes"),
        ];
        assert_eq!(
            read(&files, "").unwrap(),
            r#"[{"en":"Yes","de":"Ja"},{"en":"No","de":"Nein"}]"#
        );
        let files = [
            ("train.slang.txt", "gonna\n"),
            ("train.standard.txt", "going to\n"),
        ];
        assert_eq!(
            read(&files, "").unwrap(),
            r#"[{"slang":"gonna","standard":"going to"}]"#
        );
        let files = [
            ("a.src", "i is\n"),
            ("a.ref0", "I am\n"),
            ("a.ref.1", "I'm\n"),
        ];
        assert_eq!(
            read(&files, "a.*").unwrap(),
            r#"[{"src":"i is","ref":["I am","I'm"]}]"#
        );
    }

    #[test]
    fn a_file_of_labels_is_a_column_too() {
        let files = [
            ("seq.in", "to Bern\n"),
            ("seq.out", "O B-to\n"),
            ("label", "flight\n"),
        ];
        assert_eq!(
            read(&files, "").unwrap(),
            r#"[{"in":"to Bern","label":"flight","out":"O B-to"}]"#
        );
    }

    #[test]
    fn names_may_differ_in_any_one_word_unless_it_is_a_split() {
        let files = [("a_text.txt", "Yes\nNo\n"), ("a_labels.txt", "1\n0\n")];
        assert_eq!(
            read(&files, "").unwrap(),
            r#"[{"labels":"1","text":"Yes"},{"labels":"0","text":"No"}]"#
        );
        let files = [("a_train.txt", "Yes\nNo\n"), ("a_test.txt", "1\n0\n")];
        assert!(read(&files, "").unwrap_err().contains("no dataset files"));
    }

    #[test]
    fn unequal_lengths_and_mixed_splits_are_refused() {
        let error = read(&[("a.de", "Ja\n"), ("a.en", "Yes\nNo\n")], "").unwrap_err();
        assert!(error.contains("it has 1 lines, but a.en has 2"), "{error}");
        let files = ["dev.de", "dev.en", "train.de", "train.en"].map(|name| (name, "x\n"));
        assert!(read(&files, "").unwrap_err().ends_with("train.*'"));
    }
}
