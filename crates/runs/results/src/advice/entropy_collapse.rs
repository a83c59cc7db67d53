//! Notices that a run has lost its learning signal because the policy stopped exploring.

use tina_config::{RECOMMENDED_ENTROPY_BONUS, RECOMMENDED_SELF_IMITATION};
use tina_metrics::{Metric, StepRecord};

use crate::advice::{
    history::{History, mean_over},
    notes::{Cause, Note, percent},
};

/// The entropy has collapsed below this fraction of its first value.
const COLLAPSED: f64 = 0.6;
/// A fork starts where the entropy still had this fraction of its first value.
const HEALTHY: f64 = 0.8;
/// Entropy also falls while a run learns well, so the groups with a signal must have fallen to this
/// fraction of their highest number, too.
const MAX_SIGNAL_LEFT: f64 = 0.6;

pub(super) fn note(history: &History<'_>) -> Option<Note> {
    let rescue = history.rescue?;
    let config = rescue.config;
    // The advice is useless if the run already explores, or if the user's function overrides `maxrl`.
    let is_tried = config.algorithm.self_imitation > 0.0 && config.algorithm.entropy_bonus > 0.0;
    if is_tried || config.algorithm.advantage_path.is_some() {
        return None;
    }

    let is_rl = |step: &StepRecord| config.stage(step.step).is_rl() && step.has_completions();
    let steps = &history.steps[history.steps.iter().position(is_rl)?..];
    let size = history.recent.len().min(steps.len() / 2).max(1);
    let first = entropy(&steps[..size])?;
    // A step that trains on nothing measures no entropy.
    let last = steps.windows(size).rev().find_map(entropy)?;
    let at_best = steps
        .chunks_exact(size)
        .filter_map(without_signal)
        .reduce(f64::min)?;
    let now = without_signal(history.recent)?;
    if last > COLLAPSED * first || 1.0 - now >= MAX_SIGNAL_LEFT * (1.0 - at_best) {
        return None;
    }

    let has_fallen =
        |window: &&[StepRecord]| entropy(window).is_some_and(|nats| nats < HEALTHY * first);
    let before_fall = steps.windows(size).find(has_fallen)?[0].step - 1;
    let self_imitation = format!("algorithm.self_imitation={RECOMMENDED_SELF_IMITATION}");
    let entropy_bonus = format!("algorithm.entropy_bonus={RECOMMENDED_ENTROPY_BONUS}");
    let mut settings = vec!["algorithm.advantage=maxrl", &self_imitation, &entropy_bonus];
    if config.algorithm.max_resamples > 0 {
        settings.push("algorithm.max_resamples=0");
    }
    if config.sampling.temperature < 1.0 {
        settings.push("sampling.temperature=1.0");
    }
    Some(Cause::EntropyCollapse.note(format!(
        "The policy has stopped exploring: its entropy fell from {first:.2} to {last:.2} nats per token, and {} of \
         groups had no learning signal {}, up from {}. Go back to before the collapse, with exploration: {}",
        percent(now), history.lately(), percent(at_best),
        rescue.fork(before_fall, settings.join(" --set "))
    )))
}

fn entropy(steps: &[StepRecord]) -> Option<f64> {
    mean_over(steps, Metric::Entropy)
}

fn without_signal(steps: &[StepRecord]) -> Option<f64> {
    mean_over(steps, Metric::GroupsWithoutSignal)
}
