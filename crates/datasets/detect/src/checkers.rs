//! Recognizes columns that are meant for a reward function: test cases, rubrics and the arguments
//! of a checker. The model must never be trained to write them.

use regex::Regex;
use serde_json::Value;
use tina_data::looks::mostly;

use crate::{guess::profile::Column, table::Table};

/// Words in the names of columns with test cases.
const TESTS: &str = "test testcase unittest assert assertion";
/// Words in the names of columns that say how to score a completion.
const CHECKERS: &str = "rubric criteria criterion checklist constraint kwarg checker verifier verification grader reward";

/// Whether a value is test cases, whatever its column is called: assertions, or inputs with their
/// outputs.
pub(crate) fn are_tests(value: &Value) -> bool {
    match value {
        Value::String(code) => {
            let code = code.trim_start();
            let defines_tests = ["def check(", "def test_", "unittest.TestCase"]
                .iter()
                .any(|start| code.contains(start));
            code.starts_with("assert ") || defines_tests && code.contains("assert")
        }
        Value::Array(items) => !items.is_empty() && mostly(items, are_tests),
        Value::Object(fields) => {
            let is_list = |name: &str| fields.get(name).is_some_and(Value::is_array);
            is_list("inputs") && is_list("outputs")
                || fields.contains_key("stdin")
                || fields.iter().any(|(name, value)| {
                    (name.contains("test") || name == "functional") && is_case_list_or_tests(value)
                })
        }
        _ => false,
    }
}

fn is_case_list_or_tests(value: &Value) -> bool {
    value[0].get("input").is_some() || are_tests(value)
}

/// Whether a value is an object, or a list of anything but texts.
pub(crate) fn is_structure(value: &Value) -> bool {
    match value {
        Value::Object(_) => true,
        Value::Array(items) => items.iter().any(|item| !item.is_string()),
        _ => false,
    }
}

fn mostly_in(table: &Table, column: &Column, test: fn(&Value) -> bool) -> bool {
    let values = table.values(&column.path);
    !values.is_empty() && mostly(&values, test)
}

/// Returns the columns with test cases, the main one first.
pub(crate) fn test_columns(table: &Table) -> Vec<&Column> {
    let may_be_tests = |value: &Value| match value {
        Value::String(code) => code.contains("assert"),
        other => other.is_array() || other.is_object(),
    };
    // A solution may well contain assertions, so under any other name only a list of them counts.
    let are_listed_tests = |value: &Value| !value.is_string() && are_tests(value);
    let has_tests = |column: &&Column| {
        if column.name.has(TESTS) {
            mostly_in(table, column, may_be_tests)
        } else if column.name.has("truth") {
            mostly_in(table, column, are_tests)
        } else {
            mostly_in(table, column, are_listed_tests)
        }
    };
    let outer = table
        .columns
        .iter()
        .filter(|column| column.enclosing_list().is_none());
    let mut columns: Vec<&Column> = outer.filter(has_tests).collect();
    // The tests that a prompt shows are only a few examples.
    columns.sort_by_key(|column| column.name.has("public example sample import"));
    columns
}

/// Whether a column's texts award points for several items, as rubrics do.
pub(crate) fn are_rubrics(table: &Table, path: &str) -> bool {
    let Ok(points) =
        Regex::new(r"(?i-u)\b(points?|marks?): ?\d|[(\[]\+?[\d.]+ (points?|pts?|marks?)[)\]]")
    else {
        return false;
    };
    let is_rubric = |text: &String| points.find_iter(text).nth(1).is_some();
    table
        .column(path)
        .is_some_and(|column| mostly(&column.cells, is_rubric))
}

/// Returns a column with a rubric or with the arguments of a checker.
pub(crate) fn checker_column(table: &Table) -> Option<&Column> {
    let is_nested = |value: &Value| value.is_array() || value.is_object();
    let has_checker_data = |column: &&Column| {
        column.name.has(CHECKERS)
            && column.enclosing_list().is_none()
            && mostly_in(table, column, is_nested)
    };
    table.columns.iter().find(has_checker_data)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tests_are_told_from_answers_and_records() {
        for (value, expected) in [
            (json!(["assert f(1) == 2", "assert f(2) == 4"]), true),
            (json!("def check(f):\n    assert f(1) == 2"), true),
            (json!({"inputs": ["1"], "outputs": ["2"]}), true),
            (
                json!({"language": "python", "test_cases": [{"input": "1", "output": "2"}]}),
                true,
            ),
            (json!("def f(x):\n    assert x > 0\n    return x"), false),
            (json!("They assert that it is so."), false),
            (json!({"name": "Ada", "test": "passed"}), false),
            (json!([]), false),
        ] {
            assert_eq!(are_tests(&value), expected, "{value}");
        }
    }
}
