//! Journals before schema 7 don't record which groups a step was trained on.

use std::collections::BTreeMap;

use tina_base::GroupId;
use tina_config::RunConfig;

/// Infers the batch of a step without a record from its sorted groups: each position in the batch
/// has the last group that dynamic sampling put there.
pub(crate) fn last_replacements<'a>(
    groups: impl Iterator<Item = &'a GroupId>,
    config: &RunConfig,
) -> Vec<GroupId> {
    let batch_size = config.algorithm.prompts_per_step.max(1);
    let mut by_position = BTreeMap::new();
    for group in groups {
        by_position.insert(group.number() % batch_size, *group);
    }
    by_position.into_values().collect()
}
