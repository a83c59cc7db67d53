//! Tests `algorithm.self_imitation` and `algorithm.entropy_bonus` in real runs. The model answers with a
//! random letter from a to j and a digit, of which the constraint leaves few choices.

use std::fs;

use tina_proto::v1::StepMetrics;

use crate::fixtures::{Bench, FOR_GPUS};

/// Self-imitation draws little from a small buffer, so a step has many prompts.
const SETTINGS: &str = "run.steps=6 algorithm.prompts_per_step=12 eval.examples=0 sampling.max_tokens=4 \
    sampling.regex=[a-e]1 learner.lr=1e-3 reward=[{kind='python',path='r.py'}] \
    algorithm.advantage=maxrl algorithm.self_imitation=0.5 algorithm.entropy_bonus=1.5";
const GRADED: &str = "3 ** (ord('a') - ord(solution_str[0])) - 7 / 3";

fn bench(score: &str) -> Bench {
    let bench = Bench::new();
    prepare(&bench, score);
    bench
}

fn prepare(bench: &Bench, score: &str) {
    bench.write_dice_weights();
    // Constrained decoding needs a tokenizer that maps its tokens to bytes.
    let path = bench.path("model/tokenizer.json");
    let tokenizer = fs::read_to_string(&path).unwrap();
    fs::write(path, tokenizer.replace("Fuse", "ByteFallback")).unwrap();

    write_reward(bench, score);
}

fn write_reward(bench: &Bench, score: &str) {
    fs::write(
        bench.path("r.py"),
        format!("def compute_score(solution_str): return {score}"),
    )
    .unwrap();
}

/// Returns the learner's metrics of each step. `settings` has config keys and flags.
fn train(bench: &Bench, name: &str, settings: &str) -> Vec<StepMetrics> {
    let mut arguments = Vec::new();
    for setting in SETTINGS
        .split_whitespace()
        .chain(settings.split_whitespace())
    {
        if !setting.starts_with("--") {
            arguments.push("--set");
        }
        arguments.push(setting);
    }
    bench.up(name, &arguments).finish().summary();
    Vec::from_iter(bench.steps(name).iter().map(|step| step.learner.unwrap()))
}

fn has_explored(steps: &[StepMetrics]) -> bool {
    steps
        .iter()
        .any(|step| step.completions_imitated() > 0 && step.entropy_coef() > 0.0)
}

#[test]
fn a_resume_a_fork_and_two_ranks_give_the_same_adapter() {
    let bench = bench(GRADED);
    assert!(has_explored(&train(&bench, "whole", "")[3..]));

    train(&bench, "resumed", "--stop-after=3");
    train(&bench, "resumed", "--resume learner.ranks=2");
    train(&bench, "forked", "--from=whole@3");
    for name in ["resumed", "forked"] {
        assert!(
            bench.final_adapter(name) == bench.final_adapter("whole"),
            "{name}"
        );
    }
}

#[test]
fn pipelined_steps_are_replayed_from_the_journal() {
    let bench = bench(GRADED);
    let settings =
        "algorithm.max_staleness=2 algorithm.kl_beta=0.04 algorithm.iterations=2 sampling.top_k=4";
    assert!(has_explored(&train(&bench, "a", settings)));

    fs::remove_dir_all(bench.path("runs/a/checkpoints")).unwrap();
    train(&bench, "b", "--from=a@6");
    assert!(bench.final_adapter("b") == bench.final_adapter("a"));
}

#[test]
fn a_fork_imitates_its_parent_unless_the_task_has_changed() {
    let bench = bench(GRADED);
    let plain = train(
        &bench,
        "a",
        "algorithm.self_imitation=0 algorithm.entropy_bonus=0 --stop-after=2",
    );
    assert_eq!(
        (plain[1].completions_imitated(), plain[1].entropy_coef()),
        (0, 0.0)
    );
    let imitated = |name, change| {
        train(&bench, name, &format!("--from=a@2 --stop-after=3 {change}"))[2]
            .completions_imitated()
    };

    assert!(imitated("warmer", "sampling.temperature=1.3") > 0);
    assert_eq!(imitated("constrained", "sampling.regex=[b-e]1"), 0);
    write_reward(&bench, &format!("{GRADED} - 1"));
    assert_eq!(imitated("edited", ""), 0);
}

#[test]
fn the_bonus_spreads_a_collapsed_policy_without_any_reward() {
    let bench = bench("float(solution_str == 'a1')");
    train(
        &bench,
        "a",
        "learner.lr=3e-3 run.steps=5 algorithm.entropy_bonus=0",
    );

    write_reward(&bench, "0.0");
    let settings =
        "lora.init_from=runs/a/adapters/latest learner.lr=3e-3 learner.full_entropy=true";
    let entropies = Vec::from_iter(
        train(&bench, "b", settings)
            .iter()
            .map(|step| step.entropy()),
    );
    assert!(entropies[5] > 1.2 * entropies[0], "{entropies:?}");
}

/// A run and its fork sample on the CPU from the same adapter, so their learners get the same batch.
fn assert_gradient_is_that_of_the_cpu(bench: &Bench, device: &str, tolerance: f64) {
    let expected = train(bench, "native", "--stop-after=3")[2];
    assert!(has_explored(&[expected]), "{expected:?}");

    let fork = format!(
        "--from=native@2 --stop-after=3 learner.device={device} rollout.workers=[{{device='cpu'}}]"
    );
    let found = train(bench, "other", &fork)[2];
    assert_eq!(
        (found.completions_imitated(), found.entropy_coef()),
        (expected.completions_imitated(), expected.entropy_coef())
    );
    // Another backend rounds differently, whereas a fork on the CPU would give the same bits.
    assert_ne!(
        found.grad_norm(),
        expected.grad_norm(),
        "{device} wasn't used"
    );
    assert!(
        (found.grad_norm() / expected.grad_norm() - 1.0).abs() < tolerance,
        "{found:?} {expected:?}"
    );
}

/// `.ci/torch` selects modules of this name.
mod torch {
    use super::*;

    #[test]
    #[ignore = "needs PyTorch"]
    fn pytorch_computes_the_gradient_of_the_cpu() {
        assert_gradient_is_that_of_the_cpu(&bench(GRADED), "torch:cpu", 1e-3);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn any_gpu_computes_the_gradient_of_the_cpu() {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    prepare(&bench, GRADED);

    assert_gradient_is_that_of_the_cpu(&bench, "cuda:0", 0.03);
    bench.assert_no_gpu_faults();
}
