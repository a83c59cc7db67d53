//! Tests tasks from the command line: what `tina init` recognizes, and what runs report.

use std::fs;

use serde_json::Value;

use crate::fixtures::{Bench, tina};

/// Runs a command in the test folder, and returns its stdout and stderr if it succeeds.
fn run(bench: &Bench, command: &str) -> (String, String) {
    let mut tina = tina();
    tina.current_dir(bench.path("")).args(command.split(' '));
    let output = tina.output().unwrap();
    let [out, errors] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success(), "{command}: {errors}");
    (out, errors)
}

fn last_json(bench: &Bench, command: &str) -> Value {
    let (out, _) = run(bench, command);
    serde_json::from_str(out.lines().last().unwrap()).unwrap()
}

/// Writes a dataset and its config, and returns what `tina init` printed. `rows` is repeated 40
/// times, with its number in place of `{n}`.
fn init(bench: &Bench, file: &str, header: &str, rows: &str) -> String {
    let rows = (0..40).map(|n| rows.replace("{n}", &(n * 7 % 40 + 10).to_string()) + "\n");
    fs::write(
        bench.path(file),
        header.to_owned() + &rows.collect::<String>(),
    )
    .unwrap();
    run(
        bench,
        &format!("init {file} --model model --out t.toml --overwrite"),
    )
    .0
}

#[test]
fn init_takes_the_training_split_of_a_folder_and_later_commands_read_the_same() {
    let bench = Bench::new();
    fs::create_dir(bench.path("reviews")).unwrap();
    for (split, count) in [("train", 40), ("test", 8)] {
        let row = |n: usize| {
            format!(
                "<row><text>Soup {n} was fine</text><mood>{}</mood></row>",
                ["up", "down"][n % 2]
            )
        };
        let rows: String = (0..count).map(row).collect();
        fs::write(
            bench.path(&format!("reviews/{split}.xml")),
            format!("<all>{rows}</all>"),
        )
        .unwrap();
    }
    let (shown, _) = run(&bench, "init reviews --model model");
    for words in [
        "only reviews/train.xml is trained on",
        "answer: \"mood\"",
        "tina up reviews.toml",
    ] {
        assert!(shown.contains(words), "{words}: {shown}");
    }
    assert!(
        run(&bench, "data reviews.toml")
            .0
            .contains("30 to train on")
    );
}

#[test]
fn a_task_is_measured_in_training_in_evaluations_and_on_the_card_and_can_be_a_reward() {
    let bench = Bench::new();
    init(
        &bench,
        "a.csv",
        "input,output\n",
        "is it {n} now,Is it {n} now?",
    );
    let short = "--set sft.steps=2 --set run.steps=3 --set eval.every=2 --set algorithm.completions_per_prompt=2";
    let summary = last_json(&bench, &format!("up t.toml {short}"));
    // The input lacks a capital and a question mark of the target's 13 characters.
    for metrics in [&summary["metrics_before"], &summary["metrics_after"]] {
        let of_input = metrics["cer_of_input"].as_f64().unwrap();
        assert!((of_input - 2.0 / 13.0).abs() < 1e-12, "{summary}");
        assert!(metrics["cer"].as_f64().unwrap() > 0.5, "{summary}");
    }
    let steps = bench.steps("t");
    let losses: Vec<bool> = steps
        .iter()
        .map(|step| step.learner.unwrap().held_out_loss.is_some())
        .collect();
    assert_eq!(losses, [false, true, false]);
    assert_eq!(steps[2].rewards[0].name, "error_rate");

    fs::write(bench.path("test.csv"), "input,output\nis it,Is it\n").unwrap();
    let (report, _) = run(&bench, "eval runs/t --suite test.csv --json");
    let report: Value = serde_json::from_str(&report).unwrap();
    let metrics = report["adapters"][0]["suites"][0]["metrics"]
        .as_array()
        .unwrap();
    let of_input = metrics.iter().find(|one| one["name"] == "cer_of_input");
    assert_eq!(of_input.unwrap()["value"], 0.2);

    run(&bench, "export runs/t --out out");
    let card = fs::read_to_string(bench.path("out/README.md")).unwrap();
    assert!(card.contains("CER of the unchanged input 15.4"), "{card}");
}

#[test]
fn every_reply_of_a_conversation_is_trained_on_and_nothing_else() {
    let bench = Bench::new();
    let text = r#"{"text": "Human: Room {n}?\n\nAssistant: Free.\n\nHuman: Sure?\n\nAssistant: Yes, it is."}"#;
    let shown = init(&bench, "a.jsonl", "", text);
    assert!(shown.contains("30 examples to train on"), "{shown}");
    let one = "--set run.steps=1 --set sft.steps=1 --set algorithm.prompts_per_step=1 --set eval.examples=0 --overwrite";
    // Each character is a token, and each reply has one more that ends it. This model's generation
    // prompt has no role, so the last reply begins with the 10 tokens of "assistant\n".
    for (all_turns, tokens) in [(true, 6 + 22), (false, 22)] {
        let off = if all_turns {
            ""
        } else {
            " --set sft.all_turns=false"
        };
        let summary = last_json(&bench, &format!("up t.toml {one}{off}"));
        assert_eq!(
            bench.steps("t")[0].learner.unwrap().tokens_trained(),
            tokens
        );
        assert!(summary["held_out_loss"].as_f64().unwrap() > 0.0);
    }
}

#[test]
fn sft_needs_no_reward_and_no_verifier_for_long_answers() {
    let bench = Bench::new();
    let row = |n| format!("{n}?,it is one of many that we have had in a very long row of them\n");
    fs::write(
        bench.path("a.csv"),
        "question,answer\n".to_owned() + &(0..12).map(row).collect::<String>(),
    )
    .unwrap();
    let config = "[run]\nname = \"a\"\nsteps = 1\n[sft]\nsteps = 1\n[model]\nsource = \"model\"\n\
                  [data]\nsource = \"a.csv\"\nheld_out = 2\n[sampling]\nmax_tokens = 80\n";
    fs::write(bench.path("t.toml"), config).unwrap();
    assert!(last_json(&bench, "up t.toml")["metrics_after"]["chrf"].is_f64());
    fs::write(
        bench.path("t.toml"),
        format!("{config}[[reward]]\nkind = \"accuracy\"\n"),
    )
    .unwrap();
    let (out, errors) = run(&bench, "up t.toml --overwrite");
    assert!((out + &errors).contains("evaluations will say little"));
}

#[test]
fn near_duplicates_of_held_out_examples_are_not_trained_on() {
    let bench = Bench::new();
    let rows = "The bill {n} was steep.,price\nTHE BILL {n} WAS STEEP,price\nRoom {n} was loud.,noise\nroom {n} was loud ,noise";
    init(&bench, "a.csv", "text,topic\n", rows);
    let (with_task, _) = run(&bench, "data t.toml --json");
    let config = fs::read_to_string(bench.path("t.toml")).unwrap();
    fs::write(bench.path("t.toml"), config.replace("task = \"label\"", "")).unwrap();
    let (without, _) = run(&bench, "data t.toml");
    let count = with_task
        .split("\"near_held_out\":")
        .nth(1)
        .unwrap()
        .split(',')
        .next()
        .unwrap()
        .trim();
    assert!(count.parse::<u32>().unwrap() > 20, "{with_task}");
    let dropped = format!("{count}  dropped: near-duplicate of a held-out example");
    assert!(without.contains(&dropped), "{without}");
}

#[test]
fn verify_compares_as_a_task_does() {
    let bench = Bench::new();
    for (task, reference, completion, verdict) in [
        ("labels", "noise, price", "price, noise", true),
        ("labels", "noise, price", "food, noise, price", false),
        ("rewrite", "Is it Monday?", "is it monday", false),
    ] {
        let line = serde_json::json!({"reference": reference, "completion": completion});
        fs::write(bench.path("v.jsonl"), line.to_string()).unwrap();
        let reply = last_json(&bench, &format!("verify --task {task} v.jsonl"));
        assert_eq!(reply["verdict"], verdict, "{line}");
    }
}

#[test]
fn a_time_budget_becomes_a_number_of_steps_in_the_config() {
    let bench = Bench::new();
    init(
        &bench,
        "a.csv",
        "text,label\n",
        "cold {n},food\nloud {n},noise",
    );
    let short = fs::read_to_string(bench.path("t.toml")).unwrap();
    for key in [
        "rank = 8",
        "beta1 = 0.7",
        "beta2 = 0.95",
        "warmup_steps = 4",
    ] {
        assert!(short.contains(key), "{short}");
    }
    let (shown, _) = run(
        &bench,
        "init a.csv --model model --out t.toml --overwrite --minutes 600",
    );
    let line = shown
        .lines()
        .find(|line| line.contains("fit into 600 minutes"))
        .unwrap();
    let steps: u64 = line.split(' ').next().unwrap().parse().unwrap();
    let config = fs::read_to_string(bench.path("t.toml")).unwrap();
    assert_eq!(
        config.matches(&format!("\nsteps = {steps}\n")).count(),
        2,
        "{config}"
    );
    // Without a budget, this dataset gets fewer than 50 steps.
    assert!(steps > 100, "{shown}");
    // The run is no longer short, so it gets the recipe for long ones.
    assert!(config.contains("\nwarmup_steps = 8\n"), "{config}");
    // Gradient filtering may cost accuracy, so neither recipe turns it on.
    assert!(!short.contains("\ngradient_filter"), "{short}");
    assert!(!config.contains("\ngradient_filter"), "{config}");
    assert!(!bench.path("runs").exists());
}
