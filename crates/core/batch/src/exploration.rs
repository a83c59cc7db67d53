//! Keeps GRPO learning when a policy would settle on its first few solutions. The entropy bonus
//! (`entropy_bonus`) finds new ones, and self-imitation (`self_imitation`) keeps them.
//!
//! Their decisions become part of the step's record, so the learner needs no state for them.

mod restore;
pub(crate) mod scores;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use tina_config::RunConfig;
use tina_results::{Completion, Group};
use tina_run::journal::UpdateRecord;

pub use self::restore::ScoringInputs;
use self::scores::ScoresByReward;
use crate::{
    entropy_bonus,
    self_imitation::{self, Success},
};

/// The recent steps have this many groups. At 4,096 tokens each, their successes take at most 67 MB.
const WINDOW_GROUPS: u64 = 4096;

#[derive(Debug, Default)]
pub struct Exploration {
    recent: BTreeMap<u64, FinishedStep>,
}

#[derive(Debug)]
struct FinishedStep {
    /// A fork may have another batch size than its parent's steps.
    groups: usize,
    successes: Vec<Success>,
    scores: ScoresByReward,
}

impl Exploration {
    /// Adds the entropy coefficients and the successes to imitate to the record of `batch`.
    pub(crate) fn apply(
        &self,
        config: &RunConfig,
        step: u64,
        record: &mut UpdateRecord,
        batch: &[Group],
    ) {
        if !is_active(config, step) {
            return;
        }

        // A reward has no declared scale, so the scores that the run has seen stand for it.
        let present = scores::of_batch(config, batch);
        let earlier = self.recent.values().flat_map(|step| step.scores.values());
        let seen = scores::by_reward(earlier.chain(present.values()).cloned());
        for (recorded, group) in record.groups.iter_mut().zip(batch) {
            recorded.entropy_coef = entropy_bonus::coefficient(config, group, &seen);
        }

        let successes = self.recent.values().flat_map(|step| &step.successes);
        let buffer = Vec::from_iter(successes.map(|one| (one, one.lead(&present, &seen))));
        let points = self_imitation::random_points(config.run.seed, step).take(batch.len());
        let groups_seen = self.recent.values().map(|step| step.groups).sum();
        record.imitated = self_imitation::draw(&buffer, groups_seen, points);
    }

    /// Remembers a finished step, and forgets the one that is no longer recent.
    pub fn add_step(
        &mut self,
        config: &RunConfig,
        step: u64,
        record: &UpdateRecord,
        batch: &[Group],
    ) {
        if !is_active(config, step) {
            return;
        }

        let mut successes = Vec::new();
        if config.algorithm.self_imitation > 0.0 {
            for (recorded, group) in record.groups.iter().zip(batch) {
                successes.extend(Success::find(config, recorded, group));
            }
        }
        let finished = FinishedStep {
            groups: batch.len(),
            successes,
            scores: scores::of_batch(config, batch),
        };
        self.recent.insert(step, finished);

        let expired = step.saturating_sub(window_steps(config));
        self.recent.retain(|step, _| *step > expired);
    }
}

fn is_active(config: &RunConfig, step: u64) -> bool {
    config.explores() && config.stage(step).is_rl()
}

fn window_steps(config: &RunConfig) -> u64 {
    WINDOW_GROUPS.div_ceil(config.algorithm.prompts_per_step.into())
}

/// Returns the log-prob of the whole completion at sampling.
pub(crate) fn logprob(completion: &Completion) -> f64 {
    completion
        .wire()
        .logprobs
        .iter()
        .copied()
        .map(f64::from)
        .sum()
}
