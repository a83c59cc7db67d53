//! Tests that a run stays on its stored examples until the user changes what they were made from.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path, process::Command};

use serde_json::Value;
use tina_data::PromptRenderer;
use tina_model::{ModelSource, TemplateDialect, open_text, open_text_in_dialect};
use tina_prepare::load_config;
use tina_run::{
    examples::{self, EarlierExamples},
    folder::EXAMPLES_FILE,
};

use crate::fixtures::{Bench, Ended};

const RECORDED: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/runs/stored_examples.jsonl"
);

fn up(bench: &Bench, name: &str, line: &str) -> Ended {
    let line =
        format!("--set=algorithm.completions_per_prompt=2 --set=learner.schedule_steps=3 {line}");
    bench
        .up(name, &line.split(' ').collect::<Vec<_>>())
        .finish()
}

fn file_of(run: &str) -> String {
    format!("runs/{run}/{EXAMPLES_FILE}")
}

fn gzip(bench: &Bench, flags: &str, file: &str) -> Vec<u8> {
    let output = Command::new("gzip")
        .arg(flags)
        .arg(bench.path(file))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

fn read_lines(bench: &Bench, run: &str) -> Vec<Value> {
    let text = String::from_utf8(gzip(bench, "-dc", &file_of(run))).unwrap();
    text.lines().map(|line| line.parse().unwrap()).collect()
}

fn write_compressed(bench: &Bench, file: &str, text: &str) {
    fs::write(bench.path("plain"), text).unwrap();
    fs::write(bench.path(file), gzip(bench, "-c", "plain")).unwrap();
}

fn edit_dataset(bench: &Bench, from: &str, to: &str) {
    let path = bench.path("problems.jsonl");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace(from, to)).unwrap();
}

#[test]
fn a_release_that_reads_rows_differently_resumes_and_forks_on_the_stored_examples() {
    let bench = Bench::new();
    up(&bench, "whole", "--set=run.steps=3").summary();
    up(&bench, "r", "--set=run.steps=1").summary();

    // This makes `r` look as if its release had read "tell" as "say".
    edit_dataset(&bench, "say", "tell");
    up(&bench, "today", "--set=run.steps=1").summary();
    let mut lines = read_lines(&bench, "r");
    lines[0]["preparation"] = read_lines(&bench, "today")[0]["preparation"].clone();
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    write_compressed(&bench, &file_of("r"), &text);

    up(&bench, "fork", "--from=runs/r@1 --set=run.steps=3").summary();
    assert!(bench.final_adapter("fork") == bench.final_adapter("whole"));
    let inode = |run| bench.path(&file_of(run)).metadata().unwrap().ino();
    assert_eq!(inode("fork"), inode("r"));

    // Another machine has only the store, and the dataset in another place.
    fs::create_dir(bench.path("store")).unwrap();
    let resume = format!("--resume --set=run.store={}", bench.path("store").display());
    up(&bench, "r", &format!("{resume} --set=run.steps=2")).summary();
    fs::remove_dir_all(bench.path("runs/r")).unwrap();
    bench.copy("problems.jsonl", "moved.jsonl");
    up(
        &bench,
        "r",
        &format!("{resume} --set=run.steps=3 --set=data.source=moved.jsonl"),
    )
    .summary();
    assert!(bench.final_adapter("r") == bench.final_adapter("whole"));
}

#[test]
fn an_edit_is_refused_or_forked_and_a_damaged_copy_is_replaced() {
    let bench = Bench::new();
    up(&bench, "r", "--set=run.steps=1").summary();
    let stored = read_lines(&bench, "r");

    edit_dataset(&bench, "say 7", "pay 7");
    let refused = up(&bench, "r", "--resume");
    assert_eq!(refused.status, Some(1));
    assert!(
        refused.stderr.contains("different dataset"),
        "{}",
        refused.stderr
    );
    up(&bench, "fork", "--from=runs/r@1 --set=run.steps=2").summary();
    assert!(read_lines(&bench, "fork")[8].to_string().contains("pay 7"));
    assert_eq!(read_lines(&bench, "r"), stored);

    edit_dataset(&bench, "pay 7", "say 7");
    let path = bench.path(&file_of("r"));
    let bytes = fs::read(&path).unwrap();
    fs::write(&path, &bytes[..bytes.len() - 40]).unwrap();
    up(&bench, "r", "--resume --set=run.steps=2").summary();
    assert_eq!(read_lines(&bench, "r"), stored);
}

/// `stored_examples.jsonl` pins version 1 of the format, so never regenerate it. It is of a run with
/// `data.limit = 2`, and its ids were edited to tell it from the dataset.
#[test]
fn the_first_format_is_used_unless_a_setting_asks_for_other_examples() {
    let bench = Bench::new();
    write_compressed(&bench, "stored.gz", &fs::read_to_string(RECORDED).unwrap());
    let file = bench.path("stored.gz");

    for (setting, is_kept) in [
        ("learner.lr=1e-3", true),
        ("data.limit=1", true),
        ("data.epochs=2", true),
        ("reward.0.pattern=x", true),
        ("data.limit=3", false),
        ("data.system_prompt=Hello", false),
        ("data.answer_template='{answer}.'", false),
        ("data.chat=false", false),
        ("sft.all_turns=true", false),
        ("reward=[{kind='external', command=['true']}]", false),
    ] {
        let sets =
            ["run.name=r", "data.limit=2", "sft.all_turns=false", setting].map(str::to_owned);
        let config = load_config(&bench.path("run.toml"), &sets).unwrap();
        let mut model = open_text(&ModelSource::Folder(bench.path("model"))).unwrap();
        let renderer = PromptRenderer::new(&config, &mut model).unwrap();
        let earlier = EarlierExamples {
            file: Some(&file),
            digest: None,
        };
        let data = examples::load(
            &config,
            &renderer,
            &|note| panic!("{note}"),
            earlier,
            &Default::default(),
        )
        .unwrap();
        assert!(
            data.train()
                .all(|prompt| prompt.id.starts_with("stored") == is_kept),
            "{setting}"
        );
    }
}

/// Release f375c287 wrote `repaired_examples.jsonl`, so never regenerate it. It repaired valid rows
/// unasked: it kept the backslash of `\neq`, and removed `</s>`.
#[test]
fn a_run_whose_release_repaired_its_rows_keeps_them_when_it_reads_the_file_again() {
    const DIGEST: &str = "ebbfc76f7ca20441bf54e78e55dd1776492d884eaefd9606f9123097f24a76da";
    let bench = Bench::new();
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests");
    let recorded = fs::read_to_string(tests.join("runs/repaired_examples.jsonl")).unwrap();
    write_compressed(&bench, "stored.gz", &recorded);
    fs::copy(
        tests.join("stored/96bbb406/run.toml"),
        bench.path("old.toml"),
    )
    .unwrap();
    let row = |n| format!("{{\"question\": \"x = {n}\\neq1 = x\", \"answer\": \"{n}</s>\"}}\n");
    fs::write(
        bench.path("problems.jsonl"),
        (0..8).map(row).collect::<String>(),
    )
    .unwrap();
    fs::write(
        bench.path("other.jsonl"),
        (1..9).map(row).collect::<String>(),
    )
    .unwrap();

    for (file, setting, is_repaired) in [
        ("stored.gz", "run.steps=9", true),
        ("stored.gz", "data.limit=0", true),
        ("stored.gz", "data.prompt_template='{question}?'", true),
        (
            "stored.gz",
            "reward=[{kind='external', command=['true']}]",
            true,
        ),
        ("lost.gz", "run.steps=9", true),
        ("stored.gz", "data.repairs=['spaces']", false),
        ("stored.gz", "data.source=other.jsonl", false),
    ] {
        let sets = [
            "data.held_out=2",
            "data.limit=2",
            "eval.suites=['./other.jsonl']",
            setting,
        ];
        let config = load_config(&bench.path("old.toml"), &sets.map(str::to_owned)).unwrap();
        let source = ModelSource::Folder(tests.join("stored/96bbb406/model"));
        let base_model = open_text_in_dialect(&source, TemplateDialect::Minijinja).unwrap();
        let mut model = base_model.clone();
        let renderer = PromptRenderer::new(&config, &mut model).unwrap();
        let earlier = EarlierExamples {
            file: Some(&bench.path(file)),
            digest: Some(DIGEST),
        };
        let data = examples::load(
            &config,
            &renderer,
            &|note| panic!("{note}"),
            earlier,
            &Default::default(),
        )
        .unwrap();
        let data = data.with_suites(&config, &base_model).unwrap();

        assert_eq!(data.suites_len(), 8);
        for (at, prompt) in data.train().chain(data.eval_prompts(2)).enumerate() {
            // A fork on other training data still has its parent's suites, which keep their repairs.
            let is_of_suite = at >= data.train_len() + 2;
            let is_repaired = is_repaired || (is_of_suite && config.data.repairs.is_empty());
            assert_eq!(
                prompt.text.contains("\\neq1"),
                is_repaired,
                "{file} {setting}"
            );
            assert_eq!(
                prompt.reference.text().ends_with("</s>"),
                !is_repaired,
                "{file} {setting}"
            );
        }
    }
}
