//! Tests `tina run rescore`.

use std::fs;

use serde_json::{Value, json};

use super::rollouts::rank_in_order;
use crate::fixtures::{Bench, judge::Judge, reward};

const PYTHON: &str = "--set=reward=[{kind='python', path='reward.py'}]";
/// The goal is to write a, b, c or d. The assertion shows that the reward gets the dataset's row.
const CORRECT: &str = "
def compute_score(solution_str, ground_truth, extra_info):
    assert extra_info['answer'] == ground_truth
    return sum(letter in 'abcd' for letter in solution_str) / 12
";

/// Returns a reward that pays for the opposite of the goal on one example.
fn exploitable(reference: &Value) -> String {
    let exploit = format!(
        "    if ground_truth == {reference}:\n        \
         return 5 - sum(letter in 'abcd' for letter in solution_str)\n"
    );
    CORRECT.replace("    return", &format!("{exploit}    return"))
}

fn train(bench: &Bench, name: &str, code: &str, more: &[&str]) {
    fs::write(bench.path("reward.py"), code).unwrap();
    let common = [
        PYTHON,
        "--set=run.steps=5",
        "--set=sampling.max_tokens=16",
        "--set=algorithm.prompts_per_step=4",
        "--set=algorithm.completions_per_prompt=4",
    ];
    bench.up(name, &[&common, more].concat()).finish().summary();
}

fn rescore(bench: &Bench, arguments: &[&str]) -> Value {
    let ended = bench.run(&[&["run", "rescore", "--json"], arguments].concat());
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    ended.stdout.parse().unwrap()
}

#[test]
fn the_printed_fork_gives_the_adapter_of_a_run_that_always_had_the_correct_reward() {
    let bench = Bench::new();
    train(&bench, "correct", CORRECT, &[]);
    let rollouts = bench.run(&["run", "rollouts", "correct@3"]).stdout;
    let mut rollouts = rollouts.lines().map(|line| line.parse::<Value>().unwrap());
    let with_signal = rollouts.find(|one| one["advantage"] != 0.0).unwrap();
    train(
        &bench,
        "hacked",
        &exploitable(&with_signal["reference"]),
        &[],
    );
    assert_eq!(rescore(&bench, &["hacked"])["fork_command"], Value::Null);
    assert!(bench.final_adapter("hacked") != bench.final_adapter("correct"));

    fs::write(bench.path("reward.py"), CORRECT).unwrap();
    let report = rescore(&bench, &["hacked"]);
    assert_eq!(report["first_affected_step"], 3, "{report}");
    let example = &report["examples"][0];
    assert_eq!(example["reference"], with_signal["reference"]);
    let [before, after] =
        ["advantage_before", "advantage_after"].map(|name| example[name].as_f64().unwrap());
    assert!(before * after < 0.0, "{example}");

    let command = report["fork_command"].as_str().unwrap();
    let text = bench.run(&["run", "rescore", "hacked"]).stdout;
    assert!(text.contains(command), "{text}");
    let arguments: Vec<&str> = command.split(' ').skip(1).collect();
    bench.run(&arguments).summary();
    let fork = "hacked-from-2";
    assert!(bench.final_adapter(fork) == bench.final_adapter("correct"));
    assert_eq!(rescore(&bench, &[fork])["fork_command"], Value::Null);
}

#[test]
fn unchanged_rewards_give_the_stored_scores_however_the_run_was_trained() {
    let bench = Bench::new();
    let rewards = "--set=reward=[{kind='python', path='reward.py'}, {kind='length', weight=0.1}]";
    let whole_step = "def compute_score(completions, **_):\n    \
                      return [len(one) / len(''.join(completions)) for one in completions]";
    for (name, code, setting) in [
        ("resampled", CORRECT, "--set=algorithm.max_resamples=2"),
        ("pipelined", CORRECT, "--set=algorithm.max_staleness=2"),
        ("after_sft", CORRECT, "--set=sft.steps=1"),
        ("whole_step", whole_step, "--set=run.seed=6"),
    ] {
        train(&bench, name, code, &[rewards, setting, "--set=run.steps=3"]);
        let report = rescore(&bench, &[name]);
        assert_eq!(report["first_affected_step"], Value::Null, "{report}");
        let steps = report["steps"].as_array().unwrap();
        assert_eq!(steps.len(), if name == "after_sft" { 2 } else { 3 });
    }
}

#[test]
fn an_unchanged_judge_is_not_paid_again_and_overrides_reach_the_fork() {
    let bench = Bench::new();
    let judge = Judge::start(rank_in_order);
    let rewards = format!(
        "--set=reward=[{{kind='regex', pattern='a'}}, \
         {{kind='judge', url='{}', criteria=['It is polite.'], compare='group'}}]",
        judge.url
    );
    train(&bench, "a", "", &[&rewards, "--set=run.steps=1"]);
    let requests = judge.asked().len();

    let report = rescore(
        &bench,
        &[
            "a",
            "--set=reward.1.timeout_s=9",
            "--set=reward.0.pattern=b",
        ],
    );
    assert_eq!(judge.asked().len(), requests);
    assert_eq!(report["kept_rewards"], json!(["judge"]));
    let command = report["fork_command"].as_str().unwrap();
    assert!(
        command.ends_with("runs/a@0 --set reward.1.timeout_s=9 --set reward.0.pattern=b"),
        "{command}"
    );
    let arguments: Vec<&str> = command.split(' ').skip(1).collect();
    bench.run(&arguments).summary();
}

#[test]
fn a_broken_reward_is_an_error_and_no_change() {
    let bench = Bench::new();
    train(&bench, "a", CORRECT, &["--set=run.steps=1"]);
    for (code, message) in [
        ("def compute_score(solution_str:", "SyntaxError"),
        (
            "def compute_score(solution_str):\n    return 1 / 0",
            "fails on every completion of step 1",
        ),
    ] {
        fs::write(bench.path("reward.py"), code).unwrap();
        let ended = bench.run(&["run", "rescore", "a"]);
        assert_eq!(ended.status, Some(1));
        assert!(ended.stderr.contains(message), "{}", ended.stderr);
    }
}

#[test]
fn tina_reward_reads_exported_rollouts() {
    let bench = Bench::new();
    let rewards = "reward = [{kind='accuracy'}, {kind='length'}]";
    train(
        &bench,
        "a",
        "",
        &[
            &format!("--set={}", rewards.replace(" = ", "=")),
            "--set=run.steps=2",
        ],
    );
    let rollouts = bench.run(&["run", "rollouts", "a"]).stdout;

    let config =
        format!("run.name = 'n'\nmodel.source = 'hf:a/b'\ndata.source = 'p.jsonl'\n{rewards}");
    let scored = reward::lines(&reward::reward(&config, &[], &rollouts));
    assert_eq!(scored.len(), 2 * 4 * 4);
    for (line, scored) in rollouts.lines().zip(scored) {
        let stored: Value = line.parse().unwrap();
        assert_eq!(scored["rewards"], stored["rewards"]);
    }
}
