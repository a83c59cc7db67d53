//! Finds the columns of a source and their types, for the rewards that get its rows.

use rayon::prelude::*;

use super::stream::BATCH;
use crate::{
    DataError, RowFormat, SourceFile, conversion::column_types::ColumnTypes,
    formats::reading::FileReading, rows::RawRow,
};

/// Reads all rows, because the last one can make a column one of texts.
pub(crate) fn column_types(
    files: &[SourceFile],
    format: &RowFormat,
) -> Result<ColumnTypes, DataError> {
    let mut types = ColumnTypes::default();
    if !format.keep_row || format.is_task || format.is_tokenized || !format.options.column_types {
        return Ok(types);
    }
    // Only a Python function fails if one of its parameters is missing.
    let has_function = format.rewards.iter().any(|reward| reward.is_function);
    let from_row = if files.iter().all(SourceFile::is_table) {
        ColumnTypes::from_cells
    } else if has_function && files.iter().all(SourceFile::is_json) {
        ColumnTypes::from_json
    } else {
        return Ok(types);
    };

    let how = FileReading::new(format.options, format.repairs);
    for file in files {
        let mut rows = file.rows_as(&[], &how)?;
        loop {
            let batch: Vec<RawRow> = rows.by_ref().take(BATCH).collect::<Result<_, _>>()?;
            if batch.is_empty() {
                break;
            }
            let parsed = batch.into_par_iter().filter_map(|row| row.parse().1.ok());
            let of_batch = parsed
                .map(from_row)
                .reduce(ColumnTypes::default, ColumnTypes::merge);
            types = types.merge(of_batch);
        }
    }
    Ok(types)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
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
