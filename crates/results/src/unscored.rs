//! Tells the figures of unscored completions from a reward of 0, which is how the records store them.

use tina_proto::v1::{EvalRecord, NoSignal, RewardRecord, StepRecord};

use crate::{advice::notes::has_completions, unmeasured};

/// A reason may be a whole traceback or the reply of an LLM judge.
const MAX_REASON_CHARACTERS: usize = 200;

/// Whether the step has completions, and none of them was scored.
pub fn is_unscored_step(step: &StepRecord) -> bool {
    // Earlier releases didn't record the fraction.
    let is_of_earlier_release = step.rewards.iter().all(|reward| reward.scored.is_none());
    let looks_unscored = step.no_signal() == NoSignal::NotJudged && step.reward_mean == 0.0;
    step.unscored_share >= 1.0 || is_of_earlier_release && looks_unscored
}

/// Whether the step's mean reward says something about the policy.
pub fn has_reward(step: &StepRecord) -> bool {
    has_completions(step) && !is_unscored_step(step)
}

/// Returns a reward function's mean in a step, unless it scored no completion.
pub fn scored_mean(reward: &RewardRecord) -> Option<f64> {
    (reward.scored != Some(0)).then_some(reward.mean)
}

/// Whether no completion of the evaluation was scored.
pub fn is_unscored_eval(eval: &EvalRecord) -> bool {
    if eval.reward_range.is_some() {
        return eval.unscored_share >= 1.0;
    }
    let completions = eval.problems.saturating_mul(eval.samples.max(1));
    eval.not_judged >= completions.max(1) && eval.accuracy == 0.0 && eval.reward.is_none()
}

/// Replaces the means that no score went into by NaN, which JSON writes as null. A record of an earlier
/// release also gets its list of unmeasured fields.
pub fn blank_step(step: &mut StepRecord) {
    step.unmeasured = unmeasured::recorded(step);
    if is_unscored_step(step) {
        step.reward_mean = f64::NAN;
        step.reward_std = f64::NAN;
        step.reward_min = f64::NAN;
        step.reward_max = f64::NAN;
    }
    for reward in &mut step.rewards {
        reward.mean = scored_mean(reward).unwrap_or(f64::NAN);
    }
}

/// Works like [`blank_step`], for an evaluation.
pub fn blank_eval(eval: &mut EvalRecord) {
    if !is_unscored_eval(eval) {
        return;
    }
    eval.accuracy = f64::NAN;
    eval.accuracy_low = f64::NAN;
    eval.accuracy_high = f64::NAN;
    eval.reward = None;
    eval.pass_at_k.clear();
    eval.sources.clear();
    eval.labels.clear();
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
