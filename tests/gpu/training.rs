//! Trains on GPUs.

use crate::fixtures::{Bench, ENDLESS, tina};

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_worker_on_any_gpu_samples_for_a_learner_on_a_cpu() {
    let bench = Bench::new();
    let schedule = ["--set", "learner.schedule_steps=2"];
    let mut up = bench.up_on_gpu("gpu", &[schedule, ENDLESS].concat());
    let status = up.wait_for_step(1);
    let difference = status.workers[0].probe_diff_max;
    assert!(difference > 0.0 && difference < 0.05, "{difference}");
    up.signal("INT");
    up.finish().summary_of_stopped();

    let total = bench.steps("gpu").len() + 1;
    let limit = format!("run.steps={total}");
    let resume = [&schedule[..], &["--set", &limit, "--resume"]].concat();
    let summary = bench.up_on_gpu("gpu", &resume).finish().summary();
    assert_eq!(summary["steps"], total);
    for step in bench.steps("gpu") {
        let difference = step.learner.unwrap().logprob_diff_max();
        assert!(difference < 0.1, "{difference}");
    }
    bench.assert_no_gpu_faults();
}

/// Trains on two GPUs as in `deploy/two-gpus.toml`, and then with the learner and a worker on one
/// GPU. Neither an extra worker nor killing processes, at up to 40 of the steps, may change the
/// adapter. `TINA_GPU_STEPS` sets the minimum number of steps after every worker has sampled: the
/// default is 4, and `.ci/nightly` uses more.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_on_gpus_neither_workers_nor_deaths_change_a_byte() {
    let steps: u64 = std::env::var("TINA_GPU_STEPS").map_or(4, |steps| steps.parse().unwrap());
    let stops = (1..steps).step_by(steps.div_ceil(40) as usize);
    let bench = Bench::new();
    // A policy that has mastered the task has no gradient, so a longer run must learn more slowly.
    let lr = format!("learner.lr={}", f64::min(1e-4, 1e-2 / steps as f64));
    // The two runs differ in `run.steps`, which would otherwise set the schedule's length.
    let schedule = format!("learner.schedule_steps={steps}");
    let learner = [
        "eval.examples=0",
        "learner.device=cuda:0",
        &lr,
        &schedule,
        "sampling.max_tokens=4",
        // Each of the three workers gets one group.
        "algorithm.prompts_per_step=3",
        "algorithm.completions_per_prompt=4",
        "rollout.slots=4",
        "rollout.max_slots=4",
    ];
    let learner = learner.map(|set| ["--set", set]).concat();

    // The scheduler doesn't wait for a worker that is still loading, so any number of steps may
    // pass until all three have sampled. This run therefore goes on until the test stops it.
    let workers = "rollout.workers=[{device='cuda:0'}, {device='cuda:1'}]";
    let two = [&learner[..], &["--set", workers], &ENDLESS].concat();
    let mut up = bench.up_on_gpu("two", &two);
    let address = up.address();
    let joined = bench.join_by(tina(), &address, "rollout-worker", "cuda:1");
    up.wait_for("three workers", |status| status.workers.len() == 3);
    let all_sampled = up.wait_for("completions from each", |_| bench.samplers("two") == 3);

    let roles = ["rollout-worker", "learner", "coordinator"];
    for (step, role) in stops.clone().zip(roles.into_iter().cycle()) {
        let workers = up.wait_for_step(all_sampled.step + step).workers;
        assert!(workers.iter().all(|worker| worker.probe_diff_max == 0.0));
        if role == "coordinator" {
            up.kill_coordinator();
            up = bench.up_on_gpu("two", &[&two[..], &["--resume"]].concat());
        } else {
            up.kill(role);
        }
    }

    let recovered = up.wait_for_step(all_sampled.step + steps - 1);
    up.wait_for_step(recovered.step + 1);

    // The run is stopped, and then resumed with a limit, so that it also reaches its normal end.
    up.signal("INT");
    up.finish().summary_of_stopped();
    drop(joined);
    let total = bench.steps("two").len() + 2;
    let limit = format!("run.steps={total}");
    let limited = [&learner[..], &["--set", &limit]].concat();
    let resume = [&limited[..], &["--set", workers, "--resume"]].concat();
    let summary = bench.up_on_gpu("two", &resume).finish().summary();
    assert_eq!(summary["steps"], total);
    assert_eq!(bench.samplers("two"), 3);

    let mut up = bench.up_on_gpu("one", &limited);
    for step in stops {
        assert_eq!(up.wait_for_step(step).workers[0].probe_diff_max, 0.0);
    }
    up.finish().summary();
    let learned = bench.steps("one").into_iter();
    let learned: Vec<_> = learned.map(|step| step.learner.unwrap()).collect();
    assert!(learned.iter().all(|step| step.logprob_diff_max() == 0.0));
    let last = learned.iter().rev().take(4);
    assert!(last.map(|step| step.tokens_trained()).sum::<u64>() > 0);

    assert!(bench.final_adapter("two") == bench.final_adapter("one"));
    bench.assert_no_gpu_faults();
}

#[test]
#[ignore = "slow; .ci/nightly runs it"]
fn slow_muon_trains_and_resumes_to_the_same_bytes_on_any_gpu() {
    let bench = Bench::new();
    let sets = [
        "eval.examples=0",
        "learner.device=cuda:0",
        "learner.optimizer=muon",
        "learner.lr=1e-4",
        "learner.schedule_steps=3",
        "sampling.max_tokens=4",
        "algorithm.prompts_per_step=3",
        "algorithm.completions_per_prompt=4",
    ];
    let sets = sets.map(|set| ["--set", set]).concat();
    for (name, steps) in [("whole", "run.steps=3"), ("resumed", "run.steps=2")] {
        let options = [&sets[..], &["--set", steps]].concat();
        bench.up_on_gpu(name, &options).finish().summary();
    }
    assert!(bench.final_adapter("resumed") != bench.final_adapter("whole"));
    let options = [&sets[..], &["--set", "run.steps=3", "--resume"]].concat();
    bench.up_on_gpu("resumed", &options).finish().summary();
    assert!(bench.final_adapter("resumed") == bench.final_adapter("whole"));
    bench.assert_no_gpu_faults();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_model_with_four_bits_a_weight_learns_on_any_gpu() {
    let bench = Bench::new();
    let sets = [
        "run.steps=2",
        "eval.examples=0",
        "model.dtype=q4_0",
        "learner.device=cuda:0",
        "sampling.max_tokens=4",
        "algorithm.prompts_per_step=3",
        "algorithm.completions_per_prompt=4",
    ];
    let sets = sets.map(|set| ["--set", set]).concat();
    bench.up_on_gpu("four-bits", &sets).finish().summary();
    let steps = bench.steps("four-bits").into_iter();
    let learned: Vec<_> = steps.map(|step| step.learner.unwrap()).collect();
    assert!(learned.iter().all(|step| step.logprob_diff_max() == 0.0));
    assert!(learned.iter().any(|step| step.tokens_trained() > 0));
    bench.assert_no_gpu_faults();
}
