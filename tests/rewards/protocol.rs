//! Tests the requests that a reward program receives, and how its responses are interpreted.

use std::fs;

use serde_json::{Value, json};

use crate::fixtures::reward::{lines, reward};

const CONFIG: &str = "
[run]
name = \"scored\"
[model]
source = \"model\"
[data]
source = \"problems.jsonl\"
[[reward]]
kind = \"external\"
name = \"program\"
";

/// A reward program that logs each request. It responds with the JSON that is embedded in the
/// prompt, plus the request's id.
const PROGRAM: &str = r#"
while read -r request; do
    printf '%s\n' "$request" >> "$1"
    id=${request##*\"id\":}
    answer=${request#*answer <}
    answer=$(printf '%s' "${answer%%>*}" | tr "'" '"')
    printf '{"id": %s, %s}\n' "${id%%[,\}]*}" "$answer"
done
"#;

/// Scores one completion, to which the program responds with these fields. Returns its request, and the result.
fn exchange(response: &str) -> (Value, Value) {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("program.sh");
    let log = folder.path().join("request.json");
    fs::write(&program, PROGRAM).unwrap();
    let config = format!("{CONFIG}command = {}", json!(["sh", program, log]));

    let line = json!({
        "completion": "It is 2.", "reference": "2", "prompt": format!("answer <{response}>"),
        "tokens": 4, "truncated": true,
    });
    let result = lines(&reward(&config, &[], &format!("{line}\n"))).remove(0);
    let request = fs::read_to_string(log).unwrap();
    (serde_json::from_str(&request).unwrap(), result)
}

#[test]
fn a_request_has_the_documented_fields() {
    let (request, _) = exchange("'reward': 1");
    let expected = json!({
        "completion": "It is 2.", "reference": "2", "prompt": "answer <'reward': 1>", "tokens": 4,
        "truncated": true, "evaluation": true,
    });
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(&request[name], value, "{name}");
        if name != "evaluation" {
            assert_eq!(&request["row"][name], value, "row.{name}");
        }
    }
    for name in ["id", "step", "group"] {
        assert!(request[name].is_u64(), "{name}: {request}");
    }
    for name in ["example", "final_answer"] {
        assert!(request[name].is_string(), "{name}: {request}");
    }
}

#[test]
fn a_response_gives_a_reward_or_leaves_the_completion_unscored() {
    let no_reason = "its program gives no reason";
    for (response, reward, unscored_reason) in [
        ("'reward': 0.5", Some(0.5), None),
        ("'reward': 1", Some(1.0), None),
        ("'reward': null", None, Some(no_reason)),
        ("'reward': null, 'reason': 'no idea'", None, Some("no idea")),
    ] {
        let (_, result) = exchange(response);
        assert_eq!(result["rewards"]["program"], json!(reward), "{response}");
        assert_eq!(result["not_judged"]["program"], json!(unscored_reason));
        assert_eq!(result["judged"], reward.is_some(), "{response}");
    }
}

#[test]
fn a_reward_keeps_its_reason_and_unknown_fields_are_ignored() {
    let (_, result) = exchange("'reward': -2.5, 'reason': 'too long', 'more': [1]");
    assert_eq!(result["reward"], -2.5);
    assert_eq!(result["reasons"]["program"], "too long");
    assert!(result["correct"].is_boolean(), "{result}");
}
