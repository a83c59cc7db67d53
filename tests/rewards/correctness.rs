//! Tests which of several rewards says what is correct, and that dynamic sampling goes by it.

use std::fs;

use serde_json::Value;

use crate::fixtures::Bench;

const REWARDS: &str = r"
def tidy(solution_str):
    return 1

def solved(solution_str):
    return 0

def stated(solution_str):
    return {'score': 0.25, 'acc': True}

def brevity(solution_str):
    return -len(set(solution_str)) / 100

def letter(solution_str):
    return 'a' in solution_str
";

fn bench() -> Bench {
    let bench = Bench::new();
    fs::write(bench.path("r.py"), REWARDS).unwrap();
    bench
}

fn rewards(functions: [&str; 2]) -> String {
    let tables = functions
        .map(|name| format!("{{kind='python', path='r.py', name='{name}', function='{name}'}}"));
    format!("--set=reward=[{}]", tables.join(","))
}

#[test]
fn a_format_is_not_taken_for_accuracy_wherever_it_stands() {
    let bench = bench();
    for functions in [["tidy", "solved"], ["solved", "tidy"]] {
        let name = functions[0];
        let named = format!("--set=run.name={name}");
        let ended = bench.run(&[
            "up",
            "run.toml",
            &named,
            &rewards(functions),
            "--set=run.steps=1",
        ]);
        let summary = ended.summary();
        assert_eq!(summary["accuracy_after"], Value::Null);
        assert_eq!(summary["reward_after"], 1.0);

        let printed = ended.stdout + &ended.stderr;
        assert!(printed.contains("set eval.reward"), "{printed}");
        assert!(!printed.contains("Accuracy"), "{printed}");
        let report = bench
            .run(&["run", "report", &format!("runs/{name}"), "--json"])
            .summary();
        assert_eq!(report["has_accuracy"], false);
    }

    let report = bench.try_out(&[&rewards(["tidy", "solved"])]);
    assert_eq!(report["has_accuracy"], false);
    assert_eq!(report["advice"]["key"], "eval.reward");
}

#[test]
fn a_named_reward_or_one_that_returns_acc_gives_the_accuracy() {
    let bench = bench();
    let accuracy = |name: &str, settings: &[&str]| {
        let run = bench.up(name, &[settings, &["--set=run.steps=1"]].concat());
        run.finish().summary()["accuracy_after"].clone()
    };
    let named = [&rewards(["tidy", "solved"]), "--set=eval.reward=solved"];
    assert_eq!(accuracy("named", &named), 0.0);
    assert_eq!(accuracy("stated", &[&rewards(["solved", "stated"])]), 1.0);
}

#[test]
fn dynamic_sampling_trains_only_on_groups_with_correct_and_incorrect_completions() {
    let bench = bench();
    let rollouts = |name: &str, task: &str, filter: &str| {
        let settings = [
            &*rewards(["brevity", task]),
            &format!("--set=eval.reward={task}"),
            &format!("--set=algorithm.resample_on={filter}"),
            "--set=algorithm.max_resamples=2",
            "--set=run.steps=1",
        ];
        bench.up(name, &settings).finish().summary();
        let lines = bench
            .run(&["run", "rollouts", &format!("runs/{name}")])
            .stdout;
        let rollouts = lines
            .lines()
            .map(|line| serde_json::from_str(line).unwrap());
        rollouts.collect::<Vec<Value>>()
    };
    let is_trained = |one: &Value| one["advantage"].as_f64().is_some_and(|value| value != 0.0);

    let unsolved = rollouts("unsolved", "solved", "accuracy");
    assert_eq!(unsolved.len(), 3 * 64);
    assert!(!unsolved.iter().any(is_trained));

    let by_sum = rollouts("sum", "solved", "reward");
    assert!(by_sum.len() == 64 && by_sum.iter().any(is_trained));
    assert!(
        rollouts("mixed", "letter", "accuracy")
            .iter()
            .any(is_trained)
    );
}

#[test]
fn pass_rates_come_from_the_reward_that_applies_to_each_row() {
    let bench = Bench::new();
    let row = |n: u32| {
        format!(
            "{{\"question\": \"Why {n}?\", \"answer\": \"1\", \"half\": {}}}\n",
            n % 2
        )
    };
    fs::write(
        bench.path("halves.jsonl"),
        (0..20).map(row).collect::<String>(),
    )
    .unwrap();
    let settings = [
        "--set=reward=[{kind='regex', name='never', pattern='NEVER', filter=['half == 0']}, \
         {kind='regex', name='always', pattern='^', filter=['half == 1']}]",
        "--set=data.source=halves.jsonl",
        "--set=data.pass_rate=[1.0, 1.0]",
        "--set=algorithm.prompts_per_step=2",
        "--set=run.steps=1",
    ];
    bench.up("a", &settings).finish().summary();
    let rewards = &bench.steps("a")[0].rewards;
    assert!(
        rewards
            .iter()
            .any(|reward| reward.name == "always" && reward.mean == 1.0)
    );
}

#[test]
fn check_asks_for_eval_reward_and_a_run_that_has_it_does_not() {
    let bench = bench();
    let rewards = rewards(["tidy", "letter"]);
    let config = [
        "run.toml",
        "--set=run.name=r",
        &rewards,
        "--set=run.steps=1",
    ];
    let checked = bench.run(&[&["check"], &config[..]].concat());
    assert!(
        checked.stderr.contains("set eval.reward to"),
        "{}",
        checked.stderr
    );

    let ended = bench.run(&[&["up"], &config[..], &["--set=eval.reward=letter"]].concat());
    ended.summary();
    let printed = ended.stdout + &ended.stderr;
    assert!(!printed.contains("set eval.reward"), "{printed}");
}
