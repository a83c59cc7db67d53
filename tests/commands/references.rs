//! Tests how `tina data` scores a dataset's own answers with the user's rewards.

use std::fs;

use serde_json::{Value, json};

use crate::fixtures::Bench;

const REWARDS: &str = r#"
def checked(completions, answer, **kwargs):
    return [1 / int(text) and float(text == own and text != "7") for text, own in zip(completions, answer)]

def tidy(solution_str):
    return 0.5
"#;

fn bench() -> Bench {
    let bench = Bench::new();
    bench.add_role_to_prompts();
    fs::write(bench.path("r.py"), REWARDS).unwrap();
    bench
}

const DATA: [&str; 5] = [
    "data",
    "run.toml",
    "--set=run.name=r",
    "--set=reward=[{kind='python', path='r.py', name='tidy', function='tidy'}, {kind='accuracy'}, \
     {kind='python', path='r.py', name='checked', function='checked'}]",
    "--set=eval.reward=checked",
];

fn scores(bench: &Bench, more: &[&str]) -> Value {
    let ended = bench.run(&[&DATA[..], &["--json"], more].concat());
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    serde_json::from_str::<Value>(&ended.stdout).unwrap()["reference_scores"].take()
}

#[test]
fn the_answers_that_a_reward_rejects_or_raises_on_are_named() {
    let bench = bench();
    let found = scores(&bench, &[]);
    let tidy = json!({"reward": "tidy", "scored": 24, "unscored": 0, "mean": 0.5, "correct": null, "problems": []});
    assert_eq!(found["rewards"][0], tidy);
    let checked = &found["rewards"][1];
    assert_eq!(
        [
            &checked["scored"],
            &checked["unscored"],
            &checked["correct"]
        ],
        [23, 1, 22]
    );

    let printed = bench.run(&DATA).stdout;
    for words in [
        "checked: 22 of 24 correct, mean 0.957, 1 unscored",
        "example 8, \"7\": 0",
        "example 1, \"0\": no score (ZeroDivisionError at r.py:3",
    ] {
        assert!(printed.contains(words), "{words}: {printed}");
    }
    assert_eq!(scores(&bench, &["--references=5"])["examples"], 5);
}

#[test]
fn a_reward_that_cannot_be_imported_is_a_warning_and_need_not_be_run() {
    let bench = bench();
    fs::write(bench.path("r.py"), "import a_missing_package\n").unwrap();
    let ended = bench.run(&DATA);
    assert_eq!(ended.status, Some(0));
    assert!(
        ended.stderr.contains("a_missing_package"),
        "{}",
        ended.stderr
    );

    let skipped = bench.run(&[&DATA[..], &["--references=0"]].concat());
    assert_eq!(skipped.status, Some(0));
    assert!(!skipped.stderr.contains("warning"), "{}", skipped.stderr);
}

#[test]
fn rival_rewards_call_no_answer_incorrect() {
    let bench = bench();
    let rivals = "--set=reward=[{kind='python', path='r.py', name='tidy', function='tidy'}, \
                  {kind='python', path='r.py', name='checked', function='checked'}]";
    let printed = bench.run(&[&DATA[..3], &[rivals]].concat()).stdout;
    assert!(printed.contains("tidy: mean 0.500"), "{printed}");
    assert!(!printed.contains("no answer is correct"), "{printed}");
}
