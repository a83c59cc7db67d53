//! Trains a tiny model with a cluster of real processes. Training must improve the reward, status
//! requests must work meanwhile, and the number of workers must not change the adapter.

use serde_json::Value;
use tina_proto::v1::{Phase, SpanKind, StepRecord};
use tina_run::journal::JournalReader;

use crate::fixtures::{Bench, Role, STEPS, tina};

/// Returns the mean reward of these steps.
fn reward(steps: &[StepRecord]) -> f64 {
    steps.iter().map(|step| step.reward_mean()).sum::<f64>() / steps.len() as f64
}

#[test]
fn a_cluster_trains_and_serves_status_requests_meanwhile() {
    let bench = Bench::new();
    // A worker whose batch is full may raise its number of concurrent sequences, up to
    // `rollout.max_slots`.
    let slots = "rollout.max_slots=16";
    let mut up = bench.up(
        "learns",
        &["--set", "cost.usd_per_hour=3600", "--set", slots],
    );
    let status = up.wait_for_step(3);
    assert_eq!(status.steps, STEPS);
    assert_eq!(status.workers.len(), 1);
    let worker = &status.workers[0];
    assert_eq!(worker.slots, 16);
    // Between steps, the worker may be loading the newest adapter.
    assert!(
        ["ready", "syncing"].contains(&worker.state.as_str()),
        "{}",
        worker.state
    );
    assert_eq!(
        worker.probe_diff_max, 0.0,
        "on a CPU the probe agrees to the bit"
    );
    assert!(
        status
            .learner
            .as_ref()
            .is_some_and(|learner| learner.trainable_parameters > 0)
    );
    let address = up.address();
    let shown = tina()
        .args(["status", "--json", "--coordinator", &address])
        .output()
        .unwrap();
    assert!(
        shown.status.success(),
        "{}",
        String::from_utf8_lossy(&shown.stderr)
    );
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).unwrap();
    assert_eq!(shown["run_id"], status.run_id.as_str());
    // `--watch` must keep reporting until the run ends, even while the run is paused.
    let watch = ["status", "--watch", "--json", "--coordinator", &address];
    let mut watcher = tina();
    watcher.args(watch);
    let watching = std::thread::spawn(move || watcher.output().unwrap().stdout);
    for (order, phase) in [("pause", Phase::Paused), ("resume", Phase::Sampling)] {
        let control = ["control", order, "--coordinator", &address];
        assert!(tina().args(control).status().unwrap().success());
        up.wait_for(order, |status| status.phase() == phase);
    }
    let summary = up.finish().summary();
    let watched = watching.join().unwrap();
    let last = String::from_utf8_lossy(&watched);
    let last: Value = serde_json::from_str(last.lines().last().unwrap()).unwrap();
    assert_eq!(
        (&last["phase"], &last["step"]),
        (&"done".into(), &STEPS.into())
    );
    // Late steps may have no gradient, because all rewards in a group are equal.
    let all = bench.steps("learns");
    assert_eq!(all.len() as u64, STEPS);
    let compared = |step: &&StepRecord| {
        let metrics = step.learner.as_ref();
        metrics.is_some_and(|metrics| metrics.tokens_trained() > 0)
    };
    assert!(all.iter().any(|step| compared(&step)));
    for step in all.iter().filter(compared) {
        let metrics = step.learner.as_ref().unwrap();
        assert_eq!(
            metrics.logprob_diff_max(),
            0.0,
            "step {}: one forward",
            step.step
        );
    }
    let (first, later) = (reward(&all[..3]), reward(&all[57..60]));
    assert!(
        later > first + 0.2,
        "reward {first:.3} at first, {later:.3} later"
    );
    assert_eq!(summary["steps"], STEPS);
    for key in ["accuracy_before", "accuracy_after", "seconds"] {
        assert!(summary[key].is_number(), "{key} in {summary}");
    }
    assert_eq!(summary["tokens"], bench.tokens("learns"));
    let [seconds, usd] = ["seconds", "cost_usd"].map(|key| summary[key].as_f64().unwrap());
    assert!((seconds - usd).abs() < 0.06, "a dollar a second: {summary}");
    let adapter = std::path::Path::new(summary["adapter"].as_str().unwrap());
    assert!(adapter.join("adapter_config.json").is_file());
    assert!(adapter.join("adapter_model.safetensors").is_file());
}

#[test]
fn a_step_waits_for_the_upload_of_its_adapter_only_if_something_needs_it() {
    let bench = Bench::new();
    let waiting_steps = |name: &str, share: &str| {
        let sets = ["run.steps=6", "eval.every=4", "run.keep_every=3", share];
        let arguments = sets.map(|set| ["--set", set]).concat();
        bench.up(name, &arguments).finish().summary();

        let path = bench.path(&format!("runs/{name}/run.db"));
        let journal = JournalReader::open(&path).unwrap().unwrap();
        let mut waiting = Vec::new();
        for (step, timeline) in journal.timelines(1..=6).unwrap() {
            let mut spans = timeline.spans.into_iter();
            if spans.any(|span| span.kind() == SpanKind::Publish && span.end > span.start) {
                waiting.push(step);
            }
        }
        waiting
    };
    assert_eq!(waiting_steps("one", "rollout.share_model=true"), [3, 4, 6]);
    assert_eq!(waiting_steps("two", "rollout.share_model=false").len(), 6);
    assert!(bench.final_adapter("one") == bench.final_adapter("two"));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_worker_and_thread_counts_do_not_change_the_adapter() {
    let bench = Bench::new();
    bench.up("one", &[]).finish().summary();
    let mut up = bench.coordinator("two");
    // The run starts when the learner joins, so both workers load the model before that.
    let _workers = [1, 2].map(|_| bench.join(&mut up, "rollout-worker", 3));
    up.wait_for("two workers with the model", |status| {
        let loaded = |state: &str| ["syncing", "ready"].contains(&state);
        status.workers.iter().filter(|w| loaded(&w.state)).count() == 2
    });
    let _learner = bench.join(&mut up, "learner", 3);
    up.finish().summary();
    assert_eq!(bench.samplers("two"), 2);
    assert!(bench.final_adapter("two") == bench.final_adapter("one"));
}

#[test]
fn a_role_that_is_asked_to_end_says_by_its_exit_status_that_the_run_goes_on() {
    let bench = Bench::new();
    // The workers start first and wait for the run to appear.
    let [asked, left] = [0; 2].map(|_| bench.join_at("runs/roles", "rollout-worker", 1));
    let advertised = [
        "--resume-or-start",
        "--set",
        "run.steps=2",
        "--set",
        "cluster.advertise=localhost",
    ];
    let mut up = bench.coordinator_with("roles", &advertised);
    up.wait_for("workers", |status| status.workers.len() == 2);
    asked.signal("TERM");
    assert_eq!(asked.exit_status(), Some(3));
    up.signal("INT");
    assert_eq!(up.finish().status, Some(3));
    assert_eq!(left.exit_status(), Some(3), "the run isn't over");

    let mut up = bench.coordinator_with("roles", &advertised);
    let done = ["rollout-worker", "learner"].map(|role| bench.join(&mut up, role, 1));
    up.finish().summary();
    assert_eq!(done.map(Role::exit_status), [Some(0), Some(0)]);
}
