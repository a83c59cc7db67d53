//! Checks that the protocol for external reward programs stays compatible: the requests that they
//! receive, and how their responses are interpreted.

use std::fs;

use serde_json::{Value, json};

use super::{interface::Interface, run::finish};
use crate::fixtures::Bench;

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
command = [\"sh\", \"program.sh\"]
";

/// A reward program that logs each request. It responds with the JSON that is embedded in the
/// prompt, plus the request's id.
const PROGRAM: &str = r#"
while read -r request; do
    printf '%s\n' "$request" >> requests.jsonl
    id=${request##*\"id\":}
    answer=${request#*answer <}
    answer=$(printf '%s' "${answer%%>*}" | tr "'" '"')
    printf '{"id": %s, %s}\n' "${id%%[,\}]*}" "$answer"
done
"#;

#[test]
fn the_protocol_of_reward_programs_stays() {
    let bench = Bench::new();
    fs::write(bench.path("scored.toml"), CONFIG).unwrap();
    fs::write(bench.path("program.sh"), PROGRAM).unwrap();
    let answers = [
        "'reward': 0.5",
        "'reward': 1",
        "'reward': null",
        "'reward': null, 'reason': 'no idea'",
        "'reward': -2.5, 'reason': 'too long', 'more': [1]",
    ];
    let line = |answer: &&str| {
        let prompt = format!("answer <{answer}>");
        let line = json!({
            "completion": "It is 2.", "gold": "2", "prompt": prompt, "tokens": 4, "truncated": true,
        });
        format!("{line}\n")
    };
    let lines: String = answers.iter().map(line).collect();
    let (status, output) = finish(&bench, &["reward", "scored.toml"], &lines);
    assert_eq!(status, 0);

    let mut protocol = Interface::default();
    for request in fs::read_to_string(bench.path("requests.jsonl"))
        .unwrap()
        .lines()
    {
        protocol.add_fields("request", &serde_json::from_str(request).unwrap());
    }
    for (answer, line) in answers.iter().zip(output.lines()) {
        let verdict: Value = serde_json::from_str(line).unwrap();
        protocol.add_fields("tina reward", &verdict);
        let (value, reason) = (
            &verdict["rewards"]["program"],
            &verdict["not_judged"]["program"],
        );
        protocol.add(format!("answer `{answer}`"), format!("{value}, {reason}"));
    }
    protocol.check("reward-program");
}
