//! Computes a step's reward on each dataset of a mixture.

use std::{collections::BTreeMap, sync::Arc};

use tina_data::Prompt;
use tina_proto::v1;
use tina_results::{Group, statistics::mean};

/// `prompts` has the prompt of each group. A dataset without a scored completion is left out.
pub(super) fn reward_by_source(prompts: &[Arc<Prompt>], groups: &[Group]) -> Vec<v1::SourceReward> {
    let mut rewards = BTreeMap::<&str, Vec<f64>>::new();
    for (prompt, group) in prompts.iter().zip(groups) {
        let Some(source) = &prompt.source else {
            continue;
        };
        for completion in group.iter().filter(|one| one.is_scored) {
            rewards.entry(source).or_default().push(completion.reward);
        }
    }

    let records = rewards
        .into_iter()
        .map(|(source, rewards)| v1::SourceReward {
            source: source.to_owned(),
            completions: rewards.len() as u32,
            mean: mean(rewards.into_iter()),
        });
    records.collect()
}
