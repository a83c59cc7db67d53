//! Tests data-parallel training with two learner processes. The adapter must be bit-identical to
//! that of a single rank, even after crashes.

use std::fs;

use crate::fixtures::{Bench, STEPS};

/// Settings for the single-rank run. The KL penalty gives every group a gradient even when all its
/// rewards are equal, which happens after a few steps.
const ONE: &[&str] = &["--set", "algorithm.kl_beta=0.01"];
const TWO: &[&str] = &[
    "--set",
    "algorithm.kl_beta=0.01",
    "--set",
    "learner.ranks=2",
];
const SHARE: &str = "this rank's share of a gradient is done";
const FORWARD_SHARE: &str = "this rank's share of a forward pass is done";

/// Counts the steps to which the second rank contributed a gradient.
fn shares(bench: &Bench, name: &str) -> usize {
    count_in_rank_log(bench, name, SHARE)
}

fn count_in_rank_log(bench: &Bench, name: &str, message: &str) -> usize {
    let log = bench.path(&format!("runs/{name}/logs/learner-rank-1.log"));
    let log = fs::read_to_string(log).unwrap_or_default();
    log.lines().filter(|line| line.contains(message)).count()
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_two_ranks_give_the_same_adapter_as_one_with_muon() {
    let bench = Bench::new();
    let muon = ["--set", "learner.optimizer=muon"];
    bench.up("one", &[ONE, &muon].concat()).finish().summary();
    bench.up("two", &[TWO, &muon].concat()).finish().summary();
    assert!(shares(&bench, "two") > 0);
    assert!(bench.final_adapter("two") == bench.final_adapter("one"));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_two_ranks_share_sft_and_the_reference_adapter_s_pass() {
    const RL_STEPS: usize = 10;
    let bench = Bench::new();
    let settings = [
        "run.steps=110",
        "sft.steps=100",
        "sampling.max_tokens=16",
        "sft.gradient_filter=0.01",
        "lora.dropout=0.05",
        "learner.micro_batch_tokens=32",
    ];
    let sft: Vec<&str> = settings.iter().flat_map(|set| ["--set", set]).collect();
    bench.up("one", &[ONE, &sft].concat()).finish().summary();
    bench.up("two", &[TWO, &sft].concat()).finish().summary();

    assert!(bench.final_adapter("two") == bench.final_adapter("one"));
    assert!(shares(&bench, "two") > RL_STEPS, "no SFT step was shared");
    assert!(count_in_rank_log(&bench, "two", FORWARD_SHARE) >= RL_STEPS);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_two_ranks_give_the_same_adapter_as_one_whichever_is_killed() {
    let bench = Bench::new();
    bench.up("one", ONE).finish().summary();
    let one = bench.final_adapter("one");

    bench.up("two", TWO).finish().summary();
    assert!(
        bench.final_adapter("two") == one,
        "two ranks differ from one"
    );
    let taken = shares(&bench, "two");
    assert!(taken > 20, "the second took part {taken} times");

    for (role, log) in [("learner-rank", "learner-rank-1"), ("learner", "learner")] {
        let name = format!("killed-{role}");
        let mut up = bench.up(&name, TWO);
        // Kill the process only once both ranks are computing gradients.
        up.wait_for_step(8);
        up.wait_for("the second rank at work", |_| shares(&bench, &name) > 0);
        up.kill(role);
        let before = shares(&bench, &name);
        up.wait_for("two ranks at work again", |_| {
            shares(&bench, &name) > before + 1
        });
        assert_eq!(up.finish().summary()["steps"], STEPS);
        assert!(
            bench.final_adapter(&name) == one,
            "SIGKILL of the {role} changed the adapter"
        );
        let log = bench.path(&format!("runs/{name}/logs/{log}.log"));
        let log = fs::read_to_string(log).unwrap();
        let deaths = log.matches("signal: 9").count();
        assert_eq!(deaths, 1, "it died in mid-run:\n{log}");
    }
}
