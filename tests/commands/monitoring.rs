//! Tests that commands reach only the run that they name, and that every place shows the same reason
//! why a run ended.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use serde_json::Value;
use tina_net::run_id::OTHER_RUN;
use tina_proto::v1::Phase;
use tina_run::{
    attempt::ATTEMPT_FILE,
    folder::{LockHolder, lock},
};

use crate::fixtures::{Bench, ENDLESS, Ended, PATIENCE, Role, Up, tina};

fn sets<'a>(settings: &[&'a str]) -> Vec<&'a str> {
    settings.iter().flat_map(|one| ["--set", one]).collect()
}

fn json(bench: &Bench, arguments: &[&str]) -> Value {
    bench.run(&[arguments, &["--json"]].concat()).summary()
}

fn list_entry(bench: &Bench, name: &str) -> Value {
    let list = bench.run(&["status", "runs", "--json"]).stdout;
    let mut entries = list.lines().map(|line| serde_json::from_str(line).unwrap());
    let found = entries.find(|entry: &Value| entry["name"] == name);
    found.unwrap_or_else(|| panic!("{name} is not in:\n{list}"))
}

fn assert_fails_with(ended: &Ended, words: &str) {
    assert!(ended.stderr.contains(words), "{words}:\n{}", ended.stderr);
    assert_eq!(ended.status, Some(1), "{}", ended.stderr);
}

fn coordinator_log(bench: &Bench, name: &str) -> String {
    fs::read_to_string(bench.path(&format!("runs/{name}/logs/coordinator.log"))).unwrap()
}

/// Starts a coordinator without workers, and waits until it reports.
fn idle_coordinator(bench: &Bench, name: &str, more: &[&str]) -> Up {
    let mut up = bench.coordinator_with(name, more);
    up.wait_for("a status", |status| !status.run_id.is_empty());
    up
}

/// Asserts that nothing has joined, warned or stopped a coordinator without workers.
fn assert_untouched(up: &mut Up) {
    let status = up.wait_for("a status", |_| true);
    assert_eq!(status.phase(), Phase::Starting);
    assert!(status.workers.is_empty() && status.learner.is_none());
    assert_eq!(status.warnings, [""; 0]);
}

#[test]
fn commands_for_a_killed_run_leave_the_run_that_took_its_port_alone() {
    let bench = Bench::new();
    let mut a = idle_coordinator(&bench, "a", &ENDLESS);
    let same_port = format!("cluster.listen={}", a.address());
    let _worker = bench.join_at("runs/a", "rollout-worker", 1);
    let _learner = bench.join_at("runs/a", "learner", 1);
    let id = a.wait_for_step(1).run_id;
    a.kill_coordinator();
    let mut b = idle_coordinator(&bench, "b", &["--set", &same_port]);

    let status = json(&bench, &["status", "a"]);
    assert_eq!(status["run_id"], id);
    assert_eq!(status["end"]["state"], "killed");
    let stop = || bench.run(&["control", "stop", "a"]);
    assert_fails_with(&stop(), "no coordinator is running");

    // While a resumed run loads its model, the folder is locked and still has the old address.
    let loading = lock(&bench.path("runs/a"), LockHolder::Coordinator).unwrap();
    b.wait("a refusal", |_| bench.joined_log().contains(OTHER_RUN));
    assert_fails_with(&stop(), OTHER_RUN);
    // The folders of earlier releases have the run's id only in the journal.
    fs::remove_file(bench.path("runs/a").join(ATTEMPT_FILE)).unwrap();
    assert_fails_with(&stop(), OTHER_RUN);
    assert_eq!(json(&bench, &["status", "a"])["run_id"], id);
    drop(loading);
    assert_eq!(list_entry(&bench, "a")["state"], "killed");

    // The worker and the learner follow their run to its new port.
    let steps = status["step"].as_u64().unwrap() + 2;
    let more = ["--resume", "--set", &format!("run.steps={steps}")];
    let resumed = bench.coordinator_with("a", &more).finish();
    assert_eq!(resumed.summary()["steps"], steps);
    assert_untouched(&mut b);
}

#[test]
fn a_rank_for_a_killed_run_doesnt_join_the_learner_that_took_its_port() {
    let bench = Bench::new();
    let ranks = sets(&["learner.ranks=2", "learner.rank_devices=[]"]);
    let idle_coordinator = |name| idle_coordinator(&bench, name, &ranks);
    idle_coordinator("a").kill_coordinator();
    let mut b = idle_coordinator("b");
    let _learner = bench.join_at("runs/b", "learner", 1);
    b.wait("rank 0", |_| bench.path("runs/b/learner.addr").exists());
    bench.copy("runs/b/learner.addr", "runs/a/learner.addr");
    let rank = bench.run(&[
        "learner-rank",
        "--run",
        "runs/a",
        "--reconnect-timeout",
        "0",
    ]);
    assert_fails_with(&rank, OTHER_RUN);
}

#[test]
fn a_copy_of_a_live_run_is_not_that_run() {
    let bench = Bench::new();
    let mut original = idle_coordinator(&bench, "original", &[]);
    bench.copy("runs/original", "runs/copy");
    let stop = bench.run(&["control", "stop", "copy"]);
    assert_fails_with(&stop, "no coordinator is running");
    assert_eq!(list_entry(&bench, "copy")["state"], "killed");
    assert_eq!(list_entry(&bench, "original")["state"], "running");
    assert_untouched(&mut original);
}

#[test]
fn a_live_run_that_cant_be_reached_is_not_shown_as_ended() {
    let bench = Bench::new();
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let advertise = format!("cluster.advertise={}", closed.local_addr().unwrap());
    drop(closed);
    let mut up = bench.coordinator_with("hidden", &["--set", &advertise]);
    up.address();
    let text = bench.run(&["status", "hidden"]).stdout;
    assert!(text.contains(": running, step 0/120"), "{text}");
    assert!(text.contains("can't connect to the coordinator"), "{text}");

    let watcher = watch(&bench, "hidden", &["--exit-status"]);
    up.signal("TERM");
    assert_eq!(
        watcher.finish().summary_of_stopped()["end"]["reason"],
        "signal"
    );
}

#[test]
fn a_report_has_no_log_and_no_absolute_path() {
    let bench = Bench::new();
    let code = "import pathlib\n\
        def compute_score(solution_str):\n    \
            print('a private line')\n    \
            return 1 / (len(solution_str) % 2) if pathlib.Path('works').exists() else 1 / 0";
    fs::write(bench.path("reward.py"), code).unwrap();
    let sets = [
        "--set=run.steps=1",
        "--set=reward=[{kind='python', path='reward.py'}]",
    ];
    assert_eq!(bench.up("failed", &sets).finish().status, Some(1));
    fs::write(bench.path("works"), "").unwrap();
    bench.up("warned", &sets).finish().summary();

    let folder = bench.path("").canonicalize().unwrap();
    for (name, file) in [("failed", "error.txt"), ("warned", "warnings.txt")] {
        let stored = fs::read_to_string(bench.path(&format!("runs/{name}/{file}"))).unwrap();
        assert!(stored.contains("a private line"), "{stored}");

        bench.run(&["run", "report", name]);
        let page = fs::read_to_string(bench.path(&format!("runs/{name}/report.html"))).unwrap();
        assert!(page.contains(&format!("in its {file}")));
        assert!(!page.contains("a private line") && !page.contains(folder.to_str().unwrap()));
    }
}

#[test]
fn a_watcher_gets_every_event_once_and_in_order() {
    let bench = Bench::new();
    let mut up = idle_coordinator(&bench, "r", &[]);
    let worker = bench.join(&mut up, "rollout-worker", 1);
    up.wait_for("a worker", |status| !status.workers.is_empty());
    let watcher = watch(&bench, "r", &[]);

    worker.signal("KILL");
    up.wait_for("its loss", |status| status.events.len() > 1);
    bench.run(&["control", "stop", "r"]);

    let mut events = Vec::new();
    for line in watcher.finish().stdout.lines() {
        let status: Value = line.parse().unwrap();
        events.extend(status["events"].as_array().unwrap().clone());
    }
    let numbers = events.iter().map(|event| event["number"].as_u64().unwrap());
    assert!(numbers.eq(1..=events.len() as u64), "{events:?}");
    let mut texts = events.iter().map(|event| event["text"].as_str().unwrap());
    for words in ["joined", "was lost", "stop ordered"] {
        assert!(
            texts.any(|text| text.contains(words)),
            "{words}: {events:?}"
        );
    }
}

/// Starts `tina status --watch --json`, and waits for its first line.
fn watch(bench: &Bench, name: &str, more: &[&str]) -> Watcher {
    let output = tempfile::NamedTempFile::new_in(bench.path("")).unwrap();
    let mut command = tina();
    command.current_dir(bench.path(""));
    command
        .args(["status", name, "--watch", "--json"])
        .args(more);
    command.stdout(output.reopen().unwrap());
    let process = bench.spawn_role(command);
    let start = Instant::now();
    while fs::read(&output).unwrap().is_empty() {
        assert!(start.elapsed() < PATIENCE, "no status");
        thread::sleep(Duration::from_millis(10));
    }
    Watcher { process, output }
}

struct Watcher {
    process: Role,
    output: tempfile::NamedTempFile,
}

impl Watcher {
    fn finish(self) -> Ended {
        Ended {
            status: self.process.exit_status(),
            stdout: fs::read_to_string(&self.output).unwrap(),
            stderr: String::new(),
        }
    }
}

/// Asserts that every place shows the same end for a run, and returns it.
fn end_shown_everywhere(bench: &Bench, name: &str, exit_status: i32) -> Value {
    let end = json(bench, &["status", name])["end"].take();
    assert_eq!(end["exit_status"], exit_status, "{end}");
    let page = json(bench, &["run", "report", name]);
    for shown in [&page, &list_entry(bench, name)] {
        assert_eq!((&shown["end"], &shown["state"]), (&end, &end["state"]));
    }

    let (state, message) = (
        end["state"].as_str().unwrap(),
        end["message"].as_str().unwrap(),
    );
    let watched = bench.run(&["status", name, "--watch", "--exit-status"]);
    assert_eq!(watched.status, Some(exit_status), "{}", watched.stderr);
    let text = watched.stdout;
    assert!(
        text.contains(&format!(": {state}, step")) && text.contains(message),
        "{text}"
    );
    if end["reason"] != "finished" {
        let note = page["notes"][0].as_str().unwrap();
        assert!(note.contains(&message[1..]), "{note}");
    }
    if end["reason"] != "killed" {
        assert!(coordinator_log(bench, name).contains(message), "{message}");
    }
    end
}

#[test]
fn a_run_that_ends_by_itself_shows_the_same_reason_everywhere() {
    let bench = Bench::new();
    let never = "reward.0.pattern=never";
    let patience = [never, "eval.every=1", "eval.patience=1"];
    let cost = ["cost.usd_per_hour=1e9", "cost.budget_usd=1"];
    let cases = [
        ("finished", sets(&["run.steps=1"])),
        ("stop_after", vec!["--stop-after", "1"]),
        ("time_limit", sets(&["run.max_hours=1e-9"])),
        ("cost_limit", sets(&cost)),
        ("patience", sets(&patience)),
    ];
    for (reason, more) in cases {
        let summary = bench.up(reason, &more).finish().summary();
        let end = end_shown_everywhere(&bench, reason, 0);
        assert_eq!((&end["reason"], &end), (&reason.into(), &summary["end"]));
    }

    let failures = [
        ("no_signal", [never, "run.max_steps_without_signal=1"]),
        (
            "failed",
            ["rollout.workers=[]", "cluster.start_timeout_s=0.1"],
        ),
    ];
    for (reason, settings) in failures {
        let ended = bench.up(reason, &sets(&settings)).finish();
        let end = end_shown_everywhere(&bench, reason, 1);
        assert_eq!(end["reason"], reason);
        assert_fails_with(&ended, end["message"].as_str().unwrap());
    }
}

#[test]
fn a_watcher_learns_who_ended_the_run_and_can_exit_as_the_run_did() {
    let bench = Bench::new();
    for (how, words, logged) in [
        ("TERM", "by SIGTERM", "received SIGTERM"),
        ("control", "by an operator at 127.0.0.1", "stop ordered by"),
        ("KILL", "was killed", "step 1: reward"),
    ] {
        let mut up = bench.up(how, &ENDLESS);
        up.wait_for_step(2);
        let strict = watch(&bench, how, &["--exit-status"]);
        let lenient = watch(&bench, how, &[]);
        match how {
            "control" => drop(bench.run(&["control", "stop", how])),
            signal => up.signal(signal),
        }

        let (exit_status, default_status) = if how == "KILL" { (1, 1) } else { (3, 0) };
        let watched = strict.finish();
        assert_eq!(watched.status, Some(exit_status), "{how}");
        // The folder has the end as soon as a watcher has exited.
        let end = end_shown_everywhere(&bench, how, exit_status);
        assert!(end["message"].as_str().unwrap().contains(words), "{end}");
        let last: Value = serde_json::from_str(watched.stdout.lines().last().unwrap()).unwrap();
        assert_eq!((&last["end"], &last["phase"]), (&end, &"stopped".into()));
        assert_eq!(lenient.finish().status, Some(default_status), "{how}");
        assert!(coordinator_log(&bench, how).contains(logged), "{logged}");
        if how != "KILL" {
            assert_eq!(up.finish().summary_of_stopped()["end"], end);
        }
    }
}

#[test]
fn a_second_signal_and_a_failed_resume_are_recorded_too() {
    let bench = Bench::new();
    // The step can't end without a learner, so only the second signal ends the run.
    let mut up = idle_coordinator(&bench, "r", &ENDLESS);
    let _worker = bench.join_at("runs/r", "rollout-worker", 1);
    let learner = bench.join_at("runs/r", "learner", 1);
    up.wait_for_step(1);
    bench.run(&["control", "pause", "r"]);
    up.wait_for("a pause", |status| status.phase() == Phase::Paused);
    learner.signal("STOP");
    bench.run(&["control", "resume", "r"]);
    up.wait_for("a batch", |status| status.phase() == Phase::Learning);
    up.signal("TERM");
    up.wait_for("a stop", |status| status.phase() == Phase::Stopping);
    up.signal("TERM");
    let ended = up.finish();
    assert!(
        ended.stderr.contains("by SIGTERM, immediately"),
        "{}",
        ended.stderr
    );
    assert_eq!(end_shown_everywhere(&bench, "r", 3)["reason"], "signal");

    // This fails after the coordinator has written its address.
    fs::remove_dir_all(bench.path("runs/r/adapters")).unwrap();
    fs::write(bench.path("runs/r/adapters"), "not a folder").unwrap();
    assert_fails_with(
        &bench.coordinator_with("r", &["--resume"]).finish(),
        "adapters",
    );
    assert_eq!(json(&bench, &["status", "r"])["end"]["state"], "failed");
}

#[test]
fn a_paused_run_ends_at_its_time_limit() {
    let bench = Bench::new();
    // No step ends, because the reward never answers, so only the pause can end this run in time.
    let silent = "reward=[{kind='external', command=['sleep', '600'], timeout_s=600}]";
    let mut up = bench.up("paused", &sets(&["run.max_hours=1e-9", silent]));
    up.wait_for("the start", |_| true);
    assert_eq!(bench.run(&["control", "pause", "paused"]).status, Some(0));
    assert_eq!(up.finish().summary()["end"]["reason"], "time_limit");
    assert!(coordinator_log(&bench, "paused").contains("reached during a pause"));
}

#[test]
fn the_list_of_runs_has_those_of_sweeps_and_no_caches() {
    let bench = Bench::new();
    let sweep = "sweep run.toml --set run.name=t --set run.steps=1 --vary run.seed=1,2";
    let swept = bench.run(&sweep.split(' ').collect::<Vec<_>>());
    assert_eq!(swept.status, Some(0), "{}", swept.stderr);
    let names = |folder: &str| -> Vec<String> {
        let list = bench.run(&["status", folder, "--json"]).stdout;
        let entries = list.lines().map(|line| serde_json::from_str(line).unwrap());
        entries
            .map(|entry: Value| entry["name"].as_str().unwrap().to_owned())
            .collect()
    };
    let members: Vec<String> = names("t-sweep")
        .iter()
        .map(|name| format!("t-sweep/{name}"))
        .collect();
    assert_eq!(members.len(), 2);

    let member = format!("runs/{}", members[0]);
    fs::create_dir(bench.path("runs/pass-rates")).unwrap();
    bench.copy(&member, "runs/pass-rates/0123");
    bench.copy(&member, "runs/.t.restoring");
    assert_eq!(names("runs"), members);
    assert_eq!(json(&bench, &["status", &members[0]])["step"], 1);
}
