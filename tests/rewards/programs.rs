//! Tests what reward programs receive in a run, and rewards that apply to a part of a mixture.

use std::fs;

use serde_json::{Value, json};

use crate::fixtures::Bench;

/// This program logs each request. Its reward is the sum of the token ids, modulo 5.
const LOGGING_PROGRAM: &str = r#"
import json, sys
for line in sys.stdin:
    request = json.loads(line)
    with open(sys.argv[1], "a") as log:
        log.write(line)
    reward = lambda completion: sum(completion["token_ids"]) % 5
    if "completions" in request:
        response = {"rewards": [reward(completion) for completion in request["completions"]]}
    else:
        response = {"reward": reward(request)}
    print(json.dumps({"id": request["id"], **response}), flush=True)
"#;

/// Returns the keys of a reward whose requests are logged in the file `name`.
fn logging_reward(bench: &Bench, name: &str) -> String {
    let program = bench.path("reward.py");
    fs::write(&program, LOGGING_PROGRAM).unwrap();
    let command = json!(["python3", program, bench.path(name)]);
    format!("kind = 'external', name = '{name}', command = {command}")
}

fn requests(bench: &Bench, name: &str) -> Vec<Value> {
    let log = fs::read_to_string(bench.path(name)).unwrap();
    let lines = log.lines();
    lines
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Returns the arguments for a run of two steps, with two prompts and three completions each.
fn short_run(keys: &[&str]) -> Vec<String> {
    let sizes = [
        "run.steps=2",
        "algorithm.prompts_per_step=2",
        "algorithm.completions_per_prompt=3",
        "eval={examples=4, before=false, every=0}",
    ];
    let keys = sizes.iter().chain(keys);
    keys.map(|key| format!("--set={key}")).collect()
}

fn as_strs(arguments: &[String]) -> Vec<&str> {
    arguments.iter().map(String::as_str).collect()
}

#[test]
fn a_program_can_score_a_whole_step_and_trains_the_same_adapter() {
    let bench = Bench::new();
    for per in ["completion", "step"] {
        let reward = format!(
            "reward=[{{{}, per = '{per}'}}]",
            logging_reward(&bench, per)
        );
        bench
            .up(per, &as_strs(&short_run(&[&reward])))
            .finish()
            .summary();
    }
    assert_eq!(
        bench.final_adapter("step"),
        bench.final_adapter("completion")
    );

    let describe = |request: &Value| {
        let completions = request["completions"].as_array().unwrap();
        let groups: Vec<&Value> = completions.iter().map(|one| &one["group"]).collect();
        json!([request["step"], request["evaluation"], groups])
    };
    let batches: Vec<Value> = requests(&bench, "step").iter().map(describe).collect();
    let expected = [
        json!([1, false, [0, 0, 0, 1, 1, 1]]),
        json!([2, false, [0, 0, 0, 1, 1, 1]]),
        json!([2, true, [0, 1, 2, 3]]),
    ];
    assert_eq!(batches, expected);
    let single = requests(&bench, "completion");
    assert_eq!(single.iter().filter(|one| one["step"] == 1).count(), 6);
}

#[test]
fn a_resumed_run_says_once_that_its_program_has_changed() {
    let bench = Bench::new();
    let reward = format!("reward=[{{{}}}]", logging_reward(&bench, "log"));
    let warnings_after = |steps: u64| {
        let mut arguments = short_run(&[&reward, &format!("run.steps={steps}")]);
        arguments.push("--resume-or-start".to_owned());
        bench.up("edited", &as_strs(&arguments)).finish().summary();
        let warnings = tina_run::messages::warnings(&bench.path("runs/edited"));
        let is_about_file =
            |text: &&String| text.contains("reward.py (reward.0.command) has changed");
        warnings.iter().filter(is_about_file).count()
    };
    assert_eq!(warnings_after(2), 0);
    fs::write(
        bench.path("reward.py"),
        LOGGING_PROGRAM.replace("% 5", "% 7"),
    )
    .unwrap();
    assert_eq!(warnings_after(3), 1);
    assert_eq!(warnings_after(4), 1);
}

#[test]
fn a_reward_applies_only_to_its_sources_and_equal_prompts_can_be_kept() {
    let bench = Bench::new();
    let word = |number| format!("{}\n", json!({"question": "a word", "number": number}));
    fs::write(
        bench.path("words.jsonl"),
        (0..24).map(word).collect::<String>(),
    )
    .unwrap();
    let data = "data={held_out=4, deduplicate=false, \
                sources=[{source='problems.jsonl'}, {source='words.jsonl'}]}";
    let up = |name: &str, sources: &str| {
        let program = logging_reward(&bench, "log");
        let rewards = format!(
            "reward=[{{kind='numeric', sources=['problems']}}, {{{program}, sources={sources}}}]"
        );
        let arguments = short_run(&[data, &rewards, "algorithm.prompts_per_step=16"]);
        bench.up(name, &as_strs(&arguments)).finish()
    };
    up("mixed", "['words.jsonl']").summary();
    let requests = requests(&bench, "log");
    assert!(
        requests
            .iter()
            .all(|one| one["row"]["question"] == "a word")
    );
    assert!(requests.iter().any(|one| one["row"] != requests[0]["row"]));
    for step in bench.steps("mixed") {
        let unscored: Vec<u32> = step.rewards.iter().map(|one| one.not_judged).collect();
        assert_eq!(unscored, [0, 0]);
    }

    let misspelt = up("misspelt", "['wrods']").stderr;
    assert!(misspelt.contains("no dataset is called \"wrods\"; there are problems, words"));
    assert!(misspelt.contains("no reward applies to this dataset"));
}

/// A reward file as verl's users write them. It prints, imports a neighbour and returns metrics.
const COMPUTE_SCORE: &str = r#"
from helper import BONUS

def compute_score(data_source, solution_str, ground_truth, extra_info=None, scale=1):
    print("scoring", solution_str)
    assert data_source == "puzzles" and ground_truth == {"target": extra_info["index"]}
    return {"score": scale * BONUS, "acc": False, "length": len(solution_str), "pred": "7"}
"#;

/// Writes rows in verl's layout, with sums and puzzles in turn, and returns the `data` key for them.
fn write_verl_rows(bench: &Bench) -> &'static str {
    let row = |index: usize| {
        let (source, truth) = match index % 2 {
            0 => ("sums", json!(index.to_string())),
            _ => ("puzzles", json!({"target": index})),
        };
        let row = json!({
            "data_source": source,
            "prompt": [{"role": "user", "content": format!("{index} + 0?")}],
            "reward_model": {"style": "rule", "ground_truth": truth},
            "extra_info": {"index": index},
        });
        format!("{row}\n")
    };
    fs::write(
        bench.path("verl.jsonl"),
        (0..24).map(row).collect::<String>(),
    )
    .unwrap();
    "data={source='verl.jsonl', held_out=4}"
}

#[test]
fn a_verl_reward_file_scores_the_rows_of_its_source_and_its_metrics_are_logged() {
    let bench = Bench::new();
    let data = write_verl_rows(&bench);
    fs::write(bench.path("score.py"), COMPUTE_SCORE).unwrap();
    fs::write(bench.path("helper.py"), "BONUS = 2").unwrap();
    let up = |name: &str, [first, second]: [&str; 2]| {
        let path = json!(bench.path("score.py"));
        let rewards = format!(
            "reward=[{{kind='accuracy', filter=['data_source {first}']}}, \
             {{kind='python', path={path}, kwargs={{scale=3}}, filter=['data_source {second}']}}]"
        );
        let arguments = short_run(&[data, &rewards, "algorithm.prompts_per_step=16"]);
        bench.up(name, &as_strs(&arguments)).finish()
    };
    let summary = up("mixed", [r#"== "sums""#, r#"== "puzzles""#]).summary();
    for step in bench.steps("mixed") {
        let mean = |name: &str| {
            step.rewards
                .iter()
                .find(|one| one.name == name)
                .map(|one| one.mean)
        };
        assert_eq!(
            [mean("python"), mean("python/acc"), mean("python/pred")],
            [Some(6.0), Some(0.0), None]
        );
        assert!(mean("python/length").unwrap() > 0.0);
        assert!(step.rewards.iter().all(|one| one.not_judged == 0));
    }
    // A score of 6 isn't a correct answer if the function says so.
    assert_eq!(summary["accuracy_after"], 0.0, "{summary}");

    let uncovered = up("uncovered", [r#"== "sums""#, r#"== "puzzle""#]).stderr;
    assert!(
        uncovered.contains("no reward applies to this row"),
        "{uncovered}"
    );
    let unused = up("unused", [r#"== "sum""#, r#"!= "sum""#]).stderr;
    assert!(
        unused.contains("reward.0.filter: no example has"),
        "{unused}"
    );
}

#[test]
fn a_reward_function_that_never_works_ends_the_run_with_the_reason() {
    let bench = Bench::new();
    let data = write_verl_rows(&bench);
    let reward = format!(
        "reward=[{{kind='python', path={}}}]",
        json!(bench.path("score.py"))
    );
    let arguments = short_run(&[data, &reward]);
    let error = |name: &str| bench.up(name, &as_strs(&arguments)).finish().stderr;
    assert!(error("missing").contains("reward.0.path: there is no"));
    for (name, code, reason) in [
        (
            "named",
            "def score(solution_str): pass",
            "`function` to one of: score",
        ),
        (
            "raises",
            "def compute_score(**arguments): return 1 / 0",
            "ZeroDivisionError",
        ),
    ] {
        fs::write(bench.path("score.py"), code).unwrap();
        let message = error(name);
        assert!(
            message.contains(reason) && !message.contains("importlib"),
            "{message}"
        );
    }
}

#[test]
fn a_program_scores_in_a_run_and_one_that_never_starts_ends_it() {
    let bench = Bench::new();
    // The reward program returns 0.5, or null if the completion contains a 1.
    let script = "while read -r line; do\n\
        id=${line##*'\"id\":'}; id=${id%?}\n\
        text=${line%%'\"reference\"'*}\n\
        case \"$text\" in *1*) value=null;; *) value=0.5;; esac\n\
        echo \"{\\\"id\\\": $id, \\\"reward\\\": $value}\"\n\
        done\n";
    std::fs::write(bench.path("half.sh"), script).unwrap();
    let run = |name: &str, command: &str| {
        let command = format!("reward.1.command={command}");
        let settings = [
            "reward.1.kind=external",
            "reward.1.name=mine",
            &command,
            "run.steps=3",
        ];
        let settings = settings.map(|set| ["--set", set]).concat();
        bench.up(name, &settings).finish()
    };
    let path = bench.path("half.sh");
    let good = run("good", &format!("[\"sh\", \"{}\"]", path.display()));
    assert_eq!(good.summary()["steps"], 3);
    for step in bench.steps("good") {
        let mine = &step.rewards[1];
        assert_eq!((mine.name.as_str(), mine.mean), ("mine", 0.5));
        assert!((1..64).contains(&mine.not_judged), "{mine:?}");
    }
    // The script isn't executable, so it can't start without `sh`.
    let broken = run("broken", &format!("[\"{}\"]", path.display()));
    assert_eq!(broken.status, Some(1));
    for words in ["reward \"mine\"", "can't be started"] {
        assert!(broken.stderr.contains(words), "{}", broken.stderr);
    }
}
