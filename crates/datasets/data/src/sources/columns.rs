//! Reads all rows of a source for what its first ones don't show: rare fields, and the types of columns.
//! It keeps one row of each shape, so that every field of a row or a message is either used or named as unused.

use std::{
    collections::HashSet,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    mem::discriminant,
};

use rayon::prelude::*;
use serde_json::Value;

use super::stream::BATCH;
use crate::{
    DataError, Fields, RowFormat, SourceFile,
    conversion::column_types::ColumnTypes,
    formats::{conversation::raw_messages, reading::FileReading},
    rows::{RawRow, Row},
};

/// Adds to `fields` and `format` what only all rows can tell, and removes the padding from `sample`.
pub(crate) fn scan(
    files: &[SourceFile],
    format: &mut RowFormat,
    sample: &mut [Row],
    fields: &mut Fields,
) -> Result<(), DataError> {
    let finds_rare_rows = format.options.whole_rows;
    let types_of = type_reader(files, format);
    if format.is_task || format.is_tokenized || !finds_rare_rows && types_of.is_none() {
        return Ok(());
    }
    format.is_padded = finds_rare_rows && files.iter().any(SourceFile::is_parquet);

    let mut used = Vec::new();
    if format.is_padded {
        used = format.completed(sample, fields).wanted();
    }
    let mut known: HashSet<u64> = sample.iter().flat_map(shapes).collect();
    let mut rare = Vec::new();
    let how = FileReading::new(format.options, format.repairs);
    for file in files {
        let mut rows = file.rows_as(&columns_to_scan(file, &used, sample)?, &how)?;
        loop {
            let batch: Vec<RawRow> = rows.by_ref().take(BATCH).collect::<Result<_, _>>()?;
            if batch.is_empty() {
                break;
            }
            let parsed = batch.into_par_iter().filter_map(|row| row.parse().1.ok());
            let is_rare = |row: &Row| finds_rare_rows && !known.is_superset(&shapes(row));
            let examine = |row: Row| {
                let candidate = is_rare(&row).then(|| row.clone());
                (candidate, types_of.map(|of| of(row)).unwrap_or_default())
            };
            let (candidates, types): (Vec<_>, Vec<_>) = parsed.map(examine).unzip();
            let types = types
                .into_par_iter()
                .reduce(ColumnTypes::default, ColumnTypes::merge);
            format.column_types = std::mem::take(&mut format.column_types).merge(types);
            for row in candidates.into_iter().flatten() {
                let count = known.len();
                known.extend(shapes(&row));
                rare.extend((known.len() > count).then_some(row));
            }
        }
    }

    for row in sample.iter_mut().chain(&mut rare) {
        *row = format.content(row).into_owned();
    }
    fields.add_rare_rows(rare, sample, format);
    Ok(())
}

/// Returns the columns of a Parquet file to decode, or an empty list for all. Those that are left out have
/// already shown their text, and nothing uses it.
fn columns_to_scan(
    file: &SourceFile,
    used: &[String],
    sample: &[Row],
) -> Result<Vec<String>, DataError> {
    if used.is_empty() || !file.is_parquet() {
        return Ok(Vec::new());
    }
    let first = file.rows(&[])?.next().transpose()?;
    let first = first.and_then(|row| row.parse().1.ok()).unwrap_or_default();
    let has_text = |name: &String| sample.iter().any(|row| row.get(name).map(words) == Some(2));
    let names = first.keys().filter(|name| !has_text(name));
    Ok(names.chain(used).cloned().collect())
}

/// Returns the function that tells the types of a row, if the rewards need them.
fn type_reader(files: &[SourceFile], format: &RowFormat) -> Option<fn(Row) -> ColumnTypes> {
    if !format.keep_row || !format.options.column_types {
        return None;
    }
    if files.iter().all(SourceFile::is_table) {
        return Some(ColumnTypes::from_cells);
    }
    // Only a Python function fails if one of its parameters is missing.
    let has_function = format.rewards.iter().any(|reward| reward.is_function);
    (has_function && files.iter().all(SourceFile::is_json)).then_some(ColumnTypes::from_json)
}

/// Hashes all that decides whether a row's fields are used: their names and kinds, whether they have text,
/// and the keys and kinds of messages and of their parts.
fn shapes(row: &Row) -> HashSet<u64> {
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let mut shapes = HashSet::new();
    for (name, value) in row {
        shapes.insert(hasher.hash_one((name, discriminant(value), words(value))));
        for message in raw_messages(value).unwrap_or_default().iter() {
            let speaker = [&message["role"], &message["from"]];
            for (key, inner) in message.as_object().into_iter().flatten() {
                shapes.insert(hasher.hash_one((name, speaker, key, inner.is_null())));
                for part in inner.as_array().into_iter().flatten() {
                    let keys = Vec::from_iter(part.as_object().into_iter().flat_map(Row::keys));
                    shapes.insert(hasher.hash_one((name, key, keys, &part["type"])));
                }
            }
        }
    }
    shapes
}

/// Counts the words of a value up to two, from which on it is a text.
fn words(value: &Value) -> usize {
    match value {
        Value::Null => 0,
        Value::String(text) => text.split_whitespace().take(2).count(),
        Value::Array(items) => items.iter().take(2).map(words).sum::<usize>().min(2),
        Value::Object(members) => members.values().map(words).sum::<usize>().min(2),
        Value::Bool(_) | Value::Number(_) => 1,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tina_config::BadRows;

    use super::*;
    use crate::{Example, RowReward, TypedRow, object, options::without, read_examples};

    fn for_rewards() -> RowFormat {
        RowFormat {
            keep_row: true,
            ..RowFormat::default()
        }
    }

    fn read(name: &str, text: &str, format: &RowFormat) -> Vec<Example> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        let source = path.to_string_lossy().parse().unwrap();
        read_examples(&source, format, BadRows::Fail)
            .unwrap()
            .examples
    }

    fn typed(example: &Example) -> TypedRow {
        TypedRow::from_kept(example.row.as_ref().unwrap()).unwrap()
    }

    /// Returns what a reward gets of a column with these cells.
    fn column(cells: &[&str], format: &RowFormat) -> Value {
        let mut text = "question,answer,x\n".to_owned();
        for (number, cell) in cells.iter().enumerate() {
            text += &format!("Why {number}?,so,{cell}\n");
        }
        let examples = read("a.csv", &text, format).into_iter();
        let rows = examples.map(|example| typed(&example).fields);
        rows.map(|row| row["x"].clone()).collect()
    }

    #[test]
    fn a_column_has_the_type_that_all_its_cells_have() {
        let large = "123456789012345678901234567890";
        for (cells, values) in [
            (["12", "-3", "007"], json!([12, -3, 7])),
            (["3.50", "2", "1e3"], json!([3.5, 2.0, 1000.0])),
            (["True", "FALSE", ""], json!([true, false, null])),
            (["12", "", "NaN"], json!([12, null, null])),
            (["12", "13", "1/2"], json!(["12", "13", "1/2"])),
            (["1", "True", "0"], json!(["1", "True", "0"])),
            (["None", "mild", ""], json!(["None", "mild", null])),
            (["1", "inf", "2"], json!(["1", "inf", "2"])),
            (["1", large, "2"], json!(["1", large, "2"])),
        ] {
            assert_eq!(column(&cells, &for_rewards()), values);
        }

        let mut late = vec!["1"; 10_000];
        late.push("one");
        assert_eq!(column(&late, &for_rewards())[0], "1");
    }

    #[test]
    fn a_reference_answer_a_kept_row_and_a_string_in_json_keep_their_spelling() {
        let example = &read("a.csv", "question,answer\nHow much?,3.50\n", &for_rewards())[0];
        assert_eq!(example.answer.text(), "3.50");
        assert_eq!(
            object(example.row.as_ref().unwrap()).unwrap()["answer"],
            "3.50"
        );
        let expected = json!({"question": "How much?", "answer": 3.5});
        assert_eq!(Value::Object(typed(example).fields), expected);

        let line = r#"{"question":"How much?","answer":"3.50"}"#;
        assert_eq!(
            read("a.jsonl", line, &for_rewards())[0].row.as_deref(),
            Some(line)
        );
    }

    #[test]
    fn a_function_is_told_of_a_field_that_only_other_rows_have() {
        let function = RowReward {
            filter: Vec::new(),
            needs_answer: false,
            verifies: false,
            is_function: true,
        };
        let format = RowFormat {
            rewards: vec![function],
            ..for_rewards()
        };
        let lines = "{\"question\":\"a\",\"answer\":\"1\"}\n{\"question\":\"b\",\"answer\":\"2\",\"tests\":[]}\n";
        let rows = Vec::from_iter(read("a.jsonl", lines, &format).iter().map(typed));
        assert_eq!(rows[0].absent, Some(json!(["tests"])));
        assert_eq!((rows[0].fields.len(), &rows[1].absent), (2, &None));
    }

    #[test]
    fn a_stored_run_keeps_its_texts() {
        let format = RowFormat {
            options: without!(column_types),
            ..for_rewards()
        };
        assert_eq!(column(&["12", ""], &format), json!(["12", ""]));
    }
}
