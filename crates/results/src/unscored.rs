//! Describes the completions that have no reward.

pub use tina_metrics::wire::is_unscored_eval;
use tina_proto::v1::RewardRecord;

/// A reason may be a whole traceback or the reply of an LLM judge.
const MAX_REASON_CHARACTERS: usize = 200;

/// Returns a reward function's mean in a step, unless it scored no completion.
pub fn scored_mean(reward: &RewardRecord) -> Option<f64> {
    (reward.scored != Some(0)).then_some(reward.mean)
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
