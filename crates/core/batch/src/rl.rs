//! Training on sampled completions: GRPO and its variants, and SFT on the correct ones (rejection sampling).

use tina_proto::v1;
use tina_results::Comparison;

use crate::StepInputs;

/// Gives each completion the reward by which it is compared with its group. Only its id is recorded,
/// because the journal has its tokens already.
pub(crate) fn groups(inputs: &StepInputs<'_>) -> Vec<v1::TrainingGroup> {
    let is_rejection_sampling = inputs.config.stage(inputs.step).is_supervised();
    let comparison = Comparison::new(inputs.config);

    let mut groups = Vec::new();
    for group in inputs.groups {
        let Some(first) = group.first() else {
            continue;
        };
        let mut completions = Vec::with_capacity(group.len());
        for (scored, reward) in group.iter().zip(comparison.values(group)) {
            completions.push(v1::TrainingCompletion {
                completion: Some(v1::Completion {
                    group_id: scored.id().group.to_wire(),
                    sample_index: scored.id().index,
                    ..v1::Completion::default()
                }),
                reward: reward.unwrap_or(0.0),
                advantages: scored.advantages.clone(),
                judged: reward.is_some() && (scored.correct || !is_rejection_sampling),
            });
        }
        groups.push(inputs.group(first.id().group, completions));
    }
    groups
}
