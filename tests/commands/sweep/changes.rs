//! Tests that the runs of one table differ only in their varied keys, whatever is edited between two
//! sweeps or during one.

use std::fs;

use super::{GATED, hold, release, report, start, sweep, wait_until_held, write_gated};
use crate::fixtures::{Bench, Ended, hub, tina};

const ONE: &str = "--set run.steps=2 --vary learner.lr=0.01";
const TWO: &str = "--set run.steps=2 --vary learner.lr=0.01,0.02";

fn edit(bench: &Bench, file: &str, from: &str, to: &str) {
    let text = fs::read_to_string(bench.path(file)).unwrap();
    assert!(text.contains(from), "{file} has no {from}");
    fs::write(bench.path(file), text.replace(from, to)).unwrap();
}

/// The advice for a single run, such as `--overwrite`, doesn't apply to a sweep.
fn assert_refused(ended: &Ended, words: &str) {
    let said = &ended.stderr;
    assert!(
        ended.status == Some(1) && said.contains(words) && said.contains("--name"),
        "{words}: {said}"
    );
    for absent in ["training to", "--overwrite", "--from"] {
        assert!(!said.contains(absent), "{said}");
    }
}

#[test]
fn a_repeated_sweep_refuses_added_removed_and_changed_keys_also_after_the_disk_was_lost() {
    let bench = Bench::new();
    // The SFT targets need a higher limit.
    edit(
        &bench,
        "run.toml",
        "1.0\nmax_tokens = 12",
        "1.0\nmax_tokens = 16",
    );
    fs::create_dir(bench.path("store")).unwrap();
    let store = format!("--set run.store={}", bench.path("store").display());
    let stored = format!("{TWO} {store}");
    report(&bench, &format!("{ONE} {store} --set sft.steps=1"));
    fs::remove_dir_all(bench.path("runs")).unwrap();

    assert_refused(&sweep(&bench, &stored), "sft.steps: was 1, is 0");
    for (set, words) in [
        ("algorithm.advantage=unscaled", "advantage: was unset"),
        ("eval.max_tokens=5", "eval.max_tokens: was 12, is 5"),
        ("run.steps=4", "--set learner.schedule_steps=1 keeps it"),
    ] {
        let options = format!("{stored} --set sft.steps=1 --set {set}");
        assert_refused(&sweep(&bench, &options), words);
    }
}

#[test]
fn runs_that_are_extended_on_their_schedule_are_repeated_by_the_winners_config() {
    let bench = Bench::new();
    report(&bench, ONE);
    let longer = format!("{ONE} --set run.steps=4 --set learner.schedule_steps=2");
    let found = report(&bench, &longer);
    assert_eq!(found["settings"][0]["runs"][0]["step"], 4);

    bench.run(&["up", "runs/t-sweep/winner.toml"]).summary();
    assert!(
        bench.final_adapter("t-sweep-winner") == bench.final_adapter("t-sweep/learner.lr=0.01")
    );
}

#[test]
fn a_repeated_sweep_refuses_another_initial_adapter_or_dataset() {
    let bench = Bench::new();
    bench
        .up("first", &["--set", "run.steps=2"])
        .finish()
        .summary();
    bench.copy("runs/first/adapters/000002", "initial");
    let sets = "--set lora.init_from=initial --set data.pass_rate=[0.0,1.0]";
    report(&bench, &format!("{ONE} {sets}"));

    edit(&bench, "problems.jsonl", "say", "tell");
    let refused = sweep(&bench, &format!("{ONE} {sets}"));
    assert_refused(&refused, "the dataset or its prompts");
    edit(&bench, "problems.jsonl", "tell", "say");

    fs::remove_dir_all(bench.path("initial")).unwrap();
    bench.copy("runs/first/adapters/000001", "initial");
    let refused = sweep(&bench, &format!("{TWO} {sets}"));
    assert_refused(&refused, "the adapter of lora.init_from");
    assert!(!refused.stderr.contains("dataset"), "{}", refused.stderr);
}

#[test]
fn new_runs_must_get_the_commit_of_the_earlier_ones() {
    let bench = Bench::new();
    fs::create_dir(bench.path("hub")).unwrap();
    let publish = |commit: &str| {
        bench.copy("model", &format!("hub/{commit}"));
        fs::write(bench.path("hub/main"), commit).unwrap();
    };
    let endpoint = hub::start(bench.path("hub"));
    let sweep = |options: &str| {
        let mut command = tina();
        command
            .current_dir(bench.path("."))
            .args([
                "sweep",
                "run.toml",
                "--json",
                "--set",
                "model.source=hf:acme/tiny",
            ])
            .args(["--set", "run.name=t"])
            .args(options.split(' '))
            .env("HF_ENDPOINT", &endpoint)
            .env("HF_HUB_CACHE", bench.path("cache"))
            .env("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")
            .env_remove("HF_HUB_OFFLINE");
        Bench::launch(command, bench.path("runs")).finish()
    };
    let first = "1".repeat(40);
    publish(&first);
    sweep(ONE).summary();

    bench.write_weights(8);
    publish(&"2".repeat(40));
    let advice = format!("--set model.source=hf:acme/tiny@{first}");
    assert_refused(&sweep(TWO), &advice);
    sweep(&format!("{TWO} {advice}")).summary();
}

#[test]
fn a_running_sweep_keeps_its_config_and_names_an_edited_reward_for_good() {
    let bench = Bench::new();
    let options = format!("{TWO} {GATED}");
    hold(&bench);
    let mut running = start(&bench, &format!("{options} --halving --json"));
    wait_until_held(&bench, &mut running);
    edit(&bench, "run.toml", "alpha = 8", "alpha = 64");
    edit(&bench, "gated.py", "% 2", "% 3 % 2");
    release(&bench);
    let caveat = "gated.py (reward.0.command) has changed since it scored 1 run";
    let caveats = running.finish().summary()["caveats"].to_string();
    assert!(caveats.contains(caveat), "{caveats}");

    // The sweep would be refused if a run had got the other alpha. By its end, both runs were last
    // started with the edited reward.
    edit(&bench, "run.toml", "alpha = 64", "alpha = 8");
    let caveats = report(&bench, &options)["caveats"].to_string();
    assert!(caveats.contains(caveat), "{caveats}");
}

#[test]
fn a_running_sweep_trains_nothing_on_an_edited_dataset() {
    let bench = Bench::new();
    hold(&bench);
    let mut running = start(&bench, &format!("{TWO} {GATED}"));
    wait_until_held(&bench, &mut running);
    edit(&bench, "problems.jsonl", "say", "tell");
    release(&bench);

    let ended = running.finish();
    let failure = "0.02 failed: the dataset or its prompts has changed";
    assert!(ended.stdout.contains(failure), "{}", ended.stdout);
    assert_eq!(ended.status, Some(1));
    assert!(!bench.path("runs/t-sweep/learner.lr=0.02").exists());
}

#[test]
fn a_stopped_sweep_has_no_winner() {
    let bench = Bench::new();
    write_gated(&bench);
    report(&bench, &format!("{ONE} {GATED}"));
    assert!(bench.path("runs/t-sweep/winner.toml").exists());

    hold(&bench);
    let three = "--set run.steps=2 --vary learner.lr=0.01,0.02,0.03";
    let mut running = start(&bench, &format!("{three} {GATED}"));
    wait_until_held(&bench, &mut running);
    running.signal("TERM");
    release(&bench);
    let table = running.finish().stdout;
    assert!(
        table.contains("best so far") && !table.contains("To repeat"),
        "{table}"
    );
    assert!(!bench.path("runs/t-sweep/winner.toml").exists());
}
