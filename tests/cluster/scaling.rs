//! An operator scales a running job and drains its workers, with real processes.

use tina_proto::v1::{Phase, RunStatus};

use crate::fixtures::{Bench, ENDLESS, Ended, FOR_GPUS, Up, tina};

fn control(bench: &Bench, line: &str) -> Ended {
    let words: Vec<&str> = ["control"].into_iter().chain(line.split(' ')).collect();
    bench.run(&words)
}

#[track_caller]
fn succeeds(bench: &Bench, line: &str) -> String {
    let ended = control(bench, line);
    assert_eq!(ended.status, Some(0), "{}{}", ended.stdout, ended.stderr);
    ended.stdout
}

#[track_caller]
fn fails_with(bench: &Bench, line: &str, words: &str) {
    let ended = control(bench, line);
    assert_eq!(ended.status, Some(1), "{}{}", ended.stdout, ended.stderr);
    assert!(ended.stderr.contains(words), "{}", ended.stderr);
}

fn state_of<'a>(status: &'a RunStatus, id: &str) -> &'a str {
    let worker = status.workers.iter().find(|one| one.worker_id == id);
    worker.map_or("", |worker| &worker.state)
}

fn wait_for_steps(up: &mut Up, count: u64) -> RunStatus {
    let step = up.status().unwrap().step;
    up.wait_for_step(step + count)
}

/// Scales a run to the `three` devices and back to the first, and then trains as many steps undisturbed.
fn assert_scaling_keeps_the_adapter(bench: &Bench, three: &str, settings: &[&str]) {
    let (first, _) = three.split_once(',').unwrap();
    let common = [
        // A policy that has mastered the task would stay the same whatever was sampled.
        "learner.lr=1e-4",
        "learner.schedule_steps=2",
        // Each of the three workers gets one group.
        "algorithm.prompts_per_step=3",
        "algorithm.completions_per_prompt=4",
        "rollout.slots=4",
        "rollout.max_slots=4",
    ];
    let mut options = vec!["--device", first];
    options.extend(common.iter().chain(settings).flat_map(|one| ["--set", one]));

    let mut up = bench.up("scaled", &[&options[..], &ENDLESS].concat());
    up.wait_for_step(1);
    succeeds(bench, &format!("scale scaled --device {three}"));
    assert_eq!(up.pids("rollout-worker").len(), 2);
    up.wait_for("completions from each", |_| bench.samplers("scaled") == 3);

    let printed = succeeds(bench, &format!("scale scaled --device {first}"));
    let result = format!("the local worker is worker-0 ({first})");
    assert!(printed.contains(&result), "{printed}");
    assert!(up.pids("rollout-worker").is_empty());
    let status = wait_for_steps(&mut up, 1);
    assert_eq!(status.warnings, [""; 0]);
    for words in [
        "scale to ",
        "worker-2 is ready",
        "worker-1 has exited",
        &result,
    ] {
        let mut events = status.events.iter();
        assert!(events.any(|event| event.text.contains(words)), "{words}");
    }
    succeeds(bench, "stop scaled");
    up.finish().summary_of_stopped();

    let steps = bench.steps("scaled");
    let mut last = steps.iter().rev().take(4);
    assert!(last.any(|step| step.learner.unwrap().tokens_trained() > 0));
    let length = format!("run.steps={}", steps.len());
    options.extend(["--set", &length]);
    bench.up("undisturbed", &options).finish().summary();
    assert!(bench.final_adapter("scaled") == bench.final_adapter("undisturbed"));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_scaling_to_three_workers_and_back_does_not_change_the_adapter() {
    assert_scaling_keeps_the_adapter(&Bench::new(), "cpu,cpu,cpu", &["eval.every=2"]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_scaling_on_two_gpus_does_not_change_the_adapter() {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    let settings = ["eval.examples=0", "sampling.max_tokens=4"];
    assert_scaling_keeps_the_adapter(&bench, "cuda:0,cuda:1,cuda:1", &settings);
    bench.assert_no_gpu_faults();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_missing_device_is_reported_and_takes_no_worker_from_the_run() {
    let bench = Bench::new();
    let mut up = bench.up("r", &ENDLESS);
    up.wait_for_step(1);
    fails_with(&bench, "drain r --worker worker-0", "no other worker");
    fails_with(&bench, "drain r --worker nobody", "no worker nobody");
    fails_with(
        &bench,
        "scale r --device cuda:7",
        "there are only 2 GPUs here",
    );

    let status = wait_for_steps(&mut up, 1);
    assert_eq!(status.warnings.len(), 1, "{:?}", status.warnings);
    assert!(up.pids("rollout-worker").is_empty());
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_pipelined_run_drains_a_remote_worker_and_the_one_in_the_learners_process() {
    let bench = Bench::new();
    let pipelined = ["--set", "algorithm.max_staleness=2"];
    let mut up = bench.up("r", &[pipelined, ENDLESS].concat());
    let join = |up: &mut Up| {
        let mut command = tina();
        command.args(["rollout-worker", "--id", "far", "--coordinator"]);
        command.arg(up.address());
        bench.spawn_role(command)
    };
    let remote = join(&mut up);
    up.wait_for("completions from both", |status| {
        status.step > 0 && bench.samplers("r") == 2
    });

    succeeds(&bench, "drain r --worker worker-0");
    up.kill("learner");
    up.wait_for("a restart", |status| status.warnings.len() >= 3);
    let status = wait_for_steps(&mut up, 3);
    assert_eq!(state_of(&status, "worker-0"), "standby");
    let sampled_by = &status.tail.last().unwrap().workers;
    assert!(sampled_by.iter().all(|share| share.worker_id == "far"));

    // With the run paused, the last worker may go too.
    succeeds(&bench, "pause r");
    up.wait_for("the pause", |status| status.phase() == Phase::Paused);
    assert_eq!(join(&mut up).exit_status(), Some(1));
    let log = bench.joined_log();
    assert!(log.contains("refuses this worker: this run has a worker far"));
    assert!(!log.contains("no contact"), "{log}");
    succeeds(&bench, "drain r --worker far");
    assert_eq!(remote.exit_status(), Some(0));

    succeeds(&bench, "scale r --device cpu");
    assert!(up.pids("rollout-worker").is_empty());
    succeeds(&bench, "resume r");
    assert_eq!(state_of(&wait_for_steps(&mut up, 2), "far"), "left");
}

#[test]
fn a_coordinator_that_starts_no_processes_is_not_scaled() {
    let bench = Bench::new();
    let mut up = bench.coordinator("r");
    let address = up.address();
    // The flags that select a run may stand before the action.
    let line = format!("--coordinator {address} scale --device cpu");
    fails_with(&bench, &line, "tina rollout-worker");
    let both = control(&bench, &format!("--coordinator {address} stop r"));
    assert_eq!(both.status, Some(2), "{}", both.stderr);
}
