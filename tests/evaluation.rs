//! Tests that evaluations say what their figures are made of.

use std::fs;

use serde_json::Value;

use crate::support::Bench;

fn write_questions(bench: &Bench, name: &str, questions: impl Iterator<Item = String>) {
    let row = |question| format!("{{\"question\": \"{question}\", \"answer\": \"1\"}}\n");
    let path = bench.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, questions.map(row).collect::<String>()).unwrap();
}

#[test]
fn repeated_rows_are_completions_of_one_example_and_they_vote() {
    let bench = Bench::new();
    write_questions(
        &bench,
        "repeated.jsonl",
        (0..12).map(|row| format!("say {}", row % 3)),
    );
    let options = "--suite repeated.jsonl --adapter base --prompt config --max-tokens 8";
    let options: Vec<&str> = options.split(' ').collect();
    let report = bench.eval("none", "out", &options).finish().summary();
    let suite = &report["adapters"][0]["suites"][0];
    assert_eq!([&suite["problems"], &suite["repeated_rows"]], [3, 9]);
    assert_eq!(
        [&suite["pass_at_k"][2]["k"], &suite["maj_at_k"][0]["k"]],
        [4, 4]
    );
    let text = fs::read_to_string(bench.path("out/report.md")).unwrap();
    assert!(text.contains("9 rows of repeated repeat"), "{text}");
}

#[test]
fn a_mixture_has_an_accuracy_for_each_dataset_even_if_their_files_have_one_name() {
    let bench = Bench::new();
    for folder in ["easy", "hard"] {
        let questions = (0..20).map(|row| format!("{folder} {row}"));
        write_questions(&bench, &format!("{folder}/train.jsonl"), questions);
    }
    let config = fs::read_to_string(bench.path("run.toml")).unwrap();
    let sources = "sources = [{source = 'easy/train.jsonl'}, {source = 'hard/train.jsonl'}]";
    let config = config.replace("source = \"problems.jsonl\"", sources);
    fs::write(bench.path("run.toml"), config).unwrap();
    let sets = ["run.steps=1", "data.held_out=21", "eval.problems=21"];
    let arguments: Vec<&str> = sets.iter().flat_map(|set| ["--set", set]).collect();
    let summary = bench.up("mixture", &arguments).finish().summary();
    let sources = summary["sources"].as_array().unwrap();
    let names: Vec<&Value> = sources.iter().map(|one| &one["source"]).collect();
    assert_eq!(names, ["easy/train", "hard/train"]);
    let correct =
        |one: &Value| one["accuracy"].as_f64().unwrap() * one["examples"].as_f64().unwrap();
    let overall = sources.iter().map(correct).sum::<f64>() / 21.0;
    assert!((overall - summary["accuracy_after"].as_f64().unwrap()).abs() < 1e-9);
}

#[test]
fn held_out_rows_that_are_left_out_are_counted() {
    let bench = Bench::new();
    let questions = (0..6).map(|row| format!("{} {row}", "long".repeat(row / 4 * 50)));
    write_questions(&bench, "long.jsonl", questions);
    let sets = [
        "run.steps=1",
        "data.held_out_source=long.jsonl",
        "data.max_prompt_tokens=100",
    ];
    let arguments: Vec<&str> = sets.iter().flat_map(|set| ["--set", set]).collect();
    bench.up("long", &arguments).finish().summary();
    let text = fs::read_to_string(bench.path("runs/long/problems.txt")).unwrap();
    assert!(
        text.contains("long.jsonl: 6 rows, 2 left out for their length"),
        "{text}"
    );
}
