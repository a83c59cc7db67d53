//! Flattens rows that contain several questions, either nested under a passage (SQuAD, DROP) or in
//! parallel lists (RACE).

use serde_json::Value;

use crate::{
    Fields, ReaderOptions,
    formats::{conversation::is_turn, field_names::normalize_name},
    rows::{RawRow, Row, Rows},
};

/// Maximum nesting depth at which questions are found.
const DEPTH: usize = 3;
/// Field names that identify a nested question. Other common names are too ambiguous here.
const NAMES: [&str; 3] = ["question", "problem", "query"];
/// The name of the field with a row's list of questions, in datasets such as RACE that store the
/// answers or choices in parallel lists.
const QUESTIONS: &str = "questions";

const INSTANCES: &str = "instances";

/// Gives each question its own row, if the first row has several. The rows are then numbered anew.
pub(crate) fn flatten(whole_rows: Rows, options: &ReaderOptions) -> Rows {
    let mut whole_rows = whole_rows.peekable();
    let first = whole_rows.peek().and_then(|first| first.as_ref().ok());
    if !options.lenient_json || !first.is_some_and(is_nested) {
        return Box::new(whole_rows);
    }

    let flat = whole_rows.flat_map(|row| match row.map(|row| row.parse().1) {
        Ok(Ok(row)) => {
            let questions = rows(&row).unwrap_or_else(|| vec![row]);
            questions.into_iter().map(|row| Ok(Ok(row))).collect()
        }
        other => vec![other],
    });
    Box::new(
        flat.enumerate()
            .map(|(index, row)| Ok(RawRow::ready(index + 1, row?))),
    )
}

fn is_nested(row: &RawRow) -> bool {
    let (_, row) = row.clone().parse();
    row.is_ok_and(|row| rows(&row).is_some())
}

/// Splits a row into one row per question, each with a copy of the shared fields. Returns `None` if
/// the row has only one question.
fn rows(row: &Row) -> Option<Vec<Row>> {
    if Fields::from_rows(std::slice::from_ref(row))
        .question
        .is_some()
    {
        return instances(row);
    }
    if let Some(rows) = side_by_side(row) {
        return Some(rows);
    }
    if has_question(row) {
        return None;
    }
    below(row, DEPTH)
}

/// Splits a Self-Instruct row, which has a list of input and output pairs for one instruction.
fn instances(row: &Row) -> Option<Vec<Row>> {
    let items = row.get(INSTANCES)?.as_array()?;
    let have_outputs = !items.is_empty() && items.iter().all(|item| item.get("output").is_some());
    have_outputs.then(|| each(row, INSTANCES, items).collect())
}

/// Returns the questions from the first list of objects that contains any, searching at most
/// `depth` levels.
fn below(row: &Row, depth: usize) -> Option<Vec<Row>> {
    if depth == 0 {
        return None;
    }
    let is_turn = |item: &Value| {
        item.as_object()
            .is_none_or(|item| is_turn(item, &ReaderOptions::DEFAULT))
    };
    row.iter().find_map(|(name, value)| {
        let items = value
            .as_array()
            .filter(|items| !items.iter().any(is_turn))?;
        let rows = each(row, name, items).flat_map(|whole| {
            if has_question(&whole) {
                vec![whole]
            } else {
                below(&whole, depth - 1).unwrap_or_default()
            }
        });
        Some(rows.collect()).filter(|rows: &Vec<Row>| !rows.is_empty())
    })
}

fn has_question(row: &Row) -> bool {
    row.keys()
        .any(|name| NAMES.contains(&normalize_name(name).as_str()))
}

/// Merges each object in a list with the other fields of the parent row.
fn each<'a>(row: &'a Row, name: &'a str, items: &'a [Value]) -> impl Iterator<Item = Row> + 'a {
    let items = items.iter().filter_map(Value::as_object);
    items.map(move |item| {
        let mut whole = row.clone();
        whole.remove(name);
        whole.extend(item.clone());
        whole
    })
}

fn side_by_side(row: &Row) -> Option<Vec<Row>> {
    let count = row
        .get(QUESTIONS)?
        .as_array()
        .filter(|all| all.iter().all(Value::is_string))?
        .len();
    let one = |at: usize| {
        let fields = row.iter().map(|(name, value)| match value.as_array() {
            Some(items) if items.len() == count => {
                (name.trim_end_matches('s').to_owned(), items[at].clone())
            }
            _ => (name.clone(), value.clone()),
        });
        fields.collect()
    };
    Some((0..count).map(one).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_question_is_a_row_with_the_text_that_it_is_about() {
        let expected = [
            json!({"context": "Two birds.", "question": "How many?", "answer": "2"}),
            json!({"context": "Two birds.", "question": "What?", "answer": "birds"}),
        ];
        let questions = json!([{"question": "How many?", "answer": "2"}, {"question": "What?", "answer": "birds"}]);
        for row in [
            json!({"context": "Two birds.", "qas": questions}),
            json!({"paragraphs": [{"context": "Two birds.", "qas": questions}]}),
            json!({"context": "Two birds.", "questions": ["How many?", "What?"], "answers": ["2", "birds"]}),
        ] {
            let rows = rows(row.as_object().unwrap()).unwrap();
            let rows: Vec<Value> = rows.into_iter().map(Value::Object).collect();
            assert_eq!(rows, expected, "{row}");
        }
        let row = json!({"instruction": "Add.", "instances": [{"input": "1 1", "output": "2"}]});
        let whole = json!({"instruction": "Add.", "input": "1 1", "output": "2"});
        let rows = rows(row.as_object().unwrap()).unwrap();
        assert_eq!(
            rows.into_iter().map(Value::Object).collect::<Vec<_>>(),
            [whole]
        );
    }

    #[test]
    fn one_question_stays_a_row() {
        for row in [
            json!({"question": "?", "choices": [{"text": "a"}]}),
            json!({"contents": [{"role": "user", "parts": [{"text": "?"}]}]}),
            json!({"frage": "?", "mehr": []}),
        ] {
            assert_eq!(rows(row.as_object().unwrap()), None, "{row}");
        }
    }
}
