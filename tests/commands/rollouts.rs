//! Tests `tina run rollouts`.

use std::fs;

use serde_json::{Value, json};

use crate::fixtures::{Bench, judge::Judge};

fn rollouts(bench: &Bench, arguments: &[&str]) -> Vec<Value> {
    let ended = bench.run(&[&["run", "rollouts"], arguments].concat());
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    ended
        .stdout
        .lines()
        .map(|line| line.parse().unwrap())
        .collect()
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap()
}

#[test]
fn advantages_follow_from_the_exported_rewards() {
    let bench = Bench::new();
    let common = [
        "--set=run.steps=3",
        "--set=algorithm.completions_per_prompt=2",
        "--set=algorithm.advantage=unscaled",
    ];
    for (name, setting) in [
        ("resampled", "--set=algorithm.max_resamples=2"),
        ("pipelined", "--set=algorithm.max_staleness=2"),
        // This reward is only known once its whole group is.
        (
            "grouped",
            "--set=reward=[{kind='regex', pattern='[a-d]'}, {kind='length'}]",
        ),
    ] {
        bench
            .up(name, &[&common[..], &[setting]].concat())
            .finish()
            .summary();
        let all = rollouts(&bench, &[name]);
        let (trained, replaced): (Vec<_>, Vec<_>) =
            all.iter().partition(|one| one["in_batch"] == true);
        assert_eq!(trained.len(), 3 * 8 * 2);
        assert_eq!(replaced.is_empty(), name != "resampled");
        assert!(replaced.iter().all(|one| one["advantage"].is_null()));
        assert!(trained.iter().any(|one| one["advantage"] != 0.0));

        for group in trained.chunks(2) {
            let mean = group.iter().map(|one| number(&one["reward"])).sum::<f64>() / 2.0;
            for one in group {
                let reward: f64 = one["rewards"]
                    .as_object()
                    .unwrap()
                    .values()
                    .map(number)
                    .sum();
                assert!(
                    (reward - mean - number(&one["advantage"])).abs() < 1e-6,
                    "{one}"
                );
                let logprobs = one["logprobs"].as_array().unwrap();
                assert_eq!(
                    logprobs.len(),
                    one["completion_ids"].as_array().unwrap().len()
                );
                let question = format!("say {}", one["reference"].as_str().unwrap());
                assert!(one["prompt"].as_str().unwrap().contains(&question), "{one}");
            }
        }
    }
}

/// Ranks the answers in the order in which they are shown.
pub(super) fn rank_in_order(question: &str) -> (u16, String) {
    let numbers = (1..).take_while(|number| question.contains(&format!("\nAnswer {number}:")));
    let numbers = Vec::from_iter(numbers.map(|number| number.to_string()));
    (200, format!("Ranking: {}", numbers.join(" > ")))
}

#[test]
fn replaced_groups_have_the_same_whole_rewards_in_the_metrics_and_the_export() {
    let (bench, judge) = (Bench::new(), Judge::start(rank_in_order));
    let rewards = format!(
        "--set=reward=[{{kind='regex', pattern='a'}}, {{kind='length'}}, \
         {{kind='judge', url='{}', criteria=['It is polite.'], compare='group'}}]",
        judge.url
    );
    let options = [
        &rewards,
        "--set=run.steps=2",
        "--set=algorithm.completions_per_prompt=2",
        "--set=algorithm.max_resamples=2",
        "--set=eval.reward=regex",
    ];
    bench.up("r", &options).finish().summary();
    assert!(judge.asked().len() <= 2 * 8, "a replaced group was ranked");

    let all = rollouts(&bench, &["r"]);
    for step in bench.steps("r") {
        assert!(step.groups_resampled() > 0);
        let own = Vec::from_iter(all.iter().filter(|one| one["step"] == step.step));
        let mean = |pointer: &str| {
            let values = own.iter().map(|one| number(one.pointer(pointer).unwrap()));
            values.sum::<f64>() / own.len() as f64
        };

        let mut sum = 0.0;
        for reward in &step.rewards {
            assert!((mean(&format!("/rewards/{}", reward.name)) - reward.mean).abs() < 1e-9);
            sum += reward.mean;
        }
        assert_eq!(step.rewards[2].mean, 0.5);
        assert!((sum - step.reward_mean()).abs() < 1e-9, "{step:?}");
        assert!((mean("/reward") - step.reward_mean()).abs() < 1e-9);
    }
}

#[test]
fn a_fork_has_its_inherited_steps_and_a_missing_step_is_refused() {
    let bench = Bench::new();
    bench.up("r", &["--set=run.steps=2"]).finish().summary();
    let smaller = [
        "--from=runs/r@1",
        "--set=run.steps=2",
        "--set=algorithm.prompts_per_step=1",
    ];
    bench.up("fork", &smaller).finish().summary();

    assert_eq!(
        rollouts(&bench, &["fork", "--last-step=1"]),
        rollouts(&bench, &["r"])[..64]
    );
    assert_eq!(rollouts(&bench, &["fork", "--first-step=2"]).len(), 8);
    let refused = bench.run(&["run", "rollouts", "r", "--last-step=3"]);
    assert!(refused.status == Some(1) && refused.stderr.contains("steps 1 to 2"));
}

/// This reward gives its reason, and calls about half of the tiny model's completions correct.
const PARITY: &str = r#"
import json, sys
for line in sys.stdin:
    ask = json.loads(line)
    total = sum(ask["completion"].encode())
    print(json.dumps({"id": ask["id"], "reward": total % 2, "reason": f"sum {total}"}), flush=True)
"#;

fn read_lines(bench: &Bench, file: &str) -> Vec<Value> {
    let text = fs::read_to_string(bench.path(file)).unwrap();
    text.lines().map(|line| line.parse().unwrap()).collect()
}

/// Removes the adapters' names, which are steps in a run and the user's words in `tina eval`.
fn without_names(lines: &[Value]) -> Vec<Value> {
    let mut lines = lines.to_vec();
    for line in &mut lines {
        let fields = line.as_object_mut().unwrap();
        fields.retain(|name, _| name != "adapter" && name != "baseline");
    }
    lines
}

#[test]
fn a_run_and_tina_eval_give_the_same_completions_and_flipped_examples() {
    let bench = Bench::new();
    fs::write(bench.path("parity.py"), PARITY).unwrap();
    let suite = (30..42).map(|i| format!("{{\"question\": \"{i} say\", \"answer\": \"{i}\"}}\n"));
    fs::write(bench.path("test.jsonl"), suite.collect::<String>()).unwrap();
    let settings = [
        "--set=run.steps=3",
        "--set=sft.steps=3",
        "--set=sampling.max_tokens=16",
        "--set=eval.suites=['test.jsonl']",
        "--set=reward=[{kind='external', name='parity', command=['python3', 'parity.py']}]",
    ];
    let summary = bench.up("r", &settings).finish().summary();

    let all = rollouts(&bench, &["r", "--eval"]);
    let (before, after) = all.split_at(4 + 12);
    assert_eq!(rollouts(&bench, &["r@base", "--eval"]), before);
    assert_eq!(rollouts(&bench, &["r@best", "--eval"]), after);
    for line in &all {
        let total: u32 = line["completion"]
            .as_str()
            .unwrap()
            .bytes()
            .map(u32::from)
            .sum();
        assert_eq!(line["reasons"]["parity"], format!("sum {total}"));
        assert_eq!(line["correct"], total % 2 == 1);
        assert_eq!(line["score"], line["rewards"]["parity"]);
    }
    let held_out = after.iter().filter(|line| line["suite"] == "held-out");
    let correct = held_out.filter(|line| line["correct"] == true).count();
    assert_eq!(summary["accuracy_after"], correct as f64 / 4.0);
    assert_eq!(
        [&after[15]["row"], &after[15]["reference"]],
        [&json!(11), &json!("41")]
    );

    let flipped = rollouts(&bench, &["r", "--flipped-since=base"]);
    let pairs = before.iter().zip(after);
    let changed = Vec::from_iter(pairs.filter(|(old, new)| old["correct"] != new["correct"]));
    assert!(
        !changed.is_empty() && changed.len() == flipped.len(),
        "{all:?}"
    );
    for (line, (old, new)) in flipped.iter().zip(changed) {
        assert_eq!(line["prompt"], new["prompt"]);
        assert_eq!(line["change"] == "better", new["correct"] == true);
        assert_eq!(line["before"][0]["completion"], old["completion"]);
        assert_eq!(line["after"][0]["completion"], new["completion"]);
    }

    let evaluated = bench.run(&["eval", "r", "--suite=held-out,test.jsonl", "--out=out"]);
    assert!(
        evaluated.stdout.contains("out/flipped.jsonl"),
        "{}",
        evaluated.stderr
    );
    let written = read_lines(&bench, "out/completions.jsonl");
    assert_eq!(
        [&written[0]["adapter"], &written[16]["adapter"]],
        ["base", "best"]
    );
    assert_eq!(without_names(&written), without_names(&all));
    assert_eq!(rollouts(&bench, &["out"]), written);
    let written = read_lines(&bench, "out/flipped.jsonl");
    assert_eq!(without_names(&written), without_names(&flipped));

    let refused = bench.run(&["run", "rollouts", "r@2", "--eval"]);
    assert!(
        refused.stderr.contains("only the steps [0, 3]"),
        "{}",
        refused.stderr
    );
}

#[test]
fn evaluations_with_different_rewards_are_printed_but_not_compared() {
    let bench = Bench::new();
    bench.up("r", &["--set=run.steps=1"]).finish().summary();
    let other = [
        "--from=runs/r@1",
        "--set=run.steps=2",
        "--set=reward.0.pattern=z",
    ];
    bench.up("fork", &other).finish().summary();

    let first = |run: &str| rollouts(&bench, &[run, "--eval", "--last-step=0"]);
    assert_eq!(first("fork"), first("r"));
    let refused = bench.run(&["run", "rollouts", "fork@2", "--flipped-since=0"]);
    assert_eq!(refused.status, Some(1));
    assert!(
        refused.stderr.contains("tina eval --adapter 0,2"),
        "{}",
        refused.stderr
    );
}

#[test]
fn a_superseded_evaluation_keeps_the_reward_of_the_fork_that_made_it() {
    let bench = Bench::new();
    bench.up("r", &["--set=run.steps=1"]).finish().summary();
    let renamed = "--set=reward=[{kind='regex', name='second', pattern='.'}]";
    let fork = ["--from=runs/r@1", "--set=run.steps=2", renamed];
    bench.up("fork", &fork).finish().summary();
    let renamed = "--set=reward=[{kind='regex', name='third', pattern='z'}]";
    let again = ["--from=runs/fork@2", "--set=run.steps=3", renamed];
    bench.up("again", &again).finish().summary();

    let lines = |run: &str| rollouts(&bench, &[run, "--eval", "--last-step=1"]);
    assert_eq!(lines("again"), lines("fork"));
}

#[test]
fn a_users_completions_file_is_neither_replaced_nor_taken_for_an_evaluation() {
    let bench = Bench::new();
    bench.up("r", &["--set=run.steps=1"]).finish().summary();
    let expected = rollouts(&bench, &["r"]);
    fs::write(bench.path("runs/r/completions.jsonl"), "").unwrap();
    assert_eq!(rollouts(&bench, &["r"]), expected);

    let suite = "{\"question\": \"say 1\"}\n";
    let file = bench.path("mine/completions.jsonl");
    fs::create_dir(bench.path("mine")).unwrap();
    fs::write(&file, suite).unwrap();
    let refused = bench.run(&[
        "eval",
        "r",
        "--suite=mine/completions.jsonl",
        "--no-score",
        "--out=mine",
    ]);
    assert!(
        refused.stderr.contains("would replace"),
        "{}",
        refused.stderr
    );
    assert_eq!(fs::read_to_string(&file).unwrap(), suite);
}

#[test]
fn batch_inference_needs_no_answers_and_claims_no_scores() {
    let bench = Bench::new();
    let settings = [
        "--set=run.steps=1",
        "--set=sft.steps=1",
        "--set=sampling.max_tokens=16",
        "--set=data.task=text",
        "--set=data.prompt_template='do {question}'",
        "--set=reward=[{kind='accuracy'}]",
    ];
    bench.up("r", &settings).finish().summary();
    let held_out = rollouts(&bench, &["r@best", "--eval"]);
    let row = |line: &Value| {
        let question = format!("say {}", line["reference"].as_str().unwrap());
        format!("{}\n", json!({"id": question, "question": question}))
    };
    fs::write(
        bench.path("new.jsonl"),
        held_out.iter().map(row).collect::<String>(),
    )
    .unwrap();

    let ended = bench.run(&["eval", "r", "--suite=new.jsonl", "--no-score", "--out=out"]);
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    assert!(ended.stdout.ends_with("out/completions.jsonl\n"));
    assert!(!ended.stdout.contains('%'), "{}", ended.stdout);
    assert!(!bench.path("out/report.md").exists());
    let lines = read_lines(&bench, "out/completions.jsonl");
    assert_eq!(lines.len(), held_out.len());
    for (line, expected) in lines.iter().zip(&held_out) {
        assert_eq!(line["prompt"], expected["prompt"]);
        assert_eq!(line["completion"], expected["completion"]);
        assert_eq!(
            line["example_id"],
            format!("say {}", expected["reference"].as_str().unwrap())
        );
        assert!(
            line["correct"].is_null() && line["score"].is_null(),
            "{line}"
        );
    }

    let row = json!({"question": "say 1", "choices": ["one", "two"]});
    fs::write(bench.path("choices.jsonl"), row.to_string()).unwrap();
    let refused = bench.run(&["eval", "r", "--suite=choices.jsonl", "--no-score"]);
    assert!(refused.stderr.contains("placeholder"), "{}", refused.stderr);

    // One late answer must not let the other rows go without their choices.
    let answered = json!({"question": "say 2", "choices": ["one", "two"], "answer": 1});
    let rows = format!("{row}\n").repeat(120) + &answered.to_string();
    fs::write(bench.path("choices.jsonl"), rows).unwrap();
    let ended = bench.run(&[
        "eval",
        "r",
        "--suite=choices.jsonl",
        "--no-score",
        "--out=mixed",
    ]);
    if ended.status == Some(0) {
        let lines = read_lines(&bench, "mixed/completions.jsonl");
        assert!(lines[0]["prompt"].as_str().unwrap().contains("two"));
    }
}
