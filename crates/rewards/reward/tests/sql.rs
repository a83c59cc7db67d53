//! Tests `examples/rewards/sql.py` through the external reward protocol.

use std::{
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
};

use serde_json::{Value, json};
use tina_test_support::python_or_skip;

const TABLE: &str = "CREATE TABLE head (name VARCHAR, state VARCHAR, age INTEGER)";
const OLDER: &str = "SELECT name FROM head WHERE age > 56";

/// Scores pairs of reference answer and completion.
fn rewards(asked: &[(&str, &str)]) -> Vec<Value> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../examples/rewards/sql.py");
    let mut program = Command::new("python3")
        .arg(path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = program.stdin.take().unwrap();
    for (id, (reference, completion)) in asked.iter().enumerate() {
        let row = json!({ "context": TABLE });
        let ask = json!({ "id": id, "reference": reference, "completion": completion, "row": row });
        writeln!(input, "{ask}").unwrap();
    }
    drop(input);
    let output = program.wait_with_output().unwrap();
    let answers = String::from_utf8(output.stdout).unwrap();
    let reward = |line: &str| serde_json::from_str::<Value>(line).unwrap()["reward"].clone();
    answers.lines().map(reward).collect()
}

#[test]
fn queries_are_correct_that_give_the_same_rows() {
    if !python_or_skip() {
        return;
    }
    let asked = [
        (
            OLDER,
            "SELECT h.name FROM head h WHERE NOT h.age <= 56;",
            json!(1.0),
        ),
        (
            OLDER,
            "So:\n```sql\nselect name from head where 56 < age\n```",
            json!(1.0),
        ),
        (OLDER, "SELECT name FROM head WHERE age >= 56", json!(0.0)),
        (OLDER, "SELECT name FROM head", json!(0.0)),
        (OLDER, "DROP TABLE head", json!(0.0)),
        (OLDER, "I do not know.", json!(0.0)),
        ("SELECT x FROM nowhere", "SELECT 1", json!(null)),
    ];
    let texts: Vec<_> = asked
        .iter()
        .map(|(reference, said, _)| (*reference, *said))
        .collect();
    let rewards = rewards(&texts);
    let expected: Vec<_> = asked.into_iter().map(|(.., reward)| reward).collect();
    assert_eq!(rewards, expected);
}
