//! Tests runs that survive the loss of their machine, using `run.store` with a real S3-compatible
//! server.

use std::fs;

use serde_json::Value;
use tina_test_support::http::{MockServer, Response};

use crate::fixtures::{
    Bench, ENDLESS, PATIENCE, STEPS,
    s3::S3,
    tina,
    wire::{Direction, Wire},
};

const STORE: [&str; 2] = ["--set", "run.store=\"s3://runs/all\""];

/// The run is killed during uploads, and each restart uses a new, empty run directory.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_run_whose_disk_is_lost_goes_on_from_the_store_to_the_same_bytes() {
    let bench = Bench::new();
    let schedule = format!("learner.schedule_steps={STEPS}");
    let schedule = ["--set", &schedule];
    let server = S3::start(&bench.path("s3"));
    let address = bench.path("s3.addr");
    fs::write(&address, server.address()).unwrap();
    let wire = Wire::new(address);
    let url = wire.url();

    // The next machine must resume from at least the step that the remote store has.
    let stored = || {
        let state = fs::read(bench.path("s3/runs/all/lost/run.json")).unwrap_or_default();
        let state: Value = serde_json::from_slice(&state).unwrap_or_default();
        state["step"].as_u64().unwrap_or(0)
    };
    // Each upload is interrupted after one of these byte counts. They fall inside a block of the
    // run's database (the journal), inside a checkpoint, and inside the list of the run's files.
    for (machine, bytes) in [400_000, 1_000, 1_200_000, 30_000].into_iter().enumerate() {
        let before = stored();
        let dir = format!("run.dir=machine-{machine}");
        let start = ["--resume-or-start", "--set", &dir];
        let more = [&STORE[..], &schedule, &ENDLESS, &start].concat();
        let mut up = bench.up_with("lost", &more, &S3::environment(&url));
        let begun = up.wait_for("its first words", |status| !status.run_id.is_empty());
        assert!(begun.step >= before, "{} of {before} steps", begun.step);
        up.wait("a newer state in the store", |_| stored() > before);
        let told = wire.stop_after(Direction::Up, bytes);
        told.recv_timeout(PATIENCE).expect("an upload");
        up.kill_coordinator();
        wire.cut();
    }

    // Training doesn't wait for uploads, so the run may be past `STEPS` if they were slow. The limit
    // must exceed the steps in the store, and also those on the first machine, which would otherwise
    // keep its own files when it returns below.
    let first_steps = bench.steps_done("machine-0/lost");
    let total = STEPS.max(stored().max(first_steps) + 2);
    let limit = format!("run.steps={total}");
    let limited = [schedule, ["--set", &limit]].concat();
    bench.up("whole", &limited).finish().summary();
    let with_store = [&STORE[..], &limited].concat();
    let more = [&with_store[..], &["--resume"]].concat();
    let up = bench.up_with("lost", &more, &S3::environment(&url));
    assert_eq!(up.finish().summary()["steps"], total);
    assert!(
        bench.final_adapter("lost") == bench.final_adapter("whole"),
        "other bytes"
    );

    // When the first machine returns, it downloads the finished run and keeps its old files.
    let more = [&with_store[..], &["--resume", "--set", "run.dir=machine-0"]].concat();
    let up = bench.up_with("lost", &more, &S3::environment(&url));
    up.finish().summary();
    let there = bench.path("machine-0/lost/adapters/latest/adapter_model.safetensors");
    assert!(
        fs::read(there).unwrap() == bench.final_adapter("whole"),
        "other bytes"
    );
    assert!(bench.path("machine-0/lost.older-1/run.db").is_file());
    let more = [&with_store[..], &["--set", "run.dir=anew"]].concat();
    let refused = bench
        .up_with("lost", &more, &S3::environment(&url))
        .finish();
    assert_eq!(refused.status, Some(1));
    let words = format!("s3://runs/all/lost contains a run (steps completed: {total})");
    assert!(refused.stderr.contains(&words), "{}", refused.stderr);
}

/// A worker that reaches the coordinator under a non-local name fetches adapters from the remote
/// store. If the store goes down, the worker falls back to the coordinator, and the run reports at
/// the end what wasn't uploaded.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_workers_elsewhere_fetch_adapters_from_the_store_while_it_is_there() {
    let bench = Bench::new();
    bench.up("whole", &[]).finish().summary();
    let server = S3::start(&bench.path("s3"));
    let url = format!("http://{}", server.address());
    let environment = [
        &S3::environment(&url)[..],
        &[("TINA_TOKEN", "0123456789abcdef0123456789abcdef")],
    ]
    .concat();
    let more = [&STORE[..], &["--set", "rollout.workers=[]"]].concat();
    let mut up = bench.up_with("far", &more, &environment);
    let address = up.address().replace("127.0.0.1", "0.0.0.0");
    let mut command = tina();
    command.envs(environment);
    let worker = bench.join_by(command, &address, "rollout-worker", "cpu");
    let log = || fs::read_to_string(bench.path("joined.log")).unwrap();
    up.wait("step 20", |_| bench.steps("far").len() >= 20);
    let fetched = log().matches("adapter from s3://runs/all/far").count();
    assert!(fetched >= 20, "{fetched} of 20: {}", log());

    drop(server);
    let ended = up.finish();
    assert_eq!(ended.summary()["steps"], STEPS);
    assert!(
        log().contains("fetching the adapter from the coordinator"),
        "{}",
        log()
    );
    assert!(
        ended.stderr.contains("is only on this machine"),
        "{}",
        ended.stderr
    );
    assert!(
        bench.final_adapter("far") == bench.final_adapter("whole"),
        "other bytes"
    );
    assert_eq!(worker.exit_status(), Some(0));
}

#[test]
fn an_http_endpoint_is_used_unless_its_variable_forbids_that() {
    let bench = Bench::new();
    let server = MockServer::start(|_| Response::new(403));
    let url = server.url();
    for (variable, is_used) in [
        (("AWS_ALLOW_HTTP", "false"), false),
        (("AWS_REGION", "a"), true),
    ] {
        let environment = [&S3::environment(&url)[..], &[variable]].concat();
        let ended = bench.up_with("r", &STORE, &environment).finish();
        assert_eq!(ended.status, Some(1), "{}", ended.stderr);
        assert_eq!(
            !server.take_requests().is_empty(),
            is_used,
            "{}",
            ended.stderr
        );
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_coordinator_that_another_one_has_displaced_resumes_from_that_one_s_steps() {
    let bench = Bench::new();
    let server = S3::start(&bench.path("s3"));
    let url = format!("http://{}", server.address());
    let start = |machine: &str, more: &[&str]| {
        let dir = format!("run.dir={machine}");
        let options = [&STORE[..], &["--resume-or-start", "--set", &dir], more].concat();
        bench.up_with("r", &options, &S3::environment(&url))
    };

    let mut first = start("first", &ENDLESS);
    first.wait("a snapshot", |_| {
        bench.path("s3/runs/all/r/run.json").exists()
    });
    let mut second = start("second", &ENDLESS);
    let displaced = first.finish().stderr;
    let advice = "--resume continues from the snapshot with more steps";
    assert!(displaced.contains(advice), "{displaced}");

    second.wait_for_step(bench.steps_done("first/r") + 1);
    bench.run(&["control", "stop", "second/r"]);
    second.finish().summary_of_stopped();
    let steps = bench.steps_done("second/r") + 1;
    let resumed = start("first", &[&format!("--set=run.steps={steps}")]);
    assert_eq!(resumed.finish().summary()["steps"], steps);
    assert!(bench.path("first/r.older-1/run.db").is_file());
}
