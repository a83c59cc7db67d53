//! Finds the groups of each suite in an evaluation, and formats its results.

use std::ops::Range;

use tina_proto::v1;

use crate::{RewardValue, statistics::Estimate, task_metrics, words};

/// The name of the score that a benchmark's own verifier gives. It follows a completion's rewards, none of
/// which applies.
pub const BENCHMARK_SCORE: &str = "benchmark verifier";

pub fn benchmark_score(rewards: &[RewardValue]) -> Option<&RewardValue> {
    rewards.last().filter(|last| &*last.name == BENCHMARK_SCORE)
}

/// Returns a range of group numbers that has all held-out examples of an evaluation, and no suite's.
pub fn held_out_groups(eval: &v1::EvalRecord) -> Range<u32> {
    0..eval
        .suites
        .first()
        .map_or(u32::MAX, |suite| suite.first_group)
}

pub fn suite_groups(suite: &v1::SuiteRecord) -> Range<u32> {
    suite.first_group..suite.first_group.saturating_add(suite.groups)
}

/// Formats pass@k for the largest k, such as `pass@8 62.5 %`, unless that is pass@1.
pub fn largest_pass_at_k(all: &[v1::PassAtK]) -> Option<String> {
    let last = all.last().filter(|last| last.k > 1)?;
    Some(format!("pass@{} {:.1} %", last.k, 100.0 * last.value))
}

/// Formats a suite's results as the fields of a line.
pub fn fields(suite: &v1::SuiteRecord) -> Vec<String> {
    let mut fields = Vec::new();
    if suite.graded
        && let Some(v1::MeanReward { mean, low, high }) = suite.reward
    {
        fields.push(format!(
            "reward {}",
            words::number(Estimate { mean, low, high })
        ));
    }
    if let Some(first) = suite.pass_at_k.first() {
        let accuracy = Estimate {
            mean: first.value,
            low: first.low,
            high: first.high,
        };
        fields.push(format!("pass@1 {}", words::percent(accuracy)));
    }
    fields.extend(largest_pass_at_k(&suite.pass_at_k));
    fields.extend(task_metrics::fields(&suite.metrics));

    fields.push(words::count(suite.problems.into(), "example"));
    if suite.not_judged > 0 {
        fields.push(format!("{} unscored", suite.not_judged));
    }
    if suite.truncated_share > 0.0 {
        fields.push(format!("truncated {:.1} %", 100.0 * suite.truncated_share));
    }
    fields
}
