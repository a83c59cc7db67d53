//! Reads a folder in which several files of the same name make one example. They differ in their
//! extension (`1.txt`, `1.ann`) or in their subfolder (`articles/1.txt`, `summaries/1.txt`).

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use super::{
    error::{FolderError, MalformedRow},
    file_names::{extension, is_test, is_training, name},
    label_folders::{entries, read_text},
    reading::FileReading,
};
use crate::{
    DataError,
    rows::{RawRow, Row, Rows},
};

/// Words in the name of a folder that say what its files are for, instead of naming their class.
const COLUMN_WORDS: &str = "\
    text txt label input output source target src tgt article document doc docsutf summary summarie abstract \
    annotation question answer reference key keyword keyphrase entitie";
/// Extensions of files that aren't text.
const MEDIA: [&str; 8] = ["jpg", "jpeg", "png", "gif", "pdf", "wav", "mp3", "mp4"];
/// The fewest examples from which files with the same name are no coincidence.
const MIN_EXAMPLES: usize = 2;
/// How many levels of subfolders a column's folder may have.
const MAX_DEPTH: usize = 2;

/// The files of each column, by the name of their example.
type Columns = BTreeMap<String, BTreeMap<String, PathBuf>>;

/// The files of one example.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PairedFiles {
    id: String,
    /// Each file with the name of its column.
    pub(crate) files: Vec<(String, PathBuf)>,
}

/// Lists the examples of a folder. The list is empty if the folder doesn't have this layout. An
/// example may lack some of its files, which makes it a bad row if they are needed.
pub(crate) fn files(root: &Path) -> Result<Vec<PairedFiles>, FolderError> {
    let (folders, files): (Vec<PathBuf>, Vec<PathBuf>) =
        entries(root)?.into_iter().partition(|path| path.is_dir());
    let mut columns = sharing_names(by_extension(files));
    if columns.is_empty()
        && !folders
            .iter()
            .any(|folder| is_training(folder) || is_test(folder))
    {
        columns = sharing_names(by_folder(&folders)?);
        // Classes may number their files alike, so equal names alone don't tell.
        if !columns.keys().any(|folder| is_column(folder)) {
            return Ok(Vec::new());
        }
    }
    let mut examples = BTreeMap::<String, Vec<(String, PathBuf)>>::new();
    for (column, files) in columns {
        for (id, path) in files {
            examples.entry(id).or_default().push((column.clone(), path));
        }
    }
    let example = |(id, files)| PairedFiles { id, files };
    Ok(examples.into_iter().map(example).collect())
}

fn is_column(folder: &str) -> bool {
    let folder = folder.to_lowercase();
    let mut words = folder.split(|c: char| !c.is_alphabetic());
    words.any(|word| {
        COLUMN_WORDS
            .split(' ')
            .any(|known| known == word.trim_end_matches('s'))
    })
}

fn is_media(path: &Path) -> bool {
    MEDIA.contains(&&*extension(path))
}

fn by_extension(files: Vec<PathBuf>) -> Columns {
    let mut columns = Columns::new();
    for path in files.into_iter().filter(|path| !is_media(path)) {
        let id = name(&path.with_extension(""));
        columns
            .entry(extension(&path))
            .or_default()
            .insert(id, path);
    }
    columns
}

fn by_folder(folders: &[PathBuf]) -> Result<Columns, FolderError> {
    let mut columns = Columns::new();
    for folder in folders {
        let mut level = entries(folder)?;
        for _ in 0..=MAX_DEPTH {
            let mut next = Vec::new();
            for path in level.into_iter().filter(|path| !is_media(path)) {
                if path.is_dir() {
                    next.extend(entries(&path)?);
                    continue;
                }
                let inner = path
                    .strip_prefix(folder)
                    .unwrap_or(&path)
                    .with_extension("");
                let files = columns.entry(name(folder)).or_default();
                files.insert(inner.display().to_string(), path);
            }
            level = next;
        }
    }
    Ok(columns)
}

/// Keeps the columns that have a file for most examples of the largest one, if there are several.
fn sharing_names(mut columns: Columns) -> Columns {
    let largest = columns.values().max_by_key(|files| files.len());
    let ids: Vec<String> = largest
        .into_iter()
        .flat_map(BTreeMap::keys)
        .cloned()
        .collect();
    columns.retain(|_, files| {
        let shared = ids.iter().filter(|id| files.contains_key(*id)).count();
        shared >= MIN_EXAMPLES && 2 * shared > ids.len()
    });
    if columns.len() < 2 {
        columns.clear();
    }
    columns
}

impl PairedFiles {
    /// Reads the files as one row.
    pub(crate) fn rows(&self, how: &FileReading) -> Result<Rows, DataError> {
        let mut row = Row::from_iter([("id".to_owned(), self.id.clone().into())]);
        for (column, path) in &self.files {
            let text = match read_text(path, how)? {
                Ok(text) => text,
                Err(error) => {
                    let error = MalformedRow::InFile {
                        name: name(path),
                        source: Box::new(error),
                    };
                    let bad = RawRow::ready(1, Err(error));
                    return Ok(Box::new(std::iter::once(Ok(bad))));
                }
            };
            if extension(path) == "ann" {
                row.extend(brat_annotations(&text));
            } else {
                row.insert(column.clone(), text.into());
            }
        }
        Ok(Box::new(std::iter::once(Ok(RawRow::ready(1, Ok(row))))))
    }
}

/// Converts brat's standoff format to the field `entities`, and to `relations` between their texts.
fn brat_annotations(text: &str) -> Row {
    let lines: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split('\t').collect())
        .collect();
    let (mut entities, mut texts) = (Vec::new(), BTreeMap::new());
    for line in &lines {
        if let [id, span, text] = line[..]
            && id.starts_with('T')
        {
            texts.insert(id, text);
            entities.push(json!({"text": text, "type": span.split(' ').next()}));
        }
    }
    let relation = |line: &Vec<&str>| {
        let words: Vec<&str> = line.get(1)?.split(' ').collect();
        let text = |at: usize| texts.get(words.get(at)?.split_once(':')?.1);
        let relation = json!({"head": text(1)?, "type": words[0], "tail": text(2)?});
        line[0].starts_with('R').then_some(relation)
    };
    let relations: Vec<Value> = lines.iter().filter_map(relation).collect();
    Row::from_iter([
        ("entities".to_owned(), entities.into()),
        ("relations".to_owned(), relations.into()),
    ])
}

#[cfg(test)]
mod tests {
    use crate::formats::testing::first_rows_of;

    #[test]
    fn subfolders_with_the_same_names_are_columns_unless_they_are_classes() {
        let read = |[one, other]: [&str; 2]| {
            let names = [0, 1].map(|n| [format!("{one}/{n}.txt"), format!("{other}/{n}.txt")]);
            let files: Vec<(&str, &str)> =
                names.iter().flatten().map(|name| (&**name, "x")).collect();
            first_rows_of(&files, "").unwrap()
        };
        let rows = read(["articles/sport", "summaries/sport"]);
        assert!(
            rows.starts_with(r#"[{"id":"sport/0","articles":"x","summaries":"x"},"#),
            "{rows}"
        );
        assert!(read(["good", "bad"]).contains(r#""label":"bad""#));
    }

    #[test]
    fn brat_annotations_are_entities_and_relations() {
        let annotations = "T1\tPER 0 4\tOrla\nT2\tLOC 8 12\tBern\nR1\tIn Arg1:T1 Arg2:T2\t\n";
        let files = [
            ("a.txt", "Orla in Bern"),
            ("a.ann", annotations),
            ("b.txt", "No"),
            ("b.ann", ""),
        ];
        let expected = concat!(
            r#"[{"id":"a","entities":[{"text":"Orla","type":"PER"},{"text":"Bern","type":"LOC"}],"#,
            r#""relations":[{"head":"Orla","type":"In","tail":"Bern"}],"txt":"Orla in Bern"},"#,
            r#"{"id":"b","entities":[],"relations":[],"txt":"No"}]"#
        );
        assert_eq!(first_rows_of(&files, "").unwrap(), expected);
    }
}
