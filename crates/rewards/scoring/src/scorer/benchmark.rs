//! Scores the completions of a benchmark, which the run's rewards never see.

use tina_results::{RewardValue, suites::BENCHMARK_SCORE};
use tina_reward::{CompletionView, Verifier};

use super::{ConfiguredReward, Scorer};

impl Scorer {
    /// The run's rewards keep their positions, because failures and retries refer to those.
    pub(super) fn score_benchmark(&self, view: &CompletionView<'_>) -> Vec<RewardValue> {
        let outcome = Verifier::General
            .verify(view.reference, &view.reply)
            .outcome;
        let score = outcome.correctness().map(f64::from);

        let mut values: Vec<_> = self
            .rules
            .iter()
            .map(ConfiguredReward::inapplicable)
            .collect();
        values.push(RewardValue {
            name: BENCHMARK_SCORE.into(),
            value: score.as_ref().ok().copied(),
            reason: score.err().map(|reason| reason.to_string()),
            ..RewardValue::default()
        });
        values
    }
}
