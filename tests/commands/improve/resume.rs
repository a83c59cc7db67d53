//! Tests what becomes of an improvement when its run is resumed, overwritten, copied or restored.

use std::{fs, process::Command};

use serde_json::json;

use super::{OTHER, ask, improve, links, train, trained, up, write_corrections};
use crate::fixtures::{Bench, Server, tina};

fn status(bench: &Bench) -> String {
    let mut command = tina();
    command.current_dir(bench.path(".")).args(["status", "run"]);
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

#[test]
fn an_improvement_stays_until_a_new_step_is_trained_and_then_the_run_says_so() {
    let bench = trained();
    let own = links(&bench);
    write_corrections(&bench, &[json!({"question": OTHER, "answer": "b"})]);
    assert!(improve(&bench, &[]).status.success());

    assert_eq!(up(&bench, &["--resume"]).summary()["steps"], 40);
    assert_eq!(links(&bench), ["improved-1", "improved-1"]);
    let shown = status(&bench);
    assert!(shown.contains("the best adapter is improved-1"), "{shown}");
    assert!(improve(&bench, &["--undo"]).status.success());
    assert_eq!(links(&bench), own);

    assert!(improve(&bench, &[]).status.success());
    let longer = up(&bench, &["--resume", "--set", "run.steps=42"]);
    assert_eq!(longer.summary()["steps"], 42);
    let [best, latest] = links(&bench);
    assert!(
        best.parse::<u64>().is_ok() && latest == "000042",
        "{best} {latest}"
    );
    assert!(bench.path("runs/run/adapters/improved-2").is_dir());
    let shown = status(&bench);
    assert!(shown.contains("no longer point to improved-2"), "{shown}");
    assert!(!shown.contains("the best adapter is"), "{shown}");

    // The corrections are kept, so they can be applied to the new adapter.
    assert!(improve(&bench, &["--tolerance", "4"]).status.success());
    assert_eq!(links(&bench), ["improved-3", "improved-3"]);
}

fn teach(bench: &Bench, answer: &str) {
    write_corrections(bench, &[json!({"question": OTHER, "answer": answer})]);
    let ended = improve(bench, &["--tolerance", "4"]);
    assert!(ended.status.success(), "{ended:?}");
}

#[test]
fn a_server_follows_a_run_that_is_overwritten() {
    let bench = trained();
    teach(&bench, "b");
    let server = Server::start(&bench, &["serve", "runs/run"]);
    assert_eq!(ask(&server, "/v1", OTHER).1, "b");
    up(&bench, &["--overwrite"]).summary();
    teach(&bench, "c");
    assert_eq!(links(&bench), ["improved-1", "improved-1"]);
    assert_eq!(ask(&server, "/v1", OTHER).1, "c");
}

#[test]
fn overwriting_deletes_nothing_if_the_new_run_could_not_get_its_adapter() {
    let bench = trained();
    let before = bench.final_adapter("run");
    let own = bench.path("runs/run/adapters/latest");
    for (adapter, words) in [(own, "would delete"), (bench.path("nowhere"), "nowhere")] {
        let set = format!("lora.init_from={}", adapter.display());
        let refused = up(&bench, &["--overwrite", "--set", &set]);
        assert!(refused.stderr.contains(words), "{}", refused.stderr);
        assert!(bench.final_adapter("run") == before);
    }
}

#[test]
fn a_copy_that_has_followed_the_links_can_be_undone_improved_and_resumed() {
    let bench = trained();
    let own = links(&bench);
    let copy_following_links = || {
        let script = "cp -RL run copy && rm -r run && mv copy run";
        let mut command = Command::new("sh");
        command.current_dir(bench.path("runs")).args(["-c", script]);
        assert!(command.status().unwrap().success());
    };
    copy_following_links();
    teach(&bench, "b");
    copy_following_links();
    assert!(status(&bench).contains("the best adapter is improved-1"));
    assert!(improve(&bench, &["--undo"]).status.success());
    assert_eq!(links(&bench), own);
    copy_following_links();
    up(&bench, &["--resume", "--set", "run.steps=41"]).summary();
    assert_eq!(links(&bench)[1], "000041");
}

#[test]
fn a_folder_without_the_improvement_of_the_store_does_not_replace_it() {
    let bench = Bench::new();
    fs::create_dir(bench.path("store")).unwrap();
    let store = format!("run.store={}", bench.path("store").display());
    let bench = train(bench, &["--set", &store]);
    let mut copy = Command::new("cp");
    copy.current_dir(bench.path("."))
        .args(["-RP", "runs/run", "other-machine"]);
    assert!(copy.status().unwrap().success());
    teach(&bench, "b");
    up(&bench, &["--resume", "--set", &store]).summary();

    fs::remove_dir_all(bench.path("runs/run")).unwrap();
    fs::rename(bench.path("other-machine"), bench.path("runs/run")).unwrap();
    write_corrections(&bench, &[json!({"question": OTHER, "answer": "c"})]);
    up(&bench, &["--resume", "--set", &store]).summary();
    assert!(bench.path("runs/run/corrections.jsonl").exists());
    assert_eq!(links(&bench), ["improved-1", "improved-1"]);
}

#[test]
fn corrections_and_their_improvement_survive_the_loss_of_the_machine() {
    let bench = Bench::new();
    fs::create_dir(bench.path("store")).unwrap();
    let store = format!("run.store={}", bench.path("store").display());
    let bench = train(bench, &["--set", &store]);
    let path = bench.path("runs/run/corrections.jsonl");
    let resume = || {
        up(&bench, &["--resume", "--set", &store]).summary();
        fs::read_to_string(&path).unwrap()
    };
    bench.copy("runs/run", "other-machine");
    teach(&bench, "b");
    let taught = fs::read_to_string(&path).unwrap();

    fs::remove_dir_all(bench.path("runs/run")).unwrap();
    assert_eq!(resume(), taught);
    assert_eq!(links(&bench), ["improved-1", "improved-1"]);

    // An outdated folder adds its own row, and a deleted row doesn't come back.
    fs::remove_dir_all(bench.path("runs/run")).unwrap();
    fs::rename(bench.path("other-machine"), bench.path("runs/run")).unwrap();
    let own = format!("{}\n", json!({"question": "new", "answer": "c"}));
    fs::write(&path, &own).unwrap();
    assert_eq!(resume(), format!("{}\n{own}", taught.trim()));
    fs::write(&path, &own).unwrap();
    assert_eq!(resume(), own);
    fs::remove_dir_all(bench.path("runs/run")).unwrap();
    assert_eq!(resume(), own);
}

#[test]
fn a_dataset_that_has_moved_is_reported_with_the_remedy() {
    let bench = trained();
    write_corrections(&bench, &[json!({"question": OTHER, "answer": "b"})]);
    fs::rename(bench.path("problems.jsonl"), bench.path("moved.jsonl")).unwrap();
    let refusal = String::from_utf8(improve(&bench, &[]).stderr).unwrap();
    assert!(
        refusal.contains("problems.jsonl") && refusal.contains("--resume"),
        "{refusal}"
    );
    up(&bench, &["--resume", "--set", "data.source=moved.jsonl"]).summary();
    teach(&bench, "b");
}
