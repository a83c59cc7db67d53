//! Describes the completions that have no reward.

use std::collections::HashSet;

pub use tina_metrics::wire::is_unscored_eval;
use tina_proto::v1::RewardRecord;

use crate::RewardValue;

/// A reason may be a whole traceback or the reply of an LLM judge.
const MAX_REASON_CHARACTERS: usize = 200;

/// Returns a reward function's mean in a step, unless it scored no completion.
pub fn scored_mean(reward: &RewardRecord) -> Option<f64> {
    (reward.scored != Some(0)).then_some(reward.mean)
}

/// Returns an error of a reward that has errors and no score at all, for which a run would end.
pub fn find_broken_reward<'a>(
    mut values: impl Iterator<Item = &'a RewardValue> + Clone,
) -> Option<&'a RewardValue> {
    let scores = values.clone().filter(|reward| reward.value.is_some());
    let working: HashSet<&str> = scores.map(|reward| &*reward.name).collect();
    values.find(|reward| reward.is_error && !working.contains(&*reward.name))
}

/// Shortens the reason why a completion is unscored to one line that is safe for a terminal.
pub fn short_reason(reason: &str) -> String {
    let words = reason.split(|c: char| c.is_whitespace() || c.is_control());
    let line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    match line.char_indices().nth(MAX_REASON_CHARACTERS) {
        Some((end, _)) => format!("{} …", &line[..end]),
        None => line,
    }
}
