//! Exploration goes by a completion's score. That is 1 or 0 if `eval.reward` says what is correct, and
//! otherwise that reward's value. Credit for the format or the length would make a success of a wrong answer.

use std::{collections::BTreeMap, sync::Arc};

use tina_config::RunConfig;
use tina_results::{
    Group,
    outcome::{deciding_reward, goes_by_correctness, task_scores},
};

/// Scores that differ by less than this fraction differ only by rounding.
const ROUNDING_ERROR: f64 = 1e-9;

/// Summarises one or more scores of the same reward.
#[derive(Clone, Debug)]
pub(crate) struct Scores {
    pub(crate) reward: Arc<str>,
    pub(crate) lowest: f64,
    pub(crate) highest: f64,
    sum: f64,
    count: usize,
    correct: usize,
    /// Whether each score is 1 for a correct completion and 0 for any other.
    pub(crate) is_correctness: bool,
}

impl Scores {
    /// Returns `None` if no completion has a score.
    pub(crate) fn of_group(config: &RunConfig, group: &Group) -> Option<Self> {
        let scores = task_scores(config, group);
        let values = Vec::from_iter(scores.iter().copied().flatten());
        let scored = group.iter().zip(&scores);
        let correct = scored.filter(|(one, score)| one.correct && score.is_some());
        let reward = group
            .iter()
            .find_map(|one| deciding_reward(&one.rewards, Some(config)));
        Some(Self {
            // An environment may leave out the metric that `eval.reward` names, which counts as 0.
            reward: match reward {
                Some(reward) => reward.name.clone(),
                None => config.eval.reward.as_deref()?.into(),
            },
            lowest: values.iter().copied().reduce(f64::min)?,
            highest: values.iter().copied().reduce(f64::max)?,
            sum: values.iter().sum(),
            count: values.len(),
            correct: correct.count(),
            is_correctness: goes_by_correctness(config, group),
        })
    }

    /// A function may omit `acc` for a whole group of malformed completions. Once `other` scores of
    /// that reward go by correctness, these must too.
    pub(crate) fn on_scale_of(&self, other: &Self) -> Self {
        if !other.is_correctness {
            return self.clone();
        }
        Self {
            lowest: f64::from(self.correct == self.count),
            highest: f64::from(self.correct > 0),
            sum: self.correct as f64,
            is_correctness: true,
            ..self.clone()
        }
    }

    pub(crate) fn mean(&self) -> f64 {
        self.sum / self.count as f64
    }

    pub(crate) fn span(&self) -> f64 {
        excess(self.highest, self.lowest)
    }
}

/// Mixed datasets may each have their own reward, with its own scale.
pub(crate) type ScoresByReward = BTreeMap<Arc<str>, Scores>;

pub(crate) fn by_reward(parts: impl Iterator<Item = Scores>) -> ScoresByReward {
    let mut merged = ScoresByReward::new();
    for part in parts {
        if let Some(whole) = merged.get_mut(&part.reward) {
            let part = part.on_scale_of(whole);
            *whole = whole.on_scale_of(&part);
            whole.lowest = whole.lowest.min(part.lowest);
            whole.highest = whole.highest.max(part.highest);
            whole.sum += part.sum;
            whole.count += part.count;
            whole.correct += part.correct;
        } else {
            merged.insert(part.reward.clone(), part);
        }
    }
    merged
}

pub(crate) fn of_batch(config: &RunConfig, batch: &[Group]) -> ScoresByReward {
    by_reward(
        batch
            .iter()
            .filter_map(|group| Scores::of_group(config, group)),
    )
}

/// Returns by how much `score` exceeds `other`, or 0 if it doesn't.
pub(crate) fn excess(score: f64, other: f64) -> f64 {
    let difference = score - other;
    if difference > ROUNDING_ERROR * score.abs() {
        difference
    } else {
        0.0
    }
}
