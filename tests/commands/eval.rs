//! Tests that evaluations say what their figures are made of.

use std::fs;

use serde_json::Value;

use crate::fixtures::{Bench, tina};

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
    let sets = ["run.steps=1", "data.held_out=21", "eval.examples=21"];
    let arguments: Vec<&str> = sets.iter().flat_map(|set| ["--set", set]).collect();
    let summary = bench.up("mixture", &arguments).finish().summary();
    let sources = summary["sources"].as_array().unwrap();
    let names: Vec<&Value> = sources.iter().map(|one| &one["source"]).collect();
    assert_eq!(names, ["easy/train", "hard/train"]);
    let correct =
        |one: &Value| one["accuracy"].as_f64().unwrap() * one["examples"].as_f64().unwrap();
    let overall = sources.iter().map(correct).sum::<f64>() / 21.0;
    assert!((overall - summary["accuracy_after"].as_f64().unwrap()).abs() < 1e-9);

    let db = rusqlite::Connection::open(bench.path("runs/mixture/run.db")).unwrap();
    let select = "SELECT avg(reward) FROM completions JOIN prompts USING (group_id)
                  WHERE purpose = 'train' AND instr(prompts.text, ?1)";
    let rewards = bench.steps("mixture").remove(0).sources;
    assert_eq!(rewards.len(), 2);
    for (reward, word) in rewards.iter().zip(["easy", "hard"]) {
        let mean: f64 = db.query_row(select, [word], |row| row.get(0)).unwrap();
        assert_eq!(reward.source, format!("{word}/train"));
        assert!((reward.mean - mean).abs() < 1e-9, "{reward:?} {mean}");
    }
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

/// Runs `tina eval` on the run `runs/NAME`, and returns the caveats of its report as one text.
fn eval_caveats(bench: &Bench, name: &str, options: &str) -> String {
    let mut command = tina();
    command.current_dir(bench.path(""));
    command
        .args(["eval", name, "--json"])
        .args(options.split(' '));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    report["caveats"].to_string()
}

#[test]
fn examples_that_were_trained_on_or_selected_the_adapter_are_named() {
    let bench = Bench::new();
    // The paper's prompt is longer than the tiny model's context, unless the context is raised.
    let config = fs::read_to_string(bench.path("model/config.json")).unwrap();
    let config = config.replace(":256", ":1024");
    fs::write(bench.path("model/config.json"), config).unwrap();
    let sets = ["--set", "run.steps=2", "--set", "eval.every=1"];
    bench.up("seen", &sets).finish().summary();
    for style in ["config", "paper"] {
        let options = format!("--suite problems.jsonl --adapter latest --prompt {style}");
        let caveats = eval_caveats(&bench, "seen", &options);
        assert!(
            caveats.contains("trained on 16 of the 24 prompts"),
            "{caveats}"
        );
    }
    write_questions(&bench, "new.jsonl", (0..4).map(|row| format!("new {row}")));
    assert_eq!(
        eval_caveats(&bench, "seen", "--suite new.jsonl --limit 4"),
        "null"
    );
    let caveats = eval_caveats(&bench, "seen", "--suite new.jsonl --limit 2");
    assert!(
        caveats.contains("--limit stopped at row 2 of new"),
        "{caveats}"
    );
    let caveats = eval_caveats(&bench, "seen", "--adapter best");
    assert!(caveats.contains("was selected among 2"), "{caveats}");
    let is_selected = |step: &&str| {
        eval_caveats(&bench, "seen", &format!("--adapter {step}")).contains("was selected")
    };
    let selected: Vec<&str> = ["1", "2"].into_iter().filter(is_selected).collect();
    assert_eq!(selected.len(), 1);
    assert!(caveats.contains(&format!("(step {})", selected[0])));

    let mut export = tina();
    export.current_dir(bench.path(""));
    export.args("export runs/seen --adapter best --format peft --out exported".split(' '));
    assert!(export.status().unwrap().success());
    let card = fs::read_to_string(bench.path("exported/README.md")).unwrap();
    assert!(card.contains("was selected among 2"), "{card}");

    // The paper's prompt doesn't use the template, whose field this suite lacks.
    let options = "--suite new.jsonl --prompt paper --set data.prompt_template={question}{hint}";
    let caveats = eval_caveats(&bench, "seen", options);
    assert!(caveats.contains("of new is unknown"), "{caveats}");
}

#[test]
fn a_reward_program_that_fails_or_changes_qualifies_the_figures() {
    let bench = Bench::new();
    let program = "import json, sys\nfor line in sys.stdin:\n    request = json.loads(line)\n    \
                   reward = None if request['step'] == 0 else 1\n    \
                   print(json.dumps({'id': request['id'], 'reward': reward}), flush=True)\n";
    fs::write(bench.path("reward.py"), program).unwrap();
    let reward = "reward=[{kind='external', command=['python3', 'reward.py']}]";
    let sets = ["--set", "run.steps=1", "--set", reward];
    let summary = bench.up("outage", &sets).finish().summary();
    let expected = "100 % of the held-out completions before training could not be scored";
    assert!(
        summary["caveats"].to_string().contains(expected),
        "{summary}"
    );

    let mut export = tina();
    export.current_dir(bench.path(""));
    export.args([
        "export",
        "runs/outage",
        "--format",
        "peft",
        "--out",
        "exported",
    ]);
    assert!(export.status().unwrap().success());
    let card = fs::read_to_string(bench.path("exported/README.md")).unwrap();
    assert!(card.contains(expected), "{card}");

    let evaluate = || {
        let line = ["eval", "outage", "--adapter", "base,latest", "--json"];
        bench.run(&line).summary()
    };
    assert_eq!(evaluate()["changes"][0]["result"], "unscored");
    fs::write(bench.path("reward.py"), program.replace("None", "0")).unwrap();
    assert_eq!(evaluate()["changes"][0]["result"], "better");
}

/// Exports a run's latest adapter, and returns its model card.
fn card_of(bench: &Bench, name: &str) -> String {
    let mut export = tina();
    export.current_dir(bench.path(""));
    export.args(["export", name, "--out", &format!("{name}-export")]);
    export.args(["--adapter", "latest", "--format", "peft"]);
    assert!(export.status().unwrap().success());
    fs::read_to_string(bench.path(&format!("{name}-export/README.md"))).unwrap()
}

#[test]
fn held_out_examples_that_an_earlier_stage_trained_on_are_named() {
    let bench = Bench::new();
    write_questions(&bench, "old.jsonl", (0..4).map(|row| format!("old {row}")));
    write_questions(
        &bench,
        "other.jsonl",
        (0..4).map(|row| format!("other {row}")),
    );
    write_questions(&bench, "held.jsonl", (1..5).map(|row| format!("old {row}")));
    let train = |name: &str, sets: &[&str]| {
        let sets = ["run.steps=1"].iter().chain(sets);
        let arguments: Vec<&str> = sets.flat_map(|set| ["--set", *set]).collect();
        bench.up(name, &arguments).finish().summary()
    };
    let start = |name: &str| {
        let adapter = bench.path(&format!("runs/{name}/adapters/latest"));
        format!("lora.init_from={adapter:?}")
    };
    train(
        "first",
        &["data.source=old.jsonl", "data.held_out_source=other.jsonl"],
    );
    let second = train("second", &[&start("first")]);
    assert!(!second["caveats"].to_string().contains("lora.init_from"));

    // The third run inherits the overlap through the second.
    let third = train(
        "third",
        &[
            &start("second"),
            "data.held_out_source=held.jsonl",
            "data.deduplicate=false",
        ],
    );
    let expected = "lora.init_from was trained on 3 of the 4 held-out examples";
    assert!(third["caveats"].to_string().contains(expected), "{third}");
    assert!(card_of(&bench, "third").contains(expected));
    assert!(eval_caveats(&bench, "third", "--adapter latest").contains(expected));
    let caveats = eval_caveats(&bench, "third", "--adapter latest --suite old.jsonl");
    assert!(caveats.contains("4 of the 4 prompts of old"), "{caveats}");
}

#[test]
fn the_card_has_both_stages_the_warnings_and_the_settings() {
    let bench = Bench::new();
    // No completion matches this pattern, so the RL steps have no learning signal.
    let reward = "reward=[{kind='regex', pattern='a{99}'}]";
    let sets = [
        "run.steps=4",
        "sft.steps=1",
        "lora.alpha=7",
        "sampling.max_tokens=16",
        reward,
    ];
    let arguments: Vec<&str> = sets.iter().flat_map(|set| ["--set", set]).collect();
    bench.up("both", &arguments).finish().summary();
    let card = card_of(&bench, "both");
    for words in [
        "tags: [sft, grpo, lora, tina]",
        "supervised fine-tuning and then reinforcement learning",
        "| accuracy after SFT | 0.0 %",
        "learning signal",
        "    lora.alpha = 7.0\n",
    ] {
        assert!(card.contains(words), "{words}: {card}");
    }
}
