//! Compares the recorded rewards of each step with the new ones.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use serde::Serialize;
use tina_base::SampleId;
use tina_results::{Comparison, Completion, Group, statistics::mean_if_any};
use tina_scoring::RecordedGroup;

const MAX_EXAMPLES: usize = 3;
/// Numbers that differ by less than this fraction differ only by rounding, as in the journal's JSON.
const ROUNDING_ERROR: f64 = 1e-12;
/// An advantage is a difference, so its rounding error doesn't shrink with it.
const MIN_SHIFT: f64 = 1e-9;

/// The result of `tina run rescore`. The names are a public interface.
#[derive(Debug, Default, Serialize)]
pub struct RescoreReport {
    pub steps: Vec<StepChange>,
    /// The first step in which any completion has another reward, correctness or advantage.
    pub first_affected_step: Option<u64>,
    /// Of the completions whose advantage changes sign, those whose advantage moves furthest.
    pub examples: Vec<ChangedCompletion>,
    /// The dataset no longer has the prompts of these steps.
    pub skipped_steps: Vec<u64>,
    /// These rewards weren't computed again.
    pub kept_rewards: BTreeSet<String>,
    pub judge_usd: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct StepChange {
    pub step: u64,
    /// This includes the groups that dynamic sampling replaced.
    pub completions: u64,
    pub changed_rewards: u64,
    /// An advantage is positive, negative or zero, and this counts the changes between those.
    pub changed_signs: u64,
    /// The completions on which a reward has now raised an error, crashed or timed out.
    pub errors: u64,
    pub reward_before: Option<f64>,
    pub reward_after: Option<f64>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ChangedCompletion {
    pub step: u64,
    pub group: u32,
    pub sample: u32,
    pub example_id: String,
    pub reference: String,
    pub completion: String,
    pub reward_before: Option<f64>,
    pub reward_after: Option<f64>,
    /// This is the distance from the group's mean, before any scaling. If the advantage function has been
    /// edited, it is the mean of that function's result.
    pub advantage_before: f64,
    pub advantage_after: f64,
}

impl ChangedCompletion {
    fn shift(&self) -> f64 {
        (self.advantage_after - self.advantage_before).abs()
    }
}

/// What `algorithm.advantage_path` gave each completion and what it gives now, for all tokens or for each.
pub(super) type OwnAdvantages = HashMap<SampleId, [Vec<f64>; 2]>;

/// How a step's rewards were aggregated, and how they would be now.
pub(super) struct Comparisons {
    pub(super) recorded: Comparison,
    pub(super) rescored: Comparison,
    /// This is empty unless the function has been edited.
    pub(super) own: OwnAdvantages,
}

impl RescoreReport {
    pub(super) fn add_step(
        &mut self,
        step: u64,
        recorded: &[RecordedGroup],
        rescored: &[Group],
        comparisons: &Comparisons,
    ) {
        let mut change = StepChange {
            step,
            reward_before: mean_reward(recorded.iter().flat_map(|group| &group.completions)),
            reward_after: mean_reward(rescored.iter().flatten()),
            ..StepChange::default()
        };

        for (group, new_group) in recorded.iter().zip(rescored) {
            let mut before = advantages(&comparisons.recorded, &group.completions);
            let mut after = advantages(&comparisons.rescored, new_group);
            for (at, (old, new)) in group.completions.iter().zip(new_group).enumerate() {
                if let Some([was, is]) = comparisons.own.get(&new.id()) {
                    before[at] = mean_if_any(was.iter().copied()).unwrap_or_default();
                    after[at] = mean_if_any(is.iter().copied()).unwrap_or_default();
                    let mut pairs = was.iter().zip(is);
                    if pairs.any(|(was, is)| (was - is).abs() > MIN_SHIFT) {
                        self.first_affected_step.get_or_insert(step);
                    }
                }
                let has_other_sign = before[at].partial_cmp(&0.0) != after[at].partial_cmp(&0.0);
                let has_other_advantage =
                    has_other_sign || (before[at] - after[at]).abs() > MIN_SHIFT;
                change.completions += 1;
                change.changed_rewards += u64::from(has_other_reward(old, new));
                change.changed_signs += u64::from(has_other_sign);
                change.errors += u64::from(new.rewards.iter().any(|value| value.is_error));

                if has_other_advantage || has_other_reward(old, new) {
                    self.first_affected_step.get_or_insert(step);
                }
                if has_other_sign {
                    self.offer(ChangedCompletion {
                        step,
                        group: new.id().group.number(),
                        sample: new.id().index,
                        example_id: group.prompt.id.clone(),
                        reference: group.prompt.reference.text().to_owned(),
                        completion: new.text.clone(),
                        reward_before: old.total_reward(),
                        reward_after: new.total_reward(),
                        advantage_before: before[at],
                        advantage_after: after[at],
                    });
                }
            }
        }
        self.steps.push(change);
    }

    /// Keeps the examples with the largest shifts. A policy that exploits a reward repeats itself, so
    /// their texts differ.
    fn offer(&mut self, example: ChangedCompletion) {
        let mut kept = self.examples.iter();
        if kept.any(|one| one.completion == example.completion) {
            return;
        }
        self.examples.push(example);
        self.examples
            .sort_by(|one, other| other.shift().total_cmp(&one.shift()));
        self.examples.truncate(MAX_EXAMPLES);
    }
}

fn has_other_reward(old: &Completion, new: &Completion) -> bool {
    let is_same = match (old.total_reward(), new.total_reward()) {
        (Some(old), Some(new)) => is_close(old, new),
        // The journal may lack the last rewards of a replaced group, which nothing was trained on.
        (None, Some(_)) => old.is_scored,
        (Some(_), None) => false,
        (None, None) => true,
    };
    !is_same || old.correct != new.correct
}

fn is_close(one: f64, other: f64) -> bool {
    (one - other).abs() <= ROUNDING_ERROR * one.abs().max(other.abs())
}

/// Every estimator of advantages scales these by a positive number, so they have its signs.
fn advantages(comparison: &Comparison, group: &Group) -> Vec<f64> {
    let values = comparison.values(group);
    let mean = mean_if_any(values.iter().flatten().copied()).unwrap_or_default();
    let distance = |value: &Option<f64>| match value {
        Some(value) if !is_close(*value, mean) => value - mean,
        _ => 0.0,
    };
    values.iter().map(distance).collect()
}

fn mean_reward<'a>(completions: impl Iterator<Item = &'a Arc<Completion>>) -> Option<f64> {
    mean_if_any(completions.filter_map(|one| one.total_reward()))
}

#[cfg(test)]
mod tests {
    use tina_data::{Prompt, Traces};
    use tina_proto::v1;
    use tina_reward::ReferenceAnswer;

    use super::*;

    fn group(rewards: &[Option<f64>]) -> Group {
        let mut group = Vec::new();
        for (index, reward) in (0..).zip(rewards) {
            let mut completion = Completion::new(v1::Completion {
                sample_index: index,
                finish_reason: v1::FinishReason::Stop.into(),
                episode: Some(v1::Episode::default()),
                ..v1::Completion::default()
            })
            .unwrap();
            completion.text = format!("text {index}");
            completion.reward = reward.unwrap_or_default();
            completion.is_scored = reward.is_some();
            group.push(Arc::new(completion));
        }
        group
    }

    fn compare(before: &[Option<f64>], after: &[Option<f64>]) -> RescoreReport {
        let recorded = RecordedGroup {
            prompt: Arc::new(Prompt {
                id: "e".to_owned(),
                text: String::new(),
                tokens: Vec::new(),
                reference: ReferenceAnswer::default(),
                grammar: String::new(),
                row: None,
                input: String::new(),
                source: None,
                is_benchmark: false,
                traces: Traces::default(),
            }),
            completions: group(before),
            is_in_batch: true,
            kept: BTreeSet::new(),
        };
        let comparisons = Comparisons {
            recorded: Comparison::Sum,
            rescored: Comparison::Sum,
            own: OwnAdvantages::new(),
        };
        let mut report = RescoreReport::default();
        report.add_step(7, &[recorded], &[group(after)], &comparisons);
        report
    }

    #[test]
    fn one_corrected_reward_can_change_the_signs_of_its_whole_group() {
        let report = compare(
            &[1.0, 1.0, 1.0, 1.0].map(Some),
            &[1.0, 1.0, 0.0, 1.0].map(Some),
        );
        let [step] = &report.steps[..] else { panic!() };
        assert_eq!((step.changed_rewards, step.changed_signs), (1, 4));
        assert_eq!(
            (step.reward_before, step.reward_after),
            (Some(1.0), Some(0.75))
        );
        assert_eq!(report.examples.len(), MAX_EXAMPLES);
        assert_eq!(report.examples[0].sample, 2);
        assert_eq!(report.examples[0].advantage_after, -0.75);
    }

    #[test]
    fn a_step_is_affected_even_if_no_sign_changes() {
        let report = compare(&[0.0, 1.0].map(Some), &[0.0, 2.0].map(Some));
        assert_eq!(report.steps[0].changed_signs, 0);
        assert_eq!(report.first_affected_step, Some(7));
    }

    #[test]
    fn rounding_changes_nothing() {
        let report = compare(&[0.1, 0.2, 0.3].map(Some), &[0.1, 0.2, 0.1 + 0.2].map(Some));
        assert_eq!(report.first_affected_step, None);
    }

    #[test]
    fn a_completion_that_gains_or_loses_its_score_has_changed() {
        let report = compare(&[None, Some(0.0), None], &[Some(0.0), None, None]);
        assert_eq!(report.steps[0].changed_rewards, 2);
    }
}
