//! Makes a row of each item of a list, as pandas' `explode` does. A source selects the list by its
//! field: `dialogues.json#sentences`.

use std::path::Path;

use serde_json::Value;

use super::{error::MalformedRow, field_names::IDS, file_names::extension};
use crate::rows::{RawRow, Row, Rows};

/// Extensions of the files whose rows can hold lists.
const EXTENSIONS: [&str; 4] = ["json", "jsonl", "ndjson", "xml"];

/// Splits `dialogues.json#sentences` into the file and the path of the list. A file that has the
/// whole name takes precedence.
pub(crate) fn split_name(name: &str) -> Option<(&str, &str)> {
    let mut marks = name.match_indices('#');
    let (at, _) = marks.find(|(at, _)| can_explode(&name[..*at]))?;
    (!Path::new(name).exists()).then(|| (&name[..at], &name[at + 1..]))
}

/// Whether `#FIELD` can follow this file name.
pub fn can_explode(file: &str) -> bool {
    let file = file.strip_suffix(".gz").unwrap_or(file);
    EXTENSIONS.contains(&&*extension(Path::new(file)))
}

/// Replaces each row by one row for each item of its list. In a path such as `turns.sentences`,
/// each name is a list in the items of the previous one. The new rows are numbered from 1.
pub(crate) fn rows(rows: Rows, path: &str) -> Rows {
    let mut rows = rows;
    for name in path.split('.').map(str::to_owned) {
        let items = rows.flat_map(move |row| match row {
            Ok(row) => match row.parse().1.and_then(|row| explode(row, &name)) {
                Ok(items) => items.into_iter().map(|item| Ok(Ok(item))).collect(),
                Err(malformed) => vec![Ok(Err(malformed))],
            },
            Err(error) => vec![Err(error)],
        });
        let numbered = (1..).zip(items);
        rows = Box::new(numbered.map(|(number, row)| Ok(RawRow::ready(number, row?))));
    }
    rows
}

/// Returns a copy of the row for each item. An object adds its fields to the copy, and any other
/// item takes the place of the list.
fn explode(mut row: Row, name: &str) -> Result<Vec<Row>, MalformedRow> {
    let items = match row.get_mut(name).map(Value::take) {
        Some(Value::Array(items)) => items,
        Some(Value::Object(item)) => vec![item.into()],
        _ => {
            return Err(MalformedRow::NoList {
                name: name.to_owned(),
                present: row.keys().cloned().collect(),
            });
        }
    };
    // The items would otherwise all have the id of their parent.
    for id in IDS {
        row.shift_remove(id);
    }
    let with_item = |item: Value| {
        let mut copy = row.clone();
        if let Value::Object(fields) = item {
            copy.shift_remove(name);
            copy.extend(fields);
        } else {
            copy.insert(name.to_owned(), item);
        }
        copy
    };
    Ok(items.into_iter().map(with_item).collect())
}

#[cfg(test)]
mod tests {
    use crate::formats::testing::first_rows_of;

    #[test]
    fn each_item_is_a_row_with_the_fields_of_its_parent() {
        let text = r#"{"id": 7, "tag": "a", "turns": [{"words": ["x", "y"]}, {"words": ["z"], "tag": "b"}]}
{"id": 8, "tag": "c", "turns": []}"#;
        let read = |source| first_rows_of(&[("d.jsonl", text)], source).unwrap();
        assert_eq!(
            read("d.jsonl#turns"),
            r#"[{"tag":"a","words":["x","y"]},{"tag":"b","words":["z"]}]"#
        );
        assert_eq!(
            read("d.jsonl#turns.words"),
            r#"[{"tag":"a","words":"x"},{"tag":"a","words":"y"},{"tag":"b","words":"z"}]"#
        );
    }

    #[test]
    fn a_row_without_the_list_is_a_bad_row() {
        let row = crate::object(r#"{"tag": "a"}"#).unwrap();
        let error = super::explode(row, "turns").unwrap_err().to_string();
        assert!(error.contains("no list \"turns\"") && error.ends_with("it has tag"));
    }
}
