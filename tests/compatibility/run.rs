//! Checks that the JSON output and exit codes of commands, and the dashboard's HTTP responses, stay
//! compatible.

use std::{
    io::Write as _,
    process::Stdio,
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;
use tina_proto::v1::Phase;

use super::{interface::Interface, server::Server};
use crate::fixtures::{Bench, FOR_GPUS, PATIENCE, tina};

const TEXTS: &str = r#"
{"text": "say 1"}
{"tokens": [5, 6]}
"#;

const ANSWERS: &str = r#"
{"gold": "2", "completion": "It is 2."}
{"gold": "2", "completion": "Well."}
{"gold": "", "completion": "It is 2."}
"#;

/// Runs a command with `input` on its stdin, and returns its exit code and stdout.
pub(crate) fn finish(bench: &Bench, arguments: &[&str], input: &str) -> (i32, String) {
    let mut process = tina()
        .current_dir(bench.path("."))
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // A write error is ignored, because the command may exit before it has read all its input.
    let _ = process.stdin.take().unwrap().write_all(input.as_bytes());
    let output = process.wait_with_output().unwrap();
    let status = output.status.code().expect("not killed");
    (status, String::from_utf8(output.stdout).unwrap())
}

/// Runs commands, and records their exit codes and JSON output fields for the compatibility check.
struct Commands<'a> {
    bench: &'a Bench,
    interface: Interface,
}

impl Commands<'_> {
    /// Runs `tina` with `command` and the extra arguments `more`. Records its exit code and the
    /// fields of the JSON lines that it prints, and returns the last line.
    fn add(&mut self, command: &str, more: &[&str], input: &str) -> Value {
        let arguments: Vec<&str> = command.split(' ').chain(more.iter().copied()).collect();
        let (status, output) = finish(self.bench, &arguments, input);
        assert_eq!(status, 0, "tina {command}: {output}");
        self.add_exit(command, status);
        let mut last = Value::Null;
        for line in output.lines() {
            last = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
            self.interface.add_fields(&format!("tina {command}"), &last);
        }
        last
    }

    fn add_exit(&mut self, command: &str, status: i32) {
        let name = format!("exit status `tina {command}`");
        self.interface.add(name, status.to_string());
    }
}

#[test]
fn answers_about_a_run_stay() {
    let bench = Bench::new();
    let mut commands = Commands {
        bench: &bench,
        interface: Interface::default(),
    };
    let live = ["run.toml", "--set", "run.name=live", "--set"];
    let up = [&["up"], &live[..], &["run.steps=100000"]].concat();
    let mut server = Server::start(&bench, &up);
    let page = |field: &str| {
        let run = server.request("GET", "/data/run/live/0", "", &[]);
        // The response may not describe a run yet, because the run is still starting.
        let run: Value = serde_json::from_slice(&run.body).unwrap_or_default();
        run[field].clone()
    };
    wait_for("a step", || page("done").as_u64() > Some(0));
    let control = |order| finish(&bench, &["control", order, "runs/live"], "").0;
    assert_eq!(control("pause"), 0);
    let paused = Phase::Paused as i32;
    wait_for("a pause", || page("now")["phase"] == paused);
    let status = commands.add("status --json", &["runs/live"], "");
    check_page(&server);

    assert_eq!(control("stop"), 0);
    let stopped = server.exit_status().expect("not killed");
    commands.add_exit("up, ended by tina control stop", stopped);

    let steps = format!("run.steps={}", status["step"].as_u64().unwrap() + 2);
    let live = [&live[..], &[&steps]].concat();
    commands.add("up --json", &[&live[..], &["--resume"]].concat(), "");
    commands.add("run report --json", &["runs/live"], "");
    commands.add("run rollouts", &["runs/live", "--last-step", "1"], "");
    let inverted = ["runs/live", "--set", "reward.0.weight=-1"];
    commands.add("run rescore --json", &inverted, "");
    commands.add("export --json", &["runs/live", "--to", "exported"], "");
    let suite = "--suite held-out --adapter base,latest --samples 2";
    let suite: Vec<&str> = suite.split(' ').collect();
    commands.add("eval --json", &[live, suite].concat(), "");
    check_without_run(commands);
}

/// Records the fields for a run that fits, for one that doesn't, and for a GPU whose speed is unknown.
fn check_gpu_estimates(interface: &mut Interface) {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    let large = "--set=lora.rank=4096 --set=learner.micro_batch_tokens=1000000";
    for options in [
        "--gpu=L4 --cards=2 --set=cost.usd_per_hour=1",
        "--gpu=L4",
        &format!("--gpu=4060 {large}"),
        "--gpu=12GB",
    ] {
        let command = format!("check run.toml --json --set=run.name=r {options}");
        let ended = bench.run(&Vec::from_iter(command.split(' ')));
        let mut checked: Value = serde_json::from_str(&ended.stdout).expect(&ended.stderr);
        checked["config"].as_object_mut().unwrap().clear();
        interface.add_fields("tina check --json", &checked);
    }
}

/// Checks the commands that work without an existing training run.
fn check_without_run(mut commands: Commands<'_>) {
    let bench = commands.bench;
    let swept = "run.toml --set run.name=t --set run.steps=1 --vary learner.lr=0.01,0.02";
    commands.add("sweep --json", &swept.split(' ').collect::<Vec<_>>(), "");
    commands.add("data --json", &["run.toml", "--set", "run.name=live"], "");

    // `config_keys.rs` records the fields within `config`.
    let mut checked = bench
        .run(&["check", "run.toml", "--json", "--set", "run.name=live"])
        .summary();
    checked["config"].as_object_mut().unwrap().clear();
    commands.interface.add_fields("tina check --json", &checked);
    check_gpu_estimates(&mut commands.interface);

    let small = "--model=model --set=sampling.max_tokens=8 --set=learner.lr=2e-2";
    let doctor = tina()
        .current_dir(bench.path("."))
        .args(["doctor", "--full", "--json", "--device=cpu"])
        .args(small.split(' '))
        .envs([("HF_HUB_OFFLINE", "1"), ("TINA_PYTHON", "no-python")])
        .output();
    let report: Value = serde_json::from_slice(&doctor.unwrap().stdout).unwrap();
    let interface = &mut commands.interface;
    interface.add_fields("tina doctor --full --json", &report);

    commands.add("logprobs", &["--model", "model"], TEXTS);
    commands.add("verify", &[], ANSWERS);
    let missing = finish(bench, &["up", "none.toml"], "").0;
    commands.add_exit("up without its config", missing);
    let unknown = finish(bench, &["up", "--none"], "").0;
    commands.add_exit("up with an unknown flag", unknown);
    commands.interface.check("commands");
}

fn check_page(server: &Server) {
    let mut page = Interface::default();
    for path in [
        "/",
        "/healthz",
        "/data/runs",
        "/data/run/live/0",
        "/data/problems/live",
        "/data/prompts/live/0/q=",
        "/data/batch/live/eval/0",
        "/data/batch/live/train/1",
        "/data/tokens/live/train/1/0",
        "/data/timeline/live/1",
        "/data/log/live/coordinator.log",
    ] {
        server.add_get(&mut page, path);
    }
    let metrics = server.add_get(&mut page, "/metrics").text();
    let types = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "));
    for (name, kind) in types.filter_map(|line| line.split_once(' ')) {
        page.add(format!("metric `{name}`"), kind);
    }
    page.check("page");
}

fn wait_for(what: &str, mut is_there: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_there() {
        assert!(start.elapsed() < PATIENCE, "no {what} within {PATIENCE:?}");
        thread::sleep(Duration::from_millis(20));
    }
}
