//! All processes of a run must come from the same sources.

#[path = "../../cli/source_digest.rs"]
mod source_digest;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;
use tina_net::client::ClientOptions;
use tina_rollout_worker::WorkerOptions;

use self::source_digest::source_digest;
use crate::fixtures::{Bench, ENDLESS, Up};

/// This test executable is such a build: it has the binary's version, messages and config keys, but
/// not its digest.
#[test]
fn a_worker_of_another_build_is_refused() {
    let bench = Bench::new();
    let mut up = bench.coordinator("builds");
    let coordinator = ClientOptions {
        url: up.address(),
        ..ClientOptions::default()
    };

    let worker = WorkerOptions::new(coordinator, "other");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let ended = runtime.block_on(tina_rollout_worker::run(worker, std::future::pending()));

    let error = ended.unwrap_err().to_string();
    assert!(error.contains("with the same build"), "{error}");
    assert!(error.contains(env!("TINA_SOURCE_DIGEST")), "{error}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/self/exe")]
fn a_run_starts_its_processes_although_its_binary_is_already_gone() {
    let bench = Bench::new();
    let (_folder, binary) = link_binary();
    let command = deleted_binary(&binary);

    let mut up = start_endless_run(&bench, command);
    up.wait_for_step(1);
    up.signal("INT");
    up.finish();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/self/exe")]
fn a_restarted_process_keeps_its_build_when_the_binary_is_replaced() {
    let bench = Bench::new();
    let (_folder, binary) = link_binary();
    let mut up = start_endless_run(&bench, Command::new(&binary));
    up.wait_for_step(1);

    fs::remove_file(&binary).unwrap();
    fs::write(&binary, "another build").unwrap();
    up.kill("learner");

    let step = up.wait_for_step(1).step;
    up.wait_for_step(step + 3);
    up.signal("INT");
    up.finish();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/self/exe")]
fn a_sweep_starts_its_runs_although_its_binary_is_already_gone() {
    let bench = Bench::new();
    let (_folder, binary) = link_binary();
    let sweep = "sweep run.toml --set run.name=t --set run.steps=1 --vary run.seed=1,2";
    let output = deleted_binary(&binary)
        .current_dir(bench.path(""))
        .args(sweep.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// The shell keeps the binary open, so that it can start it after deleting it.
fn deleted_binary(binary: &Path) -> Command {
    let mut command = Command::new("sh");
    command.args([
        "-c",
        r#"exec 3<"$0" && rm "$0" && exec /proc/self/fd/3 "$@""#,
    ]);
    command.arg(binary);
    command
}

/// Gives the binary a second name, which a test may delete or replace.
fn link_binary() -> (TempDir, PathBuf) {
    // A hard link needs a folder on the binary's file system.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let binary = folder.path().join("tina");
    fs::hard_link(env!("CARGO_BIN_EXE_tina"), &binary).unwrap();
    (folder, binary)
}

fn start_endless_run(bench: &Bench, mut tina: Command) -> Up {
    tina.current_dir(bench.path(""));
    tina.args(["up", "run.toml", "--set", "run.name=rebuilt"]);
    tina.args(ENDLESS);
    Bench::launch(tina, bench.path("runs/rebuilt"))
}

fn write(root: &Path, name: &str, text: &str) {
    let path = root.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

#[test]
fn the_digest_follows_what_is_compiled_and_nothing_else() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    let compiled = [
        "Cargo.lock",
        "crates/core/trainer/src/loss/gspo.rs",
        "crates/engine/model/src/cuda/ptx/sm_80/rope.ptx",
        "crates/engine/torch/src/runner/main.py",
        "crates/runs/run/src/journal/schema.sql",
        "learner/src/ranks/messages.rs",
    ];
    for name in compiled {
        write(root, name, "old");
    }

    for name in compiled {
        let before = source_digest(root).unwrap();
        write(root, name, "new");
        assert_ne!(source_digest(root).unwrap(), before, "{name}");
    }

    let before = source_digest(root).unwrap();
    for name in [
        "README.md",
        "crates/.DS_Store",
        "crates/engine/model/tests/parity.rs",
        "crates/engine/torch/src/runner/__pycache__/main.cpython-311.pyc",
        "learner/src/lib.rs~",
        "learner/src/.#lib.rs",
    ] {
        write(root, name, "new");
        assert_eq!(source_digest(root).unwrap(), before, "{name}");
    }
}
