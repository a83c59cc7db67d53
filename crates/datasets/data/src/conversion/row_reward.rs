//! What the rewards need of a row, and which rows their filters select.

use tina_config::{BadRows, RunConfig};
use tina_reward::{Reward, RewardKind};

use crate::{Filter, ReaderOptions, rows::Row};

/// The conditions of a reward, and what the reward needs of the rows that meet them.
#[derive(Clone, Debug)]
pub struct RowReward {
    pub filter: Vec<Filter>,
    pub needs_answer: bool,
    /// Whether the reward compares with the reference answer, if the row has one.
    pub verifies: bool,
    /// Whether it is a Python function of verl or TRL.
    pub is_function: bool,
}

impl RowReward {
    pub(crate) fn new(config: &RunConfig, reward: &Reward, options: &ReaderOptions) -> Self {
        let verifies = reward.kind.rule().verifier().is_some();
        let skips_bare_prompts = !options.bare_prompts_in_groups
            && config.data.bad_rows == BadRows::Skip
            && config.algorithm.completions_per_prompt > 1;
        Self {
            filter: filter_of(reward),
            needs_answer: config.requires_references(reward) || (verifies && skips_bare_prompts),
            verifies,
            is_function: matches!(reward.kind, RewardKind::Python(_)),
        }
    }

    pub(crate) fn applies_to(&self, row: &Row) -> bool {
        keeps(&self.filter, row)
    }
}

/// Parses a reward's conditions. [`crate::check`] has reported those that are invalid.
pub(crate) fn filter_of(reward: &Reward) -> Vec<Filter> {
    reward
        .filter
        .iter()
        .flat_map(|text| Filter::parse(text))
        .collect()
}

pub(crate) fn keeps(filter: &[Filter], row: &Row) -> bool {
    filter.iter().all(|condition| condition.keeps(row))
}

/// Returns whether any reward receives whole rows, or applies only to some of them.
pub fn rewards_need_rows(config: &RunConfig) -> bool {
    config.reward.iter().any(|reward| {
        matches!(
            reward.kind,
            RewardKind::External(_) | RewardKind::Python(_) | RewardKind::Code(_)
        ) || !reward.filter.is_empty()
    })
}
