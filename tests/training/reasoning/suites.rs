//! Tests benchmarks and test sets, in `tina eval` and during training. The model always answers 12.

use std::fs;

use serde_json::{Value, json};
use tina_base::RoundId;
use tina_proto::v1::EvalRecord;
use tina_run::journal::JournalReader;

use super::scripted::{END, Scripted, TagTokens, Template};
use crate::fixtures::{Bench, Ended, hub};

/// The model never writes the format that this reward wants.
const CONFIG: &str = r##"
    run = {name = "a", steps = 2, max_steps_without_signal = 0}
    model.source = "model"
    lora.rank = 4
    data = {source = "problems.jsonl", held_out = 2, system_prompt = "Use hashes."}
    sampling.max_tokens = 8
    algorithm = {prompts_per_step = 1, completions_per_prompt = 2}
    eval = {every = 1, suite_dir = "."}
    cluster = {listen = "127.0.0.1:0", dashboard_port = 0}
    reward = [{kind = "regex", pattern = "#+ 12"}]
"##;

fn write_rows(bench: &Bench, name: &str, rows: impl IntoIterator<Item = Value>) {
    let path = bench.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let lines: String = rows.into_iter().map(|row| format!("{row}\n")).collect();
    fs::write(path, lines).unwrap();
}

fn write_problems(bench: &Bench, name: &str, answers: &[u32]) {
    let rows = answers.iter().enumerate().map(|(at, answer)| {
        json!({"problem": format!("{name} {at}?"), "answer": answer, "solution": "It isn't $\\boxed{2}$."})
    });
    write_rows(bench, name, rows);
}

fn bench() -> Bench {
    let bench = Bench::new();
    Scripted::new(Template::Plain, TagTokens::Characters)
        .write(&bench, &["It is $\\boxed{12}$.", END]);
    fs::write(bench.path("run.toml"), CONFIG).unwrap();
    write_problems(&bench, "aime24.jsonl", &[12, 12, 12, 7]);
    write_problems(&bench, "amc23.jsonl", &[7, 12]);
    bench
}

fn attempt(bench: &Bench, command: &str, sets: &[&str]) -> Ended {
    let sets = sets.iter().flat_map(|set| ["--set", set]);
    bench.run(&command.split(' ').chain(sets).collect::<Vec<_>>())
}

/// Returns all that a successful command prints.
fn run(bench: &Bench, command: &str, sets: &[&str]) -> String {
    let ended = attempt(bench, command, sets);
    assert_eq!(ended.status, Some(0), "{command}: {}", ended.stderr);
    ended.stdout + &ended.stderr
}

fn evaluate(bench: &Bench, arguments: &str, sets: &[&str]) -> Value {
    attempt(
        bench,
        &format!("eval {arguments} --adapter base --json"),
        sets,
    )
    .summary()
}

/// Returns a report's pass@1 by the name of each suite.
fn accuracies(report: &Value) -> Value {
    let suites = report["adapters"][0]["suites"].as_array().unwrap().iter();
    suites
        .map(|one| {
            (
                one["suite"].as_str().unwrap(),
                one["pass_at_1"]["value"].clone(),
            )
        })
        .collect()
}

fn journal(bench: &Bench, name: &str) -> JournalReader {
    JournalReader::open(&bench.path(&format!("runs/{name}/run.db")))
        .unwrap()
        .unwrap()
}

/// Returns each evaluation's suites with their pass@1, such as `aime24 0.75, amc23 0.50`.
fn curves(bench: &Bench, name: &str) -> Vec<String> {
    journal(bench, name)
        .evals()
        .unwrap()
        .iter()
        .map(suite_results)
        .collect()
}

fn suite_results(eval: &EvalRecord) -> String {
    let results = eval
        .suites
        .iter()
        .map(|one| format!("{} {:.2}", one.name, one.pass_at_k[0].value));
    results.collect::<Vec<_>>().join(", ")
}

#[test]
fn a_benchmark_is_scored_by_neither_the_task_nor_the_reward_of_a_run() {
    let bench = bench();
    let sets = ["data.task=text", "reward=[{kind='metric'}]"];
    let report = evaluate(&bench, "run.toml --suite aime24", &sets);
    assert_eq!(accuracies(&report), json!({"aime24": 0.75}));

    run(&bench, "up run.toml", &sets);
    for prompt in ["paper", "config"] {
        let report = evaluate(
            &bench,
            &format!("runs/a --suite aime24 --prompt {prompt}"),
            &[],
        );
        assert_eq!(accuracies(&report), json!({"aime24": 0.75}));
        assert_eq!(report["reward"], "accuracy");
    }

    let report = evaluate(&bench, "runs/a --suite held-out,aime24", &[]);
    assert_eq!(
        accuracies(&report),
        json!({"held-out": 0.0, "aime24": 0.75})
    );
    let suites = &report["adapters"][0]["suites"];
    assert!(suites[0]["metrics"].is_array() && suites[1]["metrics"].is_null());
}

#[test]
fn a_foreign_file_names_the_reward_that_scores_it_and_the_papers_prompt_replaces_that() {
    let bench = bench();
    write_problems(&bench, "olympiad.jsonl", &[12]);
    run(&bench, "up run.toml", &[]);

    let report = evaluate(&bench, "runs/a --suite olympiad.jsonl,aime24", &[]);
    assert_eq!(
        accuracies(&report),
        json!({"olympiad": 0.0, "aime24": 0.75})
    );
    assert!(report["caveats"].to_string().contains("use --prompt paper"));
    let report = evaluate(&bench, "runs/a --suite olympiad.jsonl --prompt paper", &[]);
    assert_eq!(accuracies(&report), json!({"olympiad": 1.0}));
}

#[test]
fn files_have_their_own_names_columns_and_caveats() {
    let bench = bench();
    write_problems(&bench, "first/test.jsonl", &[12]);
    let listed =
        json!({"problem": "24 / 2?", "answer": ["12"], "solution": "Divide by $\\boxed{2}$."});
    write_rows(&bench, "second/test.jsonl", [listed.clone()]);
    write_rows(&bench, "minerva.jsonl", [listed]);

    let arguments = "run.toml --suite first/test.jsonl,second/test.jsonl,minerva";
    let report = evaluate(&bench, arguments, &["data.answer_field=solution"]);
    assert_eq!(
        accuracies(&report),
        json!({"first/test": 1.0, "second/test": 1.0, "minerva": 1.0})
    );
    for words in [
        "first/test is scored against its column",
        "aren't comparable with the paper's",
    ] {
        assert!(report["caveats"].to_string().contains(words), "{report}");
    }
}

#[test]
fn a_program_scores_a_file_like_its_training_set_and_never_sees_a_benchmark() {
    let bench = bench();
    let rows = (10..14).map(|target| {
        let prompt = json!([{"role": "user", "content": format!("Make {target}.")}]);
        json!({"prompt": prompt, "reward_model": {"ground_truth": {"target": target, "numbers": [1, 2]}}})
    });
    write_rows(&bench, "problems.jsonl", rows);
    let program = "def reward(completions, reward_model, **kwargs):\n    \
        return [float(str(row['ground_truth']['target']) in str(text)) for text, row in zip(completions, reward_model)]\n";
    fs::write(bench.path("reward.py"), program).unwrap();
    let sets = [
        "reward=[{kind='python', path='reward.py', function='reward'}]",
        "data.task=answer",
        "data.question_field=prompt",
        "data.answer_field=reward_model.ground_truth",
        "data.deduplicate=false",
        "eval.suites=['aime24', 'problems.jsonl']",
    ];

    let output = run(&bench, "up run.toml", &sets);
    assert_eq!(curves(&bench, "a"), ["aime24 0.75, problems 0.25"; 3]);
    assert!(
        output.contains("training set has 2 of the 4 prompts of problems"),
        "{output}"
    );
    let report = evaluate(&bench, "runs/a --suite problems.jsonl", &[]);
    assert_eq!(accuracies(&report), json!({"problems": 0.25}));
}

#[test]
fn each_suite_of_a_pipelined_run_is_reported_everywhere_on_all_its_rows() {
    let bench = bench();
    write_problems(&bench, "large_v1.5.jsonl", &[12; 120]);
    let sets = [
        "eval.suites=['aime24', 'large_v1.5']",
        "eval.samples=2",
        "eval.temperature=0.5",
        "algorithm.max_staleness=1",
        "run.trackers=['tensorboard']",
    ];
    let output = run(&bench, "up run.toml", &sets);
    assert_eq!(curves(&bench, "a"), ["aime24 0.75, large_v1.5 0.00"; 3]);

    let log = fs::read_to_string(bench.path("runs/a/logs/coordinator.log")).unwrap();
    for text in [output, log, run(&bench, "status runs/a", &[])] {
        for words in ["pass@1 75.0 %", "pass@2 75.0 %", "120 examples"] {
            assert!(text.contains(words), "{words}: {text}");
        }
    }
    let mut files = fs::read_dir(bench.path("runs/a/tensorboard")).unwrap();
    let events = fs::read(files.next().unwrap().unwrap().path()).unwrap();
    assert!(String::from_utf8_lossy(&events).contains("eval/suites/aime24/pass_at_k/2"));

    let journal = journal(&bench, "a");
    let last = journal.evals().unwrap().pop().unwrap();
    assert_eq!((last.problems, last.accuracy), (2, 0.0));
    for prompt in journal.prompts(RoundId::eval(2)).unwrap() {
        let is_benchmark = prompt.example_id.starts_with("aime24/");
        assert_eq!(prompt.text.contains("\\boxed{ANSWER}"), is_benchmark);
        assert_eq!(prompt.text.contains("Use hashes."), !is_benchmark);
    }
}

#[test]
fn suites_change_neither_training_nor_the_held_out_results() {
    let bench = Bench::new();
    write_problems(&bench, "test.jsonl", &[1, 2, 3]);
    let results = [("a", "[]"), ("b", "['test.jsonl']")].map(|(name, suites)| {
        let sets: [&str; 5] = [
            &format!("run.name={name}"),
            &format!("eval.suites={suites}"),
            "run.steps=3",
            "eval.every=1",
            "eval.temperature=1",
        ];
        run(&bench, "up run.toml", &sets);
        let evals = journal(&bench, name).evals().unwrap().into_iter();
        let held_out: Vec<_> = evals
            .map(|one| (one.accuracy, one.completion_tokens_mean))
            .collect();
        let best = fs::read_link(bench.path(&format!("runs/{name}/adapters/best"))).unwrap();
        (held_out, best, bench.final_adapter(name))
    });
    assert!(results[0] == results[1]);
}

#[test]
fn the_list_may_change_in_the_middle_of_an_evaluation_and_in_a_fork() {
    let bench = bench();
    run(&bench, "up run.toml", &["eval.suites=['aime24']"]);
    // The coordinator died just before it recorded the last evaluation.
    let db = rusqlite::Connection::open(bench.path("runs/a/run.db")).unwrap();
    db.execute("DELETE FROM evals WHERE step = 2", []).unwrap();
    drop(db);

    let output = run(
        &bench,
        "up run.toml --resume",
        &["eval.suites=['amc23', 'aime24']"],
    );
    assert!(output.contains("the suite amc23 is new"), "{output}");
    assert_eq!(
        curves(&bench, "a"),
        ["aime24 0.75", "aime24 0.75", "amc23 0.50, aime24 0.75"]
    );

    write_problems(&bench, "aime24.jsonl", &[12]);
    let output = run(
        &bench,
        "up run.toml --from runs/a@1",
        &["run.name=b", "eval.suites=['aime24']", "data.limit=5"],
    );
    assert!(
        output.contains("the suite aime24 now has other prompts"),
        "{output}"
    );
    assert_eq!(
        curves(&bench, "b"),
        ["aime24 0.75", "aime24 0.75", "aime24 1.00"]
    );
    for name in ["a", "b"] {
        assert!(
            journal(&bench, name)
                .evals()
                .unwrap()
                .iter()
                .all(|eval| !eval.superseded)
        );
    }
}

#[test]
fn a_suite_is_downloaded_from_the_hub() {
    let bench = bench();
    let commit = "a".repeat(40);
    write_problems(&bench, &format!("hub/{commit}/test.jsonl"), &[12, 7]);
    fs::write(bench.path("hub/main"), commit).unwrap();
    let url = hub::start(bench.path("hub"));
    let cache = bench.path("cache").display().to_string();

    let sets = [
        "--set",
        "eval.suites=['hf:org/olympiad:test.jsonl']",
        "--set",
        "eval.suite_prompt=paper",
    ];
    let environment = [
        ("HF_ENDPOINT", &*url),
        ("HF_HOME", &*cache),
        ("HF_HUB_CACHE", &*cache),
    ];
    let summary = bench.up_with("a", &sets, &environment).finish().summary();
    assert_eq!(summary["suites"][0]["name"], "org/olympiad");
    assert_eq!(summary["suites"][0]["pass_at_k"][0]["value"], 0.5);
}

#[test]
fn unusable_suites_are_refused_before_training() {
    let bench = bench();
    for (set, words) in [
        ("eval.suites=['aime42']", "suites are aime24, aime25"),
        ("eval.suites=['aime24', 'aime24.jsonl']", "listed twice"),
        ("eval.suites=['held-out']", "remove it from eval.suites"),
        ("eval.suite_dir=typo", "correct eval.suite_dir"),
        ("eval.examples=0", "along with the held-out examples"),
        ("eval.max_tokens=16200", "the longest prompt of aime24"),
    ] {
        let ended = attempt(&bench, "up run.toml", &["eval.suites=['aime24']", set]);
        assert!(
            ended.status != Some(0) && ended.stderr.contains(words),
            "{set}: {}",
            ended.stderr
        );
    }
}

#[test]
fn a_final_answer_is_preferred_to_a_worked_solution_in_published_layouts() {
    let bench = bench();
    let solution = "First we get $\\boxed{2}$.";
    let conversation = json!([{"role": "user", "content": "3 * 4?"}]);
    let rows = [
        json!({"question": "2 * 6?", "solution": [solution], "final_answer": ["$12$"]}),
        json!({"problem": "6 * 2?", "solution": solution, "ground_truth": "012"}),
        json!({"problem": conversation, "solution": solution, "reward_model": {"ground_truth": 12.0}}),
    ];
    write_rows(&bench, "AIME25.jsonl", rows);

    let sets = [
        "data.task=text",
        "reward=[{kind='metric'}]",
        "sampling.stop=['Q:']",
    ];
    let report = evaluate(&bench, "run.toml --suite AIME25.jsonl", &sets);
    assert_eq!(accuracies(&report), json!({"AIME25": 1.0}));
    assert!(
        report["caveats"]
            .to_string()
            .contains("the run's sampling.stop")
    );
}
