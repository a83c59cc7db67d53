//! Tests `teacher.top_k` in real runs. The teacher is a model of another size.

use std::fs;

use tina_proto::v1::StepMetrics;

use crate::fixtures::Bench;

const SETTINGS: &str = "run.steps=6 algorithm.prompts_per_step=6 eval.examples=0 sampling.max_tokens=6 \
    learner.lr=1e-3 learner.micro_batch_tokens=64 teacher.source=teacher teacher.top_k=8";
const PURE: &str = "reward.0.weight=0 algorithm.completions_per_prompt=1";

fn bench() -> Bench {
    let bench = Bench::new();
    for (folder, hidden) in [("teacher", 64), ("model", 32)] {
        bench.write_model([hidden, 48, 4, 2]);
        // Constrained decoding needs a tokenizer that maps its tokens to bytes.
        let path = bench.path("model/tokenizer.json");
        let tokenizer = fs::read_to_string(&path).unwrap();
        fs::write(path, tokenizer.replace("Fuse", "ByteFallback")).unwrap();
        fs::rename(bench.path("model"), bench.path(folder)).unwrap();
    }
    bench
}

/// Returns the learner's metrics of each step. `settings` has config keys and flags.
fn train(bench: &Bench, name: &str, settings: &str) -> Vec<StepMetrics> {
    let mut arguments = Vec::new();
    for setting in [SETTINGS, settings]
        .iter()
        .flat_map(|all| all.split_whitespace())
    {
        if !setting.starts_with("--") {
            arguments.push("--set");
        }
        arguments.push(setting);
    }
    bench.up(name, &arguments).finish().summary();
    Vec::from_iter(bench.steps(name).iter().map(|step| step.learner.unwrap()))
}

#[test]
fn the_divergence_falls_and_a_resume_with_two_ranks_gives_the_same_adapter() {
    let bench = bench();
    let steps = train(&bench, "whole", PURE);
    assert!(steps[5].teacher_kl() < steps[0].teacher_kl(), "{steps:?}");

    train(&bench, "resumed", &format!("{PURE} --stop-after=3"));
    train(
        &bench,
        "resumed",
        &format!("{PURE} --resume learner.ranks=2"),
    );
    assert!(bench.final_adapter("resumed") == bench.final_adapter("whole"));
}

#[test]
fn pipelined_steps_with_rewards_and_a_constraint_are_replayed_from_the_journal() {
    let bench = bench();
    let settings = "algorithm.max_staleness=2 algorithm.kl_beta=0.04 algorithm.iterations=2 \
        sampling.top_k=3 sampling.regex=[a-e]1[a-c] teacher.beta=0.5";
    let steps = train(&bench, "a", settings);
    assert!(
        steps
            .iter()
            .all(|step| step.teacher_kl() > 0.0 && !step.skipped())
    );

    fs::remove_dir_all(bench.path("runs/a/checkpoints")).unwrap();
    // The fork's own loss only applies to later steps.
    train(
        &bench,
        "b",
        "--from=a@6 teacher.top_k=2 teacher.beta=0 teacher.weight=3",
    );
    assert!(bench.final_adapter("b") == bench.final_adapter("a"));
}

#[test]
fn tokens_that_a_constraint_forbids_are_not_compared() {
    let bench = bench();
    // Three letters are allowed, and the next one of the template's optional `assistant`. So the top
    // three and the rest are the whole distribution.
    let [one, three, all] = [1, 3, 1000].map(|k| {
        let settings = format!("{PURE} run.steps=1 sampling.regex=[a-c]{{3}} teacher.top_k={k}");
        train(&bench, &format!("top{k}"), &settings)[0]
    });

    assert!(one.teacher_kl() < 0.99 * three.teacher_kl());
    assert!((three.teacher_kl() / all.teacher_kl() - 1.0).abs() < 1e-4);
    assert!((three.grad_norm() / all.grad_norm() - 1.0).abs() < 1e-3);
}
