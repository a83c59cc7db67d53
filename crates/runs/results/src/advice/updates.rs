//! Notices updates that are skipped, that are too small to matter, or whose log-probs are off.

use tina_config::Importance;
use tina_metrics::Metric;
use tina_proto::v1::NoSignal;

use crate::advice::{
    history::{History, MIN_STEPS, last},
    notes::{Cause, Note},
    teacher,
    trend::Curve,
};

/// A skipped step is reported for this many steps.
const SKIPPED_STEPS_WINDOW: usize = 20;
/// The policy change per step, in nats, below which updates are small. The default learning rate
/// changes SmolLM2-135M by about 0.1, and the Tina paper's rate by 0.002.
const SMALL_CHANGE: f64 = 0.003;
/// Small updates add up in a long run, so they are reported only if all of them stay below this.
const SMALL_TOTAL_CHANGE: f64 = 0.1;
/// A suggested learning rate aims at this change per step.
const TARGET_CHANGE: f64 = 0.02;
/// Rounding can hide a tiny change, so a suggestion is at most a hundred times the rate, or else this one.
const TYPICAL_RATE: f64 = 1e-4;
/// A shorter run is probably a test of the setup.
const MIN_SMALL_UPDATES: usize = 8;
/// Rounding makes log-probs differ by fewer nats than this.
const MIN_MISMATCH: f64 = 0.05;

pub(super) fn skipped_steps(history: &History<'_>) -> Option<Note> {
    let steps = last(history.steps, SKIPPED_STEPS_WINDOW);
    let skipped = steps.iter().filter(|step| step.is_skipped()).count();
    if skipped == 0 {
        return None;
    }

    // The first gradient is that of the initial policy, which no learning rate has touched.
    let is_untrained = history.steps[0].step == 1 && history.steps[0].is_skipped();
    let remedy = if is_untrained {
        "That happened before any update, so check the device with `tina doctor`, and try model.dtype = \"f32\"."
    } else {
        "Try a smaller learning rate."
    };
    Some(Cause::SkippedSteps.note(format!(
        "{skipped} of the last {} steps left the policy unchanged, because their gradient was not \
         finite. {remedy}",
        steps.len()
    )))
}

pub(super) fn low_learning_rate(history: &History<'_>) -> Option<Note> {
    let rescue = history.rescue?;
    let config = rescue.config;
    let lr = config.learner.lr?;
    if teacher::is_being_matched(history) {
        return None;
    }

    let mut changes = Vec::new();
    for step in history
        .steps
        .iter()
        .filter(|step| config.stage(step.step).is_rl())
    {
        // A KL penalty alone hardly changes the policy at any learning rate.
        let has_signal =
            config.learns_from_equal_rewards() || step.no_signal == NoSignal::Unspecified;
        // No learning rate makes an update out of a gradient of 0.
        let has_gradient = !step.is_skipped() && step.get(Metric::GradNorm) != Some(0.0);
        if has_signal && has_gradient && step.get(Metric::Lr) >= Some(lr / 2.0) {
            changes.extend(step.get(Metric::PolicyChange));
        }
    }
    if changes.len() < MIN_SMALL_UPDATES {
        return None;
    }

    let change = changes.iter().sum::<f64>() / changes.len() as f64;
    let is_small = change < SMALL_CHANGE && change * (config.run.steps as f64) < SMALL_TOTAL_CHANGE;
    let middle = history.steps[history.steps.len() / 2].step;
    if !is_small || Curve::from_total(history.steps, config).has_risen_after(middle) {
        return None;
    }
    let higher = (lr * TARGET_CHANGE / change).min(TYPICAL_RATE.max(100.0 * lr));
    let subject = if config.is_pure_distillation() {
        "The policy"
    } else {
        "The reward hasn't risen, and the policy"
    };
    Some(Cause::LowLearningRate.note(format!(
        "{subject} hardly changes: by {change:.1e} nats per token and step. \
         Start again with a higher learning rate than {lr:e}: {}",
        rescue.fork(rescue.start(), format!("learner.lr={higher:.0e}"))
    )))
}

pub(super) fn logprob_mismatch(history: &History<'_>) -> Option<Note> {
    let config = history.config?;
    let mismatch = history.mean(Metric::LogprobDiffMean)?;
    if history.recent.len() < MIN_STEPS || mismatch < MIN_MISMATCH {
        return None;
    }

    let is_stale = history.mean(Metric::StalenessMean) > Some(0.0);
    // Stale samples are expected to differ, and importance sampling corrects for that.
    if is_stale && config.algorithm.importance() != Importance::None {
        return None;
    }
    let cause = if is_stale {
        "training is off-policy. Lower algorithm.max_staleness, or correct for it with importance \
         sampling (algorithm.importance)."
    } else if config.lora.dropout > 0.0 {
        "no sample is stale, but only the learner applies lora.dropout. Lower it. If the difference \
         stays, run `tina doctor` on each machine."
    } else {
        "no sample is stale, so they compute differently. Give them the same kind of device, and \
         run `tina doctor` on each machine."
    };
    Some(Cause::LogprobMismatch.note(format!(
        "The log-probs of workers and learner differ by {mismatch:.2} nats per token {}: {cause}",
        history.lately()
    )))
}
