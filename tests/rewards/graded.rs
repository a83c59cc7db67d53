//! Tests that every command judges a run by the same measure, whatever the scale of its reward, and
//! never across a change of the reward.

use std::fs;

use serde_json::Value;
use tina_proto::v1::EvalRecord;
use tina_run::journal::JournalReader;

use crate::fixtures::{Bench, Ended};

const SMALL: &str = "--set run.name=r --set run.steps=4 --set algorithm.prompts_per_step=2 \
    --set algorithm.completions_per_prompt=4 --set eval.every=1 --set cluster.dashboard_port=0";

fn run(bench: &Bench, line: &str) -> Ended {
    let ended = bench.run(&Vec::from_iter(line.split_whitespace()));
    assert_eq!(ended.status, Some(0), "{line}: {}", ended.stderr);
    ended
}

fn up(bench: &Bench, options: &str) -> Ended {
    let reward = "--set reward=[{kind='external',command=['python3','score.py']}]";
    run(bench, &format!("up run.toml {SMALL} {reward} {options}"))
}

/// Writes a program whose reward in an evaluation is the entry of `held_out` for its step, whatever the
/// model says. `tina eval` numbers its adapters as steps.
fn write_reward(bench: &Bench, held_out: &str) {
    let source = format!(
        r#"
import json, sys
for line in sys.stdin:
    request = json.loads(line)
    reward = {held_out}[request["step"]] if request["evaluation"] else request["id"] % 2
    print(json.dumps({{"id": request["id"], "reward": reward}}), flush=True)
"#
    );
    fs::write(bench.path("score.py"), source).unwrap();
}

fn evaluations(bench: &Bench) -> Vec<EvalRecord> {
    let journal = JournalReader::open(&bench.path("runs/r/run.db")).unwrap();
    journal.unwrap().evals().unwrap()
}

fn best(bench: &Bench) -> String {
    let link = fs::read_link(bench.path("runs/r/adapters/best")).unwrap();
    link.display().to_string()
}

fn card(bench: &Bench) -> String {
    run(bench, "export runs/r --out exported");
    fs::read_to_string(bench.path("exported/README.md")).unwrap()
}

#[test]
fn a_perfect_evaluation_wins_and_is_drawn_among_those_with_partial_credit() {
    let bench = Bench::new();
    write_reward(&bench, "[0, 0.5, 0.969, 1, 0]");
    let summary = up(&bench, "").summary();
    assert_eq!(best(&bench), "000003");
    assert_eq!(summary["reward_before"], 0.0);

    let report = run(&bench, "run report runs/r --json").summary();
    let evals = report["evals"].as_array().unwrap().iter();
    let curve: Vec<&Value> = evals.map(|eval| &eval["reward"]["mean"]).collect();
    assert_eq!(curve, [0.0, 0.5, 0.969, 1.0, 0.0]);
    assert!(report["best"] == 3 && report["measure"] == "reward");
    let status = run(&bench, "status runs/r").stdout;
    assert!(status.contains("reward after step 3: 1.000"), "{status}");
}

#[test]
fn rewards_above_1_are_not_judged_as_accuracy() {
    let bench = Bench::new();
    write_reward(&bench, "[1, 12.25, 3, 13, 5]");
    let ended = up(&bench, "--set eval.patience=3");
    assert_eq!(ended.summary()["steps"], 4);
    assert!(!ended.stdout.contains("Accuracy"), "{}", ended.stdout);

    let text = run(&bench, "eval runs/r").stdout;
    assert!(!text.contains("pass@1"), "{text}");
    for words in ["| 12.250 (all equal) |", "| +11.250 (", "| better |"] {
        assert!(text.contains(words), "{words}: {text}");
    }
    let report = run(&bench, "eval runs/r --json").summary();
    assert_eq!(report["changes"][0]["mean_reward"]["value"], 11.25);

    let card = card(&bench);
    assert!(card.contains("| reward after | 13.000 "), "{card}");
    assert!(!card.contains("| accuracy"), "{card}");
}

#[test]
fn an_edited_reward_restarts_the_selection() {
    let bench = Bench::new();
    write_reward(&bench, "[0, 1, 1]");
    up(&bench, "--stop-after 2");
    let evaluate = "eval runs/r --adapter base --json";
    let lax = run(&bench, evaluate).summary();
    assert_eq!(lax["measure"], "accuracy");
    run(&bench, &format!("{evaluate} --out kept"));

    write_reward(&bench, "[0.125, 0, 0.25, 0.5, 0.375]");
    let resumed = up(&bench, "--resume");
    assert!(
        !resumed.stdout.contains("before training to"),
        "{}",
        resumed.stdout
    );
    assert_eq!(best(&bench), "000003");
    let evals = evaluations(&bench);
    let superseded: Vec<bool> = evals.iter().map(|eval| eval.superseded).collect();
    assert_eq!(superseded, [true, true, false, false, false]);
    assert_eq!(evals[2].reward.unwrap().mean, 0.25);
    assert!(bench.steps("r")[1].precedes_change);

    let card = card(&bench);
    assert!(card.contains("| reward after | 0.500 "), "{card}");
    assert!(
        !card.contains("100.0 % (") && !card.contains("fell"),
        "{card}"
    );

    let strict = run(&bench, evaluate).summary();
    assert_eq!(
        strict["adapters"][0]["suites"][0]["mean_reward"]["value"],
        0.125
    );
    let refused = bench.run(&["eval", "runs/r", "--adapter", "base", "--out", "kept"]);
    assert!(
        refused.stderr.contains("the program file score.py"),
        "{}",
        refused.stderr
    );
}

#[test]
fn a_sweep_ranks_negative_rewards() {
    let bench = Bench::new();
    let source = "def compute_score(solution_str): return -1 - len(solution_str)";
    fs::write(bench.path("length.py"), source).unwrap();
    let line = "sweep run.toml --set run.name=t --set run.steps=1 --set algorithm.prompts_per_step=2 \
                --set reward=[{kind='python',path='length.py'}] --vary eval.max_tokens=12,1 --json";
    let report = run(&bench, line).summary();
    assert_eq!(report["metric"], "reward");
    assert_eq!(report["settings"][0]["values"]["eval.max_tokens"], "1");
    assert!(report["settings"][1]["difference"]["value"].as_f64() < Some(-1.0));
}
