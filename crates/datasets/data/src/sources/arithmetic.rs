//! Built-in arithmetic problems: `arithmetic:TASK`. Each task enumerates all its distinct problems,
//! so the held-out set and the training set can't overlap.

use serde_json::Value;

use crate::{DataError, rows::Row};

pub(crate) const TASKS: [&str; 6] = ["add1", "add2", "addmix", "sub2", "mul21", "add3"];

/// Returns every distinct problem of a task in a fixed order, such as `What is 7 + 5?` with the
/// answer `12`.
///
/// - `add1`: two one-digit numbers. `add2`: two two-digit numbers.
/// - `addmix`: a number from 1 to 30 and a one-digit number.
/// - `sub2`: two two-digit numbers, the larger first. `mul21`: a two-digit and a one-digit number.
/// - `add3`: three numbers from 1 to 20.
pub(crate) fn rows(task: &str) -> Result<Vec<Row>, DataError> {
    let pairs = |first: std::ops::RangeInclusive<i64>, second: std::ops::RangeInclusive<i64>| {
        first.flat_map(move |a| second.clone().map(move |b| (a, b)))
    };
    let sum = |(a, b): (i64, i64)| row(&format!("{a} + {b}"), a + b);
    Ok(match task {
        "add1" => pairs(1..=9, 1..=9).map(sum).collect(),
        "add2" => pairs(10..=99, 10..=99).map(sum).collect(),
        "addmix" => pairs(1..=30, 1..=9).map(sum).collect(),
        "sub2" => pairs(10..=99, 10..=99)
            .filter(|(a, b)| a >= b)
            .map(|(a, b)| row(&format!("{a} - {b}"), a - b))
            .collect(),
        "mul21" => pairs(10..=99, 2..=9)
            .map(|(a, b)| row(&format!("{a} * {b}"), a * b))
            .collect(),
        "add3" => pairs(1..=20, 1..=20)
            .flat_map(|(a, b)| (1..=20).map(move |c| row(&format!("{a} + {b} + {c}"), a + b + c)))
            .collect(),
        _ => return Err(unknown(task)),
    })
}

pub(crate) fn unknown(task: &str) -> DataError {
    let message = format!(
        "unknown task {task:?}; the built-in tasks are {}",
        TASKS.join(", ")
    );
    DataError::source("data.source", message)
}

fn row(expression: &str, answer: i64) -> Row {
    let fields = [
        ("id", expression.replace(' ', "")),
        ("question", format!("What is {expression}?")),
        ("answer", answer.to_string()),
    ];
    let field = |(name, text): (&str, String)| (name.to_owned(), Value::from(text));
    fields.into_iter().map(field).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_problem_is_distinct_and_its_answer_right() {
        let sizes = [81, 8100, 270, 4095, 720, 8000];
        for (task, size) in TASKS.into_iter().zip(sizes) {
            let rows = rows(task).expect(task);
            assert_eq!(rows.len(), size, "{task}");
            let questions: HashSet<_> = rows.iter().map(|row| row["question"].as_str()).collect();
            assert_eq!(questions.len(), size, "{task}");
            for row in &rows {
                let question = row["question"].as_str().expect("a text");
                let words: Vec<&str> = question.trim_end_matches('?').split(' ').collect();
                let mut value: i64 = words[2].parse().expect("a number");
                for pair in words[3..].chunks(2) {
                    let operand: i64 = pair[1].parse().expect("a number");
                    match pair[0] {
                        "+" => value += operand,
                        "-" => value -= operand,
                        _ => value *= operand,
                    }
                }
                assert_eq!(row["answer"], value.to_string(), "{question}");
                assert!(value >= 0, "{question}");
            }
        }
    }

    #[test]
    fn an_unknown_task_names_the_known() {
        let error = rows("addmax").expect_err("unknown").to_string();
        assert!(
            error.contains("addmax") && error.contains("addmix"),
            "{error}"
        );
    }
}
