//! Runs clusters in which a worker freezes or is lost, and reads their timelines afterwards.

use std::{collections::BTreeSet, fs};

use serde_json::Value;
use tina_proto::v1::RunStatus;

use crate::fixtures::{Bench, ENDLESS, STEPS, tina};

fn output_of(bench: &Bench, arguments: &[&str]) -> String {
    let mut command = tina();
    let output = command.current_dir(bench.path("")).args(arguments).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn both_have_sampled(status: &RunStatus) -> bool {
    let workers = status.workers.iter();
    workers.filter(|worker| worker.tokens_total > 0).count() == 2
}

/// Returns the events that `tina run trace` writes for the run in `folder`.
fn trace_events(bench: &Bench, folder: &str) -> Vec<Value> {
    output_of(bench, &["run", "trace", folder, "--out", "t.json"]);
    let trace: Value = serde_json::from_slice(&fs::read(bench.path("t.json")).unwrap()).unwrap();
    trace["traceEvents"].as_array().unwrap().clone()
}

/// Counts the workers that had samples of their own, and not only duplicates of other workers' samples.
fn sampling_tracks(events: &[Value]) -> usize {
    let samplers = events.iter().filter(|one| one["name"] == "sample");
    let tracks: BTreeSet<u64> = samplers.flat_map(|one| one["tid"].as_u64()).collect();
    tracks.len()
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_frozen_worker_holds_up_no_step_and_changes_no_bit() {
    let bench = Bench::new();
    bench.up("alone", &[]).finish().summary();
    // No timeout can end the run's wait for the worker within the test's patience.
    let patient = [
        "cluster.heartbeat_ms=60000",
        "cluster.worker_timeout_s=3000",
        "cluster.sync_timeout_s=3000",
        "cluster.stall_timeout_s=3000",
        "cluster.progress_timeout_s=6000",
    ];
    let arguments: Vec<&str> = patient.iter().flat_map(|one| ["--set", one]).collect();
    let mut up = bench.coordinator_with("frozen", &arguments);
    let [_staying, freezing] = [0; 2].map(|_| bench.join(&mut up, "rollout-worker", 1));
    up.wait_for("two workers", |status| status.workers.len() == 2);
    let _learner = bench.join(&mut up, "learner", 1);
    up.wait_for("samples of both", both_have_sampled);
    up.wait("a recorded step", |_| !bench.steps("frozen").is_empty());
    up.wait("a track for each worker", |_| {
        sampling_tracks(&trace_events(&bench, "runs/frozen")) == 2
    });
    freezing.signal("STOP");
    assert!(up.status().unwrap().step < STEPS - 2, "frozen too late");
    up.finish().summary();
    assert!(bench.final_adapter("frozen") == bench.final_adapter("alone"));

    let events = trace_events(&bench, "runs/frozen");
    let names: BTreeSet<&str> = events.iter().flat_map(|one| one["name"].as_str()).collect();
    for name in ["step 120", "sync", "load", "sample", "score", "train"] {
        assert!(names.contains(name), "{name}: {names:?}");
    }
    assert_eq!(sampling_tracks(&events), 2);
}

#[test]
fn losses_restarts_and_the_time_of_each_phase_are_visible_after_the_run() {
    let bench = Bench::new();
    let mut up = bench.up("faults", &ENDLESS);
    let worker = bench.join(&mut up, "rollout-worker", 1);
    up.wait_for("samples of both", both_have_sampled);
    worker.signal("KILL");
    let before = up.wait_for("the loss", |status| !status.warnings.is_empty());
    up.wait_for_step(before.step + 5);
    up.kill_coordinator();

    let mut up = bench.up("faults", &[&ENDLESS[..], &["--resume"]].concat());
    up.wait_for_step(before.step + 10);
    up.signal("INT");
    up.finish().summary_of_stopped();
    let text = output_of(&bench, &["status", "runs/faults"]);
    for words in [
        "was lost: the connection broke",
        "the coordinator was restarted; it had been killed",
        "tokens per busy second",
        "bottleneck: ",
    ] {
        assert!(text.contains(words), "{words}:\n{text}");
    }
    let json = output_of(&bench, &["status", "runs/faults", "--json"]);
    let status: Value = serde_json::from_str(&json).unwrap();
    let phases = status["phases"].as_object().unwrap().values();
    let total: f64 = phases.flat_map(Value::as_f64).sum();
    let elapsed = status["elapsed_seconds"].as_f64().unwrap();
    assert!(total <= elapsed, "{status}");

    // The totals must include the steps from before the coordinator was killed.
    let mut in_steps = 0.0;
    for step in bench.steps("faults") {
        let phases = step.phases.unwrap().by_name();
        let seconds: f64 = phases.iter().map(|(_, seconds)| seconds).sum();
        assert!(seconds > 0.0, "step {}: {phases:?}", step.step);
        in_steps += seconds;
    }
    assert!(in_steps <= total + 1e-6, "{in_steps} s in steps: {status}");
}
