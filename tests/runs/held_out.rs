//! Tests that a run is never evaluated on what its adapter is, or has been, trained on.

use std::{collections::BTreeSet, fs};

use tina_base::RoundId;
use tina_run::journal::JournalReader;

use crate::fixtures::{Bench, Ended};

/// Three steps train on 18 of the 24 examples.
const SMALL: &str = "--json --set run.steps=3 --set algorithm.prompts_per_step=6 \
    --set algorithm.completions_per_prompt=2 --set sampling.max_tokens=4 --set cluster.dashboard_port=0";

fn up(bench: &Bench, name: &str, options: &str) -> Ended {
    let line = format!("up run.toml --set run.name={name} {SMALL} {options}");
    bench.run(&Vec::from_iter(line.split_whitespace()))
}

/// Trains a run, which must have no caveat about its results, and returns its dataset's summary.
fn train(bench: &Bench, name: &str, options: &str) -> String {
    let ended = up(bench, name, options);
    let summary = ended.summary().to_string();
    assert!(
        !summary.contains("optimistic") && !ended.stderr.contains("optimistic"),
        "{summary}"
    );
    fs::read_to_string(bench.path(&format!("runs/{name}/problems.txt"))).unwrap()
}

fn assert_refused(ended: &Ended, words: &str) {
    assert_eq!(ended.status, Some(1), "{}", ended.stdout);
    assert!(ended.stderr.contains(words), "{}", ended.stderr);
}

fn journal(bench: &Bench, name: &str) -> JournalReader {
    let path = bench.path(&format!("runs/{name}/run.db"));
    JournalReader::open(&path).unwrap().unwrap()
}

/// An example is known by its reference answer.
fn trained(bench: &Bench, name: &str) -> BTreeSet<String> {
    let journal = journal(bench, name);
    let steps = 1..=journal.steps_done().unwrap();
    let rows = steps.flat_map(|step| journal.prompts(RoundId::train(step)).unwrap());
    rows.map(|row| row.reference).collect()
}

fn held_out(bench: &Bench, name: &str) -> BTreeSet<String> {
    let journal = journal(bench, name);
    let last = journal.evals().unwrap().pop().unwrap();
    let rows = journal.held_out_prompts(&last).unwrap().into_iter();
    rows.map(|row| row.reference).collect()
}

fn write_rows(bench: &Bench, file: &str, question: &str, numbers: impl Iterator<Item = u32>) {
    let row = |n: u32| {
        format!("{{\"question\": \"{question}\", \"answer\": \"N\"}}\n")
            .replace('N', &n.to_string())
    };
    fs::write(bench.path(file), String::from_iter(numbers.map(row))).unwrap();
}

#[test]
fn a_later_stage_or_a_fork_holds_out_only_what_its_adapter_has_not_seen() {
    let bench = Bench::new();
    train(&bench, "a", "");
    write_rows(&bench, "test.jsonl", "say N", 12..36);
    let stage = "--set lora.init_from=runs/a/adapters/latest";
    let fork = "--from a@3 --set run.steps=4";

    for (name, start, change) in [
        ("b", stage, "run.seed=6"),
        ("c", stage, "data.held_out_source=test.jsonl"),
        (
            "d",
            stage,
            "data.prompt_template={question}! --set data.held_out_seed=1",
        ),
        ("e", fork, "data.held_out_seed=1"),
        ("f", fork, "data.limit=8 --set run.seed=6"),
    ] {
        train(&bench, name, &format!("{start} --set {change}"));
        let chosen = held_out(&bench, name);
        assert_eq!(chosen.len(), 4, "{name}");
        assert!(chosen.is_disjoint(&trained(&bench, "a")), "{name}");
        assert!(chosen.is_disjoint(&trained(&bench, name)), "{name}");

        // A resume has the same split, from the run's copy of its examples and from the dataset.
        for steps in [5, 6] {
            let line =
                format!("up runs/{name}/config.toml --json --resume --set run.steps={steps}");
            bench.run(&Vec::from_iter(line.split(' '))).summary();
            assert_eq!(held_out(&bench, name), chosen, "{name}");
            fs::remove_file(bench.path(&format!("runs/{name}/prepared-examples.jsonl.gz")))
                .unwrap();
        }
    }

    let said = train(&bench, "g", &format!("{fork} --set data.held_out=10"));
    assert!(
        said.contains("6 examples are held out instead of 10"),
        "{said}"
    );
    train(&bench, "same", fork);
    assert_eq!(held_out(&bench, "same"), held_out(&bench, "a"));
}

#[test]
fn an_adapter_that_has_seen_every_example_needs_others_to_be_evaluated() {
    let bench = Bench::new();
    train(
        &bench,
        "a",
        "--set run.steps=4 --set data.held_out=0 --set eval.examples=0",
    );
    let stage = "--set lora.init_from=runs/a/adapters/latest --set run.steps=1";
    assert_refused(&up(&bench, "b", stage), "no example can be held out");

    write_rows(&bench, "test.jsonl", "say N", 30..34);
    train(
        &bench,
        "b",
        &format!("{stage} --set data.held_out_source=test.jsonl"),
    );
    train(
        &bench,
        "c",
        &format!("{stage} --set data.held_out=0 --set eval.examples=0"),
    );
}

#[test]
fn the_prompts_of_a_suite_are_not_trained_on() {
    let bench = Bench::new();
    write_rows(&bench, "suite.jsonl", "Say N.", 0..8);
    let suite = "--set eval.suites=['suite.jsonl']";
    let in_suite = BTreeSet::from_iter((0..8).map(|n| n.to_string()));

    let said = train(&bench, "a", suite);
    assert!(said.contains("left out as part of eval.suites"), "{said}");
    assert!(trained(&bench, "a").is_disjoint(&in_suite));

    let own_system = "--set data.source={unset=true} --set data.sources=[{source='problems.jsonl',system_prompt='Brief'}]";
    train(&bench, "system", &format!("{suite} {own_system}"));
    assert!(trained(&bench, "system").is_disjoint(&in_suite));

    // The run keeps its examples when the suite is gone.
    fs::remove_file(bench.path("suite.jsonl")).unwrap();
    train(
        &bench,
        "a",
        "--resume --set run.steps=5 --set eval.suites=[]",
    );
    assert!(trained(&bench, "a").is_disjoint(&in_suite));

    write_rows(&bench, "suite.jsonl", "say N", 0..8);
    train(&bench, "b", "");
    for (name, start) in [
        ("b", "--resume"),
        ("c", "--from b@3"),
        ("d", "--set lora.init_from=runs/b/adapters/latest"),
    ] {
        let ended = up(&bench, name, &format!("{start} --set run.steps=4 {suite}"));
        assert_refused(&ended, "of the 8 prompts of suite");
    }
    train(&bench, "e", &format!("--from b@0 {suite}"));
    assert!(trained(&bench, "e").is_disjoint(&in_suite));
}
