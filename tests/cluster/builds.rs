//! All processes of a run must come from the same sources.

#[path = "../../cli/source_digest.rs"]
mod source_digest;

use std::{fs, path::Path, process::Command};

use tina_net::client::ClientOptions;
use tina_rollout_worker::WorkerOptions;

use self::source_digest::source_digest;
use crate::fixtures::Bench;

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
fn a_restarted_process_keeps_its_build_when_the_binary_is_replaced() {
    let bench = Bench::new();
    // A hard link needs a folder on the binary's file system.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let binary = folder.path().join("tina");
    fs::hard_link(env!("CARGO_BIN_EXE_tina"), &binary).unwrap();
    let mut command = Command::new(&binary);
    command.current_dir(bench.path(""));
    command.args(["up", "run.toml", "--set", "run.name=rebuilt"]);
    command.args(["--set", "run.steps=1000000"]);
    let mut up = Bench::launch(command, bench.path("runs/rebuilt"));
    up.wait_for_step(1);

    fs::remove_file(&binary).unwrap();
    fs::write(&binary, "another build").unwrap();
    up.kill("learner");

    let step = up.wait_for_step(1).step;
    up.wait_for_step(step + 3);
    up.signal("INT");
    up.finish();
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
        "crates/trainer/src/loss/gspo.rs",
        "crates/model/src/cuda/kernels.ptx",
        "crates/torch/src/runner/main.py",
        "crates/run/src/journal/schema.sql",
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
        "crates/model/tests/parity.rs",
        "crates/torch/src/runner/__pycache__/main.cpython-311.pyc",
        "learner/src/lib.rs~",
        "learner/src/.#lib.rs",
    ] {
        write(root, name, "new");
        assert_eq!(source_digest(root).unwrap(), before, "{name}");
    }
}
