//! Trains on GPUs whose driver does what real ones are reported to do.

use std::fs::{self, File};

use crate::fixtures::{Bench, ENDLESS, FOR_GPUS, Up};

const SETS: [&str; 9] = [
    "run.steps=2",
    "learner.schedule_steps=2",
    "eval.examples=0",
    "learner.device=cuda:0",
    "rollout.workers=[{device='cuda:0'}]",
    "sampling.max_tokens=4",
    "algorithm.prompts_per_step=3",
    "algorithm.completions_per_prompt=4",
    "learner.micro_batch_tokens=64",
];
const EXCLUSIVE: (&str, &str) = ("COMPUTE_MODE", "3");
const SEPARATE_PROCESSES: [&str; 2] = ["--set", "rollout.share_model=false"];

fn bench() -> Bench {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    bench
}

/// Starts a run on the bench's own GPUs. `settings` are the emulator's variables without their prefix.
fn up(bench: &Bench, name: &str, more: &[&str], settings: &[(&str, &str)]) -> Up {
    let mut command = bench.command("up", name);
    command.args(SETS.map(|set| ["--set", set]).concat());
    command.args(more);
    command.env("TINA_GPU_EMULATOR_CARD", bench.path("card"));
    for (name, value) in settings {
        command.env(format!("TINA_GPU_EMULATOR_{name}"), value);
    }
    Bench::launch(command, bench.path("runs").join(name))
}

fn learner_log(bench: &Bench, name: &str) -> String {
    fs::read_to_string(bench.path(&format!("runs/{name}/logs/learner.log"))).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_run_trains_although_the_best_algorithms_fail() {
    let bench = bench();
    let failing = [("FAILING_ALGORITHMS", "5"), ("FAILING_ROWS", "1-40")];
    let ended = up(&bench, "run", &[], &failing).finish();
    assert_eq!(ended.summary()["steps"], 2);
    let log = learner_log(&bench, "run");
    // Few rows now need another algorithm than many, which would change a completion's bits.
    let switched = "isn't batch-invariant on this GPU, so sampling uses Tina's own matmul";
    assert_eq!(log.matches(switched).count(), 1, "{log}");
    assert!(!bench.path("runs/run/warnings.txt").exists());

    let steps = bench.steps("run").into_iter();
    let learned: Vec<_> = steps.map(|step| step.learner.unwrap()).collect();
    assert!(learned.iter().any(|step| step.tokens_trained() > 0));
    assert!(learned.iter().all(|step| step.logprob_diff_max() < 0.05));
    bench.assert_no_gpu_faults();
}

/// The GPU has room for one micro-batch, but not also for the smaller pass of the reference model.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_memory_that_comes_back_late_changes_no_byte() {
    let bench = bench();
    let sets = [
        "sampling.max_tokens=60",
        "algorithm.prompts_per_step=2",
        "algorithm.completions_per_prompt=8",
        "learner.micro_batch_tokens=600",
        "algorithm.kl_beta=0.01",
    ];
    let sets = sets.map(|set| ["--set", set]).concat();
    for (name, is_late) in [("at-once", "0"), ("late", "1")] {
        let settings = [("MB", "4"), ("LATE_FREE", is_late)];
        up(&bench, name, &sets, &settings).finish().summary();
        let log = learner_log(&bench, name);
        assert!(!log.contains("WARN"), "{log}");
    }
    assert!(bench.final_adapter("late") == bench.final_adapter("at-once"));
    bench.assert_no_gpu_faults();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_limited_driver_changes_no_byte() {
    let bench = bench();
    up(&bench, "healthy", &[], &[]).finish().summary();
    for (name, value) in [("POOLS", "0"), ("MAPPINGS", "0"), ("FAILING_GRAPHS", "2")] {
        let run = name.to_lowercase();
        up(&bench, &run, &[], &[(name, value)]).finish().summary();
        let is_same = bench.final_adapter(&run) == bench.final_adapter("healthy");
        assert!(is_same, "{name}");
    }
    bench.assert_no_gpu_faults();
}

/// After such an error, every call in the process's context fails.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_worker_with_a_memory_error_is_restarted() {
    let bench = bench();
    let trigger = bench.path("ecc");
    let more = [ENDLESS, ["--set", "learner.device=cpu"]].concat();
    let mut up = up(&bench, "run", &more, &[("ECC", trigger.to_str().unwrap())]);
    up.wait_for_step(1);
    let first_worker = up.pids("rollout-worker");

    File::create(&trigger).unwrap();
    let broken = up.wait_for("the error", |_| !trigger.exists());
    up.wait_for_step(broken.step + 2);
    assert_ne!(up.pids("rollout-worker"), first_worker);
    up.signal("INT");
    up.finish().summary_of_stopped();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn two_processes_on_an_exclusive_gpu_are_refused_before_they_start() {
    let bench = bench();
    let two_workers = [
        "--set",
        "rollout.workers=[{device='cuda:1'}, {device='cuda:1'}]",
    ];
    for (more, gpu, processes) in [
        (SEPARATE_PROCESSES, 0, "learner rank 0, rollout.workers.0."),
        (two_workers, 1, "rollout.workers.0, rollout.workers.1."),
    ] {
        let ended = up(&bench, "run", &more, &[EXCLUSIVE]).finish();
        let place = format!("cuda:{gpu} is in exclusive-process mode");
        for part in [&place, processes, "nvidia-smi -c DEFAULT"] {
            assert!(ended.stderr.contains(part), "{}", ended.stderr);
        }
        assert_ne!(ended.status, Some(0));
        assert!(!bench.path("runs/run").exists());
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_mps_lets_processes_share_an_exclusive_gpu() {
    let bench = bench();
    let up = up(
        &bench,
        "run",
        &SEPARATE_PROCESSES,
        &[EXCLUSIVE, ("MPS", "1")],
    );
    assert_eq!(up.finish().summary()["steps"], 2);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_run_waits_for_an_exclusive_gpu_that_is_still_busy() {
    let bench = bench();
    let ended = up(&bench, "run", &[], &[EXCLUSIVE, ("BUSY", "3")]).finish();
    assert_eq!(ended.summary()["steps"], 2);
    let log = learner_log(&bench, "run");
    assert_eq!(log.matches("cuda:0 is busy").count(), 1, "{log}");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_gpu_that_cannot_be_opened_is_named_with_a_remedy() {
    let bench = bench();
    let owner = File::create(bench.path("card.owner-0")).unwrap();
    owner.lock().unwrap();
    for (mode, reason) in [("3", "another process uses it"), ("2", "PROHIBITED")] {
        let output = crate::fixtures::tina()
            .args(["check", "run.toml", "--set", "run.name=run", "--gpu"])
            .current_dir(bench.path("."))
            .env("TINA_GPU_EMULATOR_CARD", bench.path("card"))
            .env("TINA_GPU_EMULATOR_COMPUTE_MODE", mode)
            .output()
            .unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains(reason),
            "{error}"
        );
        assert!(error.contains("nvidia-smi -c DEFAULT"), "{error}");
    }
}
