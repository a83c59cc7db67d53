//! Tests commands that identify a run by its folder, both during and after training.

use std::process::Output;

use serde_json::Value;

use crate::fixtures::{Bench, tina};

fn ask(bench: &Bench, arguments: &[&str]) -> Output {
    let mut command = tina();
    command.current_dir(bench.path(".")).args(arguments);
    command.output().unwrap()
}

fn json(bench: &Bench, arguments: &[&str]) -> Value {
    let answer = ask(bench, arguments);
    let said = String::from_utf8_lossy(&answer.stderr);
    assert!(answer.status.success(), "{arguments:?}: {said}");
    serde_json::from_slice(&answer.stdout).unwrap()
}

#[test]
fn a_finished_run_reports_its_status_and_evaluation_results() {
    let bench = Bench::new();
    let ended = bench
        .up("mine", &["--set", "run.steps=4"])
        .finish()
        .summary();
    let status = json(&bench, &["status", "mine", "--json"]);
    assert_eq!(
        (&status["phase"], &status["step"]),
        (&"done".into(), &4.into())
    );
    assert_eq!(status["tail"].as_array().unwrap().len(), 4);
    let page = ask(&bench, &["status", "runs/mine"]);
    let page = String::from_utf8(page.stdout).unwrap();
    assert!(page.starts_with("run mine, "), "{page}");

    // The run folder alone is enough; no config file is needed.
    let report = json(
        &bench,
        &["eval", "mine", "--adapter", "base,latest", "--json"],
    );
    let accuracy = |adapter: usize| {
        let suite = &report["adapters"][adapter]["suites"][0];
        assert_eq!(suite["suite"], "held-out");
        suite["pass_at_1"]["value"].clone()
    };
    assert_eq!(accuracy(0), ended["accuracy_before"]);
    assert_eq!(accuracy(1), ended["accuracy_after"]);
}

/// Under `nohup`, a child process would inherit that SIGHUP is ignored.
#[allow(unsafe_code, reason = "std has no safe way to reset a child's signal")]
fn restore_hangup_signal(command: &mut std::process::Command) {
    use std::os::unix::process::CommandExt as _;
    // SAFETY: between fork and exec the closure calls only `signal`, which is async-signal-safe.
    unsafe {
        command.pre_exec(|| {
            libc::signal(libc::SIGHUP, libc::SIG_DFL);
            Ok(())
        });
    }
}

#[test]
fn a_closed_terminal_ends_a_run_in_order() {
    let bench = Bench::new();
    // The run has so many steps that it can't finish before the signal arrives.
    let mut command = bench.command("up", "shell");
    command.args(["--set", "run.steps=100000"]);
    restore_hangup_signal(&mut command);
    let mut up = Bench::launch(command, bench.path("runs/shell"));
    up.wait_for_step(2);
    up.signal("HUP");
    // After SIGHUP, output to a pipe is discarded.
    assert_eq!(up.finish().status, Some(3));
    let status = json(&bench, &["status", "shell", "--json"]);
    assert_eq!(status["phase"], "stopped");
    let steps = status["step"].as_u64().unwrap() + 1;
    let more = ["--resume", "--set", &format!("run.steps={steps}")];
    assert_eq!(bench.up("shell", &more).finish().summary()["steps"], steps);
}

#[test]
fn a_closed_terminal_doesnt_silence_output_to_a_file() {
    let bench = Bench::new();
    let mut command = bench.command("coordinator", "logged");
    restore_hangup_signal(&mut command);
    command.stdout(std::fs::File::create(bench.path("output")).unwrap());
    let coordinator = bench.spawn_role(command);
    let start = std::time::Instant::now();
    while !bench.path("runs/logged/coordinator.addr").exists() {
        assert!(start.elapsed() < crate::fixtures::PATIENCE, "no address");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    coordinator.signal("HUP");
    assert_eq!(coordinator.exit_status(), Some(3));
    let output = std::fs::read_to_string(bench.path("output")).unwrap();
    assert!(output.contains("stopped by SIGHUP"), "{output}");
    assert!(bench.joined_log().contains("Resume with"));
}

#[test]
fn a_graded_reward_is_told_as_its_mean() {
    let bench = Bench::new();
    let graded = "reward=[{kind=\"repetition_penalty\", ngram=1}]";
    let sets = ["run.steps=2", "eval.temperature=1", graded];
    let sets = sets.map(|set| ["--set", set]).concat();
    let ended = bench.up("graded", &sets).finish().summary();
    for key in ["reward_before", "reward_after"] {
        let mean = ended[key].as_f64().unwrap();
        assert!(-1.0 < mean && mean < 0.0, "{ended}");
    }
    let status = json(&bench, &["status", "graded", "--json"]);
    let reward = &status["evals"][0]["reward"];
    assert_eq!(reward["mean"], ended["reward_before"]);
    assert!(reward["low"].as_f64() < reward["high"].as_f64(), "{reward}");
}

#[test]
fn a_run_whose_journal_is_damaged_can_be_overwritten() {
    let bench = Bench::new();
    std::fs::create_dir_all(bench.path("runs/lost")).unwrap();
    std::fs::write(bench.path("runs/lost/run.db"), "no database").unwrap();
    let more = ["--overwrite", "--set", "run.steps=2"];
    assert_eq!(bench.up("lost", &more).finish().summary()["steps"], 2);
}

#[test]
fn an_overwritten_run_is_kept_until_its_successor_has_completed_a_step() {
    let bench = Bench::new();
    let steps = ["--set", "run.steps=2"];
    bench.up("mine", &steps).finish().summary();
    let kept = "runs/mine/overwritten-run";

    // The second failure must not replace the old run with the remains of the first one.
    let broken = r#"reward=[{kind="external", command=["false"]}]"#;
    for _ in 0..2 {
        let ended = bench.up("mine", &["--overwrite", "--set", broken]).finish();
        assert_eq!(ended.status, Some(1));
        assert!(ended.stderr.contains(kept), "{}", ended.stderr);
        assert_eq!(json(&bench, &["status", kept, "--json"])["step"], 2);
    }
    let report = json(&bench, &["eval", kept, "--adapter", "latest", "--json"]);
    assert_eq!(report["adapters"].as_array().unwrap().len(), 1);

    let from_kept = format!(
        "lora.init_from={}",
        bench.path(kept).join("adapters/latest").display()
    );
    let ended = bench.up("mine", &["--set", &from_kept]).finish();
    assert!(ended.stderr.contains("would delete"), "{}", ended.stderr);

    bench.up("mine", &steps).finish().summary();
    assert!(!bench.path(kept).exists());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: LD_PRELOAD")]
fn a_folder_without_symbolic_links_is_refused_before_the_run_begins() {
    let bench = Bench::new();
    let source = "#include <errno.h>\nint symlink(const char *a, const char *b) { errno = EOPNOTSUPP; return -1; }";
    std::fs::write(bench.path("no_links.c"), source).unwrap();
    let mut compiler = std::process::Command::new("cc");
    compiler.current_dir(bench.path("."));
    compiler.args(["-shared", "-fPIC", "-o", "no_links.so", "no_links.c"]);
    assert!(compiler.status().unwrap().success());
    let library = bench.path("no_links.so");
    let preloaded = [("LD_PRELOAD", library.to_str().unwrap())];
    let ended = bench.up_with("drive", &[], &preloaded).finish();
    assert_eq!(ended.status, Some(1));
    assert!(
        ended.stderr.contains("run.dir: no symbolic link"),
        "{}",
        ended.stderr
    );
    assert!(!bench.path("runs/drive/run.db").exists());
}

/// Files from Windows have a byte-order mark and CRLF line endings, and their paths contain spaces
/// and parentheses.
#[test]
fn files_from_windows_are_trained_on_and_exported() {
    let bench = Bench::new();
    let folder = bench.path("My Documents (work)");
    std::fs::create_dir(&folder).unwrap();
    let rows: String = (0..24).map(|n| format!("say {n};{n}\r\n")).collect();
    std::fs::write(
        folder.join("my table.csv"),
        format!("\u{feff}question;answer\r\n{rows}"),
    )
    .unwrap();
    let config = std::fs::read_to_string(bench.path("run.toml")).unwrap();
    let config = config
        .replace("problems.jsonl", "my table.csv")
        .replace("\"model\"", "\"../model\"");
    std::fs::write(
        folder.join("my run.toml"),
        format!("\u{feff}{}", config.replace('\n', "\r\n")),
    )
    .unwrap();
    let up = [
        "up",
        "my run.toml",
        "--set",
        "run.name=mine",
        "--set",
        "run.steps=2",
    ];
    for arguments in [
        &up[..],
        &["run", "report", "mine"],
        &["export", "mine", "--out", "my model"],
    ] {
        let ended = tina()
            .current_dir(&folder)
            .args(arguments)
            .output()
            .unwrap();
        assert!(ended.status.success(), "{arguments:?}: {ended:?}");
    }
    assert!(folder.join("my model/model.safetensors").exists());
}
