//! Tests `tina status --watch` in a pseudo-terminal.

use std::{
    fs,
    io::{Read as _, Write as _},
    os::unix::process::ExitStatusExt as _,
    process::Command,
};

use tina_net::client::{ClientOptions, connect, status_client};
use tina_proto::v1::{Phase, RunStatus, WatchStatusRequest};

use crate::fixtures::{
    Bench, ENDLESS, Up,
    terminal::{Terminal, pseudo_terminal},
    tina,
};

const FOOTER: &str = "q quit";
const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";

fn watch_command(bench: &Bench, arguments: &[&str]) -> Command {
    let mut command = tina();
    command
        .current_dir(bench.path(""))
        .env("TERM", "xterm")
        .env("LC_ALL", "C.UTF-8");
    command.args(["status", "--watch"]).args(arguments);
    command
}

/// Opens the view, and waits for its first frame.
fn open(bench: &Bench, arguments: &[&str]) -> Terminal {
    let mut terminal = Terminal::start(watch_command(bench, arguments));
    terminal.wait_for(&["elapsed", FOOTER]);
    assert!(terminal.is_taken_over());
    terminal
}

/// Starts a coordinator without workers, and waits until it reports.
fn idle_coordinator(bench: &Bench) -> Up {
    let mut up = bench.coordinator("idle");
    up.wait_for("a status", |status| !status.run_id.is_empty());
    up
}

/// Starts an endless run, and pauses it once it has done `steps` steps.
fn paused_run(bench: &Bench, steps: u64, more: &[&str]) -> (Up, RunStatus) {
    let mut up = bench.up("r", &[&ENDLESS, more].concat());
    // Each wait has a deadline of its own, which a busy machine needs.
    for step in (1..steps).step_by(100).chain([steps]) {
        up.wait_for_step(step);
    }
    bench.run(&["control", "pause", "r"]);
    let status = up.wait_for("the pause", |status| status.phase() == Phase::Paused);
    (up, status)
}

/// Makes every completion clear the screen, leave the alternate one, and set the window's title.
fn write_hostile_model(bench: &Bench) {
    bench.write_dice_weights();
    let path = bench.path("model/tokenizer.json");
    let mut tokenizer = fs::read_to_string(&path).unwrap();
    for letter in 'a'..='j' {
        let token = format!(r#""\u009b2J\u001b[?1049l\u001b]0;TITLE\u0007{letter}":"#);
        tokenizer = tokenizer.replace(&format!("\"{letter}\":"), &token);
    }
    fs::write(path, tokenizer).unwrap();
}

fn has_row(terminal: &Terminal, worker: &str) -> bool {
    let screen = terminal.screen();
    screen.lines().any(|line| line.starts_with(worker))
}

#[test]
fn the_view_follows_a_run_through_resizes_and_hostile_completions_to_its_end() {
    let bench = Bench::new();
    write_hostile_model(&bench);
    let (mut up, paused) = paused_run(&bench, 2, &[]);
    let step = format!("step {}/1000000", paused.step);

    let mut terminal = open(&bench, &["r", "--exit-status"]);
    let panels = ["reward 0.", "held out", "worker-0", " MiB", "pause ordered"];
    terminal.wait_for(&[&panels[..], &[&step, "say ", "␛]0;TITLE"]].concat());

    let mut command = tina();
    command.args(["rollout-worker", "--id", "late", "--coordinator"]);
    command.arg(up.address());
    let worker = bench.spawn_role(command);
    terminal.wait("the new worker", |terminal| has_row(terminal, "late"));
    worker.signal("KILL");
    terminal.wait_for(&["1 connected, 1 lost", "warning: worker late was lost"]);
    assert!(!has_row(&terminal, "late"), "{}", terminal.screen());

    for (columns, rows) in [(132, 50), (50, 14), (80, 24)] {
        terminal.resize(columns, rows);
        terminal.wait("a frame of the new size", |terminal| {
            let screen = terminal.screen();
            let is_rule =
                |line: &str| line.ends_with('─') && line.chars().count() == usize::from(columns);
            let last = screen.lines().nth(usize::from(rows) - 1);
            screen.lines().any(is_rule) && last.is_some_and(|line| line.starts_with(FOOTER))
        });
        terminal.wait_for(&[&step, "worker-0", "late was lost", "TITLE"]);
    }

    terminal.press("4");
    terminal.wait_for(&["reference answer: ", " 2J␛[?1049l␛]0;TITLE", "Esc back"]);
    assert!(terminal.is_taken_over());
    // The sequences of F2 and F12 contain a `Q` and digits, which are keys of the view.
    terminal.press("\x1bOQ\x1b[24~ ");
    terminal.wait_for(&["frozen", "reference answer: ", "Esc back"]);
    terminal.press(" \x1b");
    terminal.wait_for(&["1 curves"]);

    bench.run(&["control", "stop", "r"]);
    assert_eq!(terminal.finish().code(), Some(3));
    let written = String::from_utf8_lossy(&terminal.written);
    assert!(!written.contains("\x1b]") && !written.contains(['\u{9b}', '\x07']));
    let (_, summary) = written.split_once("\x1b[?1049l").unwrap();
    assert!(summary.contains(&format!(": stopped, {step}")), "{summary}");
}

#[test]
fn every_way_to_quit_restores_the_terminal_and_leaves_the_summary() {
    let bench = Bench::new();
    let mut up = idle_coordinator(&bench);
    let finish = |mut terminal: Terminal| {
        let status = terminal.finish();
        terminal.wait_for(&[": starting, step 0/120"]);
        status
    };

    for (arguments, code) in [(&["idle"][..], 0), (&["idle", "--exit-status"], 3)] {
        let mut terminal = open(&bench, arguments);
        terminal.press("q");
        assert_eq!(finish(terminal).code(), Some(code));
    }

    let mut terminal = open(&bench, &["idle"]);
    terminal.press(CTRL_C);
    assert_eq!(finish(terminal).signal(), Some(libc::SIGINT));
    for (name, number) in [("TERM", libc::SIGTERM), ("HUP", libc::SIGHUP)] {
        let terminal = open(&bench, &["idle"]);
        terminal.signal(name);
        assert_eq!(finish(terminal).signal(), Some(number));
    }
    assert_eq!(up.status().unwrap().phase(), Phase::Starting);
}

/// Only a session's controlling terminal sends SIGHUP when it closes, and this one isn't that.
#[test]
fn a_terminal_that_closes_without_a_signal_ends_the_view() {
    let bench = Bench::new();
    let mut up = idle_coordinator(&bench);
    let [mut controller, terminal] = pseudo_terminal().map(|side| side.try_clone().unwrap());
    let mut view = watch_command(&bench, &["idle"])
        .stdin(terminal.try_clone().unwrap())
        .stdout(terminal)
        .spawn()
        .unwrap();

    // Ctrl-L draws the footer again, which shows that the view has begun to read keys.
    for keys in ["", "\x0c"] {
        controller.write_all(keys.as_bytes()).unwrap();
        let mut written = Vec::new();
        while !written.ends_with(b"quit") {
            let mut byte = [0];
            controller.read_exact(&mut byte).unwrap();
            written.extend(byte);
        }
    }
    drop(controller);
    up.wait("the view's end", |_| view.try_wait().unwrap().is_some());
    assert_eq!(view.wait().unwrap().signal(), Some(libc::SIGHUP));
}

#[test]
fn ctrl_z_gives_the_terminal_to_the_shell_until_fg() {
    let bench = Bench::new();
    let _up = idle_coordinator(&bench);
    let script = r#""$0" status idle --watch; echo suspended; read line; fg"#;
    let mut shell = Command::new("sh");
    shell
        .current_dir(bench.path(""))
        .env("TERM", "xterm")
        .env("LC_ALL", "C.UTF-8");
    shell.env_remove("TINA_TOKEN");
    shell.args(["-mc", script]).arg(tina().get_program());

    let mut terminal = Terminal::start(shell);
    terminal.wait_for(&["elapsed", FOOTER]);
    terminal.press(CTRL_Z);
    terminal.wait_for(&["suspended"]);
    terminal.assert_restored();

    terminal.press("\n");
    terminal.wait_for(&["elapsed", FOOTER]);
    terminal.press("q");
    assert_eq!(terminal.finish().code(), Some(0));
}

#[test]
fn a_silent_coordinator_is_reported_and_a_lost_one_ends_the_view() {
    const SILENCE: &str = "no report from the coordinator";
    let bench = Bench::new();
    let mut up = idle_coordinator(&bench);
    let mut by_folder = open(&bench, &["idle"]);
    let mut by_address = open(&bench, &["--coordinator", &up.address()]);

    up.signal("STOP");
    by_address.wait_for(&[SILENCE]);
    up.signal("CONT");
    by_address.wait("a report", |terminal| !terminal.screen().contains(SILENCE));

    up.kill_coordinator();
    assert_eq!(by_address.finish().code(), Some(1));
    by_address.wait_for(&["step 0/120", "error: lost contact with the coordinator"]);
    assert_eq!(by_folder.finish().code(), Some(1));
    by_folder.wait_for(&[": killed, step 0/120", "error: "]);
}

#[test]
fn json_and_terminals_that_cannot_show_the_view_get_lines() {
    let bench = Bench::new();
    let _up = idle_coordinator(&bench);
    let json = watch_command(&bench, &["idle", "--json"]);
    let mut cases = vec![(json, "\"run_id\"")];
    for (name, value) in [("TERM", "dumb"), ("TERM", "linux"), ("LC_ALL", "C")] {
        let mut command = watch_command(&bench, &["idle"]);
        command.env(name, value);
        cases.push((command, "starting, step 0/120"));
    }

    for (command, part) in cases {
        let mut terminal = Terminal::start(command);
        terminal.wait(part, |terminal| {
            String::from_utf8_lossy(&terminal.written).contains(part)
        });
        terminal.assert_restored();
    }
}

fn first_report(up: &mut Up, request: WatchStatusRequest) -> RunStatus {
    let options = ClientOptions {
        url: up.address(),
        ..ClientOptions::default()
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = connect(&options).await.unwrap();
        let mut client = status_client(channel, options.interceptor().unwrap());
        let mut reports = client.watch_status(request).await.unwrap().into_inner();
        reports.message().await.unwrap().unwrap()
    })
}

#[test]
#[ignore = "slow: trains for more steps than the coordinator keeps"]
fn slow_the_curve_covers_the_steps_before_a_resume_and_only_comes_on_request() {
    let bench = Bench::new();
    let small = [
        "--set=algorithm.prompts_per_step=1",
        "--set=algorithm.completions_per_prompt=2",
        "--set=sampling.max_tokens=4",
    ];
    let live_view = WatchStatusRequest {
        live_view: true,
        ..WatchStatusRequest::default()
    };
    let (mut up, paused) = paused_run(&bench, 520, &small);
    let plain = first_report(&mut up, WatchStatusRequest::default());
    for status in [&paused, &plain] {
        assert!(status.curve.is_empty() && status.completions.is_empty());
    }

    let before = first_report(&mut up, live_view);
    assert_eq!(before.completions.len(), 8);
    assert!(before.curve.len() <= 256);
    assert_eq!(before.curve.last().unwrap().step, paused.step);
    bench.run(&["control", "stop", "r"]);
    up.finish();

    let first = before.curve[0];
    let steps = &bench.steps("r")[..first.step as usize];
    let sum: f64 = steps.iter().map(|step| step.reward_mean()).sum();
    assert_eq!(first.reward_mean, Some(sum / steps.len() as f64));

    let mut resumed = bench.coordinator_with("r", &[&ENDLESS[..], &small, &["--resume"]].concat());
    resumed.wait_for_step(paused.step);
    assert_eq!(first_report(&mut resumed, live_view).curve, before.curve);
}

#[test]
fn the_view_needs_only_an_operators_join_file() {
    let bench = Bench::new();
    let mut up = bench.coordinator_with("far", &["--join-file", "worker.join"]);
    let file = bench.path("runs/.credentials/far-operator.join");
    up.wait("the join file", |_| file.exists());

    let mut terminal = open(&bench, &["--join", file.to_str().unwrap()]);
    terminal.wait_for(&["far  step 0/120", "0 connected"]);
    terminal.press("q");
    assert_eq!(terminal.finish().code(), Some(0));
}

#[test]
fn without_colours_a_warning_is_still_bold() {
    let bench = Bench::new();
    let (_up, _) = paused_run(&bench, 1, &["--set=teacher.weight=2"]);
    let mut command = watch_command(&bench, &["r"]);
    command.env("NO_COLOR", "1");
    let mut terminal = Terminal::start(command);
    terminal.wait_for(&["warning: teacher.weight", FOOTER]);
    assert!(
        terminal.is_bold("warning: teacher.weight"),
        "{}",
        terminal.screen()
    );
}
