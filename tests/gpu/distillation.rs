//! Distils from a teacher's top k tokens on the backends for GPUs, and compares the step with the CPU's.

use std::fs;

use crate::fixtures::{Bench, FOR_GPUS};

const PURE_DISTILLATION: [&str; 7] = [
    "--set=run.steps=2",
    "--set=eval.examples=0",
    "--set=teacher.source=teacher",
    "--set=teacher.top_k=8",
    "--set=reward=[{kind='regex', pattern='x', weight=0.0}]",
    "--set=algorithm.completions_per_prompt=1",
    "--set=sampling.max_tokens=1",
];

fn bench_with_teacher() -> Bench {
    let bench = Bench::new();
    bench.write_model([128, 64, 2, 1]);
    fs::rename(bench.path("model"), bench.path("teacher")).unwrap();
    bench.write_model(FOR_GPUS);
    bench
}

/// A completion has one token, whose distribution depends only on the prompt. So the divergence and its
/// gradient are the same on every backend, whatever it samples.
fn assert_steps_equal_the_cpus(bench: &Bench, options: &[&str], tolerance: f64) {
    bench.up("cpu", &PURE_DISTILLATION).finish().summary();
    bench
        .up("other", &[&PURE_DISTILLATION, options].concat())
        .finish()
        .summary();

    let steps = bench.steps("other");
    assert_eq!(steps.len(), 2);
    for (found, expected) in steps.iter().zip(bench.steps("cpu")) {
        let (found, expected) = (found.learner.unwrap(), expected.learner.unwrap());
        let ratios = [
            found.teacher_kl() / expected.teacher_kl(),
            found.grad_norm() / expected.grad_norm(),
        ];
        assert!(
            ratios.iter().all(|ratio| (ratio - 1.0).abs() < tolerance),
            "{ratios:?}"
        );
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_two_gpus_distil_like_the_cpu() {
    let bench = bench_with_teacher();
    let two_ranks = [
        "--set=learner.device=cuda:0",
        "--set=learner.ranks=2",
        "--set=learner.micro_batch_tokens=64",
        "--set=rollout.workers=[{device='cuda:0'}, {device='cuda:1'}]",
    ];
    assert_steps_equal_the_cpus(&bench, &two_ranks, 0.05);
    bench.assert_no_gpu_faults();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_no_step_is_distilled_on_a_gpu_whose_top_k_gradient_is_wrong() {
    let bench = bench_with_teacher();
    let options = [&PURE_DISTILLATION[..], &["--device=cuda:0"]].concat();
    let defect = ("TINA_GPU_EMULATOR_SPOIL", "top_k_logprobs_backward:term");
    let ended = bench.up_with("wrong", &options, &[defect]).finish();
    assert_eq!(ended.status, Some(1), "{}", ended.stderr);
    assert!(
        ended
            .stderr
            .contains("the kernel `top_k_logprobs_backward`"),
        "{}",
        ended.stderr
    );
    assert!(bench.steps("wrong").is_empty());
}

/// `.ci/torch` selects tests by this module's name.
mod torch {
    use super::*;

    #[test]
    #[ignore = "needs PyTorch"]
    fn pytorch_distils_like_the_cpu() {
        assert_steps_equal_the_cpus(&bench_with_teacher(), &["--device=torch:cpu"], 1e-3);
    }
}
