//! Reads JSON documents that are organized by column, as pandas and `datasets` write them, or that
//! map ids to rows.

use serde_json::Value;

use super::{conversation::is_turn, field_names::is_question};
use crate::{
    ReaderOptions,
    rows::{Row, Rows, numbered},
};

/// Converts a JSON object to rows, if the object maps column names to columns or ids to rows.
/// Returns `None` if the object is itself a single row.
pub(crate) fn rows(object: &Row, options: &ReaderOptions) -> Option<Rows> {
    let rows = split(object)
        .or_else(|| columns(object, options))
        .or_else(|| by_name(object))?;
    Some(Box::new(numbered(rows).map(Ok)))
}

/// Reads pandas' `orient="split"`, which stores the column names and the rows separately.
fn split(object: &Row) -> Option<Vec<Row>> {
    let names = object.get("columns")?.as_array()?;
    let row = |values: &Value| {
        let pairs = names.iter().zip(values.as_array()?);
        pairs
            .map(|(name, value)| Some((name.as_str()?.to_owned(), value.clone())))
            .collect()
    };
    object.get("data")?.as_array()?.iter().map(row).collect()
}

/// Reads columns that are lists, or objects keyed by row number.
fn columns(object: &Row, options: &ReaderOptions) -> Option<Vec<Row>> {
    let mut columns = Vec::new();
    for value in object.values() {
        columns.push(column_cells(value, options)?);
    }
    let count = columns.first()?.len();
    if columns.iter().any(|cells| cells.len() != count) {
        return None;
    }

    let mut rows = vec![Row::new(); count];
    for (name, cells) in object.keys().zip(columns) {
        for (row, cell) in rows.iter_mut().zip(cells) {
            row.insert(name.clone(), cell);
        }
    }
    Some(rows)
}

fn column_cells(value: &Value, options: &ReaderOptions) -> Option<Vec<Value>> {
    match value {
        Value::Array(items) => {
            if let Value::Object(first) = items.first()?
                && is_turn(first, options)
            {
                return None;
            }
            Some(items.clone())
        }
        Value::Object(items) if items.keys().all(|key| key.parse::<usize>().is_ok()) => {
            Some(items.values().cloned().collect())
        }
        _ => None,
    }
}

/// Reads an object that maps names to rows. Each name becomes the row's default id.
fn by_name(object: &Row) -> Option<Vec<Row>> {
    let rows = object.iter().map(|(name, value)| {
        let mut row = value.as_object().filter(|row| row.len() > 1)?.clone();
        row.entry("id").or_insert_with(|| name.as_str().into());
        Some(row)
    });
    let rows: Vec<Row> = rows.collect::<Option<_>>()?;
    // Rows may have optional fields, but they share at least an input and a target.
    let is_shared =
        |name: &&String| *name != "id" && rows.iter().all(|row| row.contains_key(*name));
    let first = rows.first()?;
    let are_alike = rows.iter().all(|row| row.keys().eq(first.keys()));
    let are_rows = rows.len() > 1 && (are_alike || first.keys().filter(is_shared).count() > 1);
    (are_rows && !object.keys().any(|name| is_question(name))).then_some(rows)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(value: &Value) -> Option<Vec<Value>> {
        let rows = rows(value.as_object().unwrap(), &ReaderOptions::DEFAULT)?;
        Some(
            rows.map(|row| Value::Object(row.unwrap().parse().1.unwrap()))
                .collect(),
        )
    }

    #[test]
    fn rows_are_found_in_columns_and_under_names() {
        let expected = vec![
            json!({"question": "1 + 1?", "answer": 2}),
            json!({"question": "1 + 2?", "answer": 3}),
        ];
        for table in [
            json!({"question": {"0": "1 + 1?", "1": "1 + 2?"}, "answer": {"0": 2, "1": 3}}),
            json!({"question": ["1 + 1?", "1 + 2?"], "answer": [2, 3]}),
            json!({"columns": ["question", "answer"], "index": [0, 1], "data": [["1 + 1?", 2], ["1 + 2?", 3]]}),
        ] {
            assert_eq!(read(&table), Some(expected.clone()), "{table}");
        }
        let named = json!({"q7": {"frage": "1 + 1?", "antwort": 2}, "q8": {"frage": "1 + 2?", "antwort": 3}, "q9": {"frage": "?", "antwort": 4, "notiz": "neu"}});
        let rows = read(&named).unwrap();
        assert_eq!(
            rows[1],
            json!({"frage": "1 + 2?", "antwort": 3, "id": "q8"})
        );
    }

    #[test]
    fn a_row_stays_a_row() {
        let turn = json!({"role": "user", "content": "?"});
        for row in [
            json!({"question": "?", "choices": ["a", "b"]}),
            json!({"question": ["salt", "eggs"], "answer": ["cake"]}),
            json!({"prompt": [turn], "completion": [turn]}),
            json!({"question": {"text": "?", "no": 1}, "answer": {"text": "!", "no": 1}}),
            json!({}),
        ] {
            assert_eq!(read(&row), None, "{row}");
        }
    }
}
