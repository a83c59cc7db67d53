//! Tests training on one small GPU, with the learner and a worker colocated in one process.

use std::fs;

use tina_model::{
    BlockFormat, Dtype,
    gpu_plan::{CONTEXT, GpuPlan},
    open_text,
};
use tina_prepare::load_config;

use crate::fixtures::{Bench, Ended, FOR_GPUS};

const SETS: [&str; 9] = [
    "run.steps=2",
    "eval.examples=0",
    "learner.device=cuda:0",
    "rollout.workers=[{device='cuda:0'}]",
    "rollout.slots=8",
    "algorithm.prompts_per_step=1",
    "algorithm.completions_per_prompt=8",
    "sampling.max_tokens=60",
    // All completions fit into one micro-batch.
    "learner.micro_batch_tokens=600",
];
/// The length in tokens of the longest prompt in the test dataset.
const PROMPT: usize = 34;

/// Returns the minimum GPU memory in the run's memory plan, without the driver overhead, which the
/// emulator doesn't have.
fn least(bench: &Bench, more: &[&str]) -> usize {
    let sets = [&SETS, more, &["run.name=planned"]].concat();
    let sets: Vec<String> = sets.into_iter().map(str::to_owned).collect();
    let config = load_config(&bench.path("run.toml"), &sets).unwrap();
    let model = open_text(&config.model.source.parse().unwrap()).unwrap();
    let longest = PROMPT + config.max_tokens() as usize;
    let mut plan = GpuPlan::new(
        &config.gpu_workload(tina_model::DeviceName::Cuda(0)),
        &model.config,
        longest,
    )
    .unwrap();
    plan.fixed -= CONTEXT;
    plan.min_gpu_bytes()
}

/// Trains with long completions on a GPU of the given size, and returns the result and the
/// learner's log.
fn up(bench: &Bench, megabytes: usize, more: &[&str]) -> (Ended, String) {
    let name = format!("on-{megabytes}");
    let card = bench.path(&name).display().to_string();
    let environment = [
        ("TINA_GPU_EMULATOR_MB", &*megabytes.to_string()),
        ("TINA_GPU_EMULATOR_CARD", &card),
    ];
    let sets = SETS.iter().chain(more).flat_map(|set| ["--set", set]);
    let sets: Vec<&str> = sets.collect();
    let ended = bench.up_with(&name, &sets, &environment).finish();
    let log = bench.path(&format!("runs/{name}/logs/learner.log"));
    (ended, fs::read_to_string(log).unwrap())
}

/// The KV cache needs 2 MB and a training pass needs 3 MB. The GPU can hold either, but not both at
/// once.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_sampling_and_learning_have_the_same_memory_in_turns() {
    const MEGABYTES: usize = 4;
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    // The memory plan must be sufficient without overestimating by much.
    let planned = least(&bench, &[]) >> 20;
    assert!((MEGABYTES..2 * MEGABYTES).contains(&planned), "{planned}");
    let (ended, log) = up(&bench, MEGABYTES, &[]);
    assert_eq!(ended.summary()["steps"], 2);
    // There was no out-of-memory retry.
    assert!(!log.contains("WARN"), "{log}");
    bench.assert_no_gpu_faults();
}

/// The worker holds the KV cache of the next steps through each update, so it must leave room for that.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_pipelined_run_fits_the_memory_that_is_planned() {
    let pipelined = [
        "algorithm.max_staleness=1",
        "algorithm.completions_per_prompt=4",
    ];
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    let megabytes = least(&bench, &pipelined).div_ceil(1 << 20);
    let (ended, log) = up(&bench, megabytes, &pipelined);
    assert_eq!(ended.summary()["steps"], 2);
    assert!(!log.contains("WARN"), "{log}");
    bench.assert_no_gpu_faults();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_gpu_that_is_too_small_is_named_with_what_helps() {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    let (ended, log) = up(&bench, 2, &[]);
    assert_eq!(ended.status, Some(1), "{log}");
    assert!(
        ended.stderr.contains("tina check CONFIG --gpu"),
        "{}",
        ended.stderr
    );
}

/// Another program, such as a desktop, leaves only enough GPU memory for quantized weights.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_weights_get_fewer_bits_beside_another_program_only_on_request() {
    let bench = Bench::new();
    bench.write_model([128, 128, 2, 2]);
    let sets = [
        "run.name=planned",
        "learner.device=cuda:0",
        "rollout.workers=[{device='cuda:0'}]",
    ];
    let mut config = load_config(&bench.path("run.toml"), &sets.map(str::to_owned)).unwrap();
    let model = open_text(&config.model.source.parse().unwrap()).unwrap();
    let longest = PROMPT + config.max_tokens() as usize;
    config.model.dtype = Dtype::Blocks(BlockFormat::Q4_0);
    let needed = GpuPlan::new(
        &config.gpu_workload(tina_model::DeviceName::Cuda(0)),
        &model.config,
        longest,
    )
    .unwrap()
    .min_gpu_bytes();
    let card = bench.path("card");
    let arguments = [
        "--device",
        "cuda:0",
        "--set",
        "run.steps=1",
        "--set",
        "eval.examples=0",
    ];
    let up_beside = |name: &str, taken: usize, more: &[&str]| {
        fs::write(&card, format!("{} 0 {taken}\n", std::process::id())).unwrap();
        let environment = [
            ("TINA_GPU_EMULATOR_MB", "2048"),
            ("TINA_GPU_EMULATOR_CARD", card.to_str().unwrap()),
        ];
        let arguments = [&arguments, more].concat();
        bench.up_with(name, &arguments, &environment).finish()
    };
    let is_quantized = |name: &str| {
        let stored = fs::read_to_string(bench.path(&format!("runs/{name}/config.toml")));
        stored.unwrap().contains("dtype = \"q")
    };

    up_beside("large", 0, &[]).summary();
    assert!(!is_quantized("large"));

    let taken = (2048 << 20) + CONTEXT - needed;
    let refused = up_beside("beside", taken, &[]);
    assert_eq!(refused.status, Some(1));
    for words in ["other programs use", "--set model.dtype=q4_0"] {
        assert!(refused.stderr.contains(words), "{}", refused.stderr);
    }
    up_beside("beside", taken, &["--set", "model.dtype=q4_0"]).summary();
    assert!(is_quantized("beside"));
}
