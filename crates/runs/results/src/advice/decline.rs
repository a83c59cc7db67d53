//! Looks in a run's records for the reason why its policy got worse. The learning rate is the reason only
//! if the updates were large, or if SFT has failed to fit its targets.

use tina_metrics::{Metric, StepRecord};

use crate::advice::{history::mean_over, rescue::Rescue, trend::Curve};

/// The policy change of a step, in nats per token, that is too large. The default learning rate changes
/// SmolLM2-135M by about 0.1.
const LARGE_CHANGE: f64 = 0.5;
/// If no step changes the policy by more than this, a smaller learning rate isn't worth a try.
const SMALL_CHANGE: f64 = 0.02;
/// The first and the last loss are means over at most this many steps.
const LOSS_STEPS: usize = 5;

/// Explains a decline that began after `step`, and says what to do.
pub(super) fn explain(rescue: Rescue<'_>, step: u64) -> String {
    let steps = &rescue.steps[rescue.steps.partition_point(|one| one.step <= step)..];
    let fork = rescue.with_lower_rate_from(step);
    let is_sft = |record: &StepRecord| rescue.config.is_offline_sft_step(record.step);
    if steps.last().is_some_and(is_sft) {
        return explain_sft(steps, &fork);
    }

    let changes = steps.iter().filter(|record| !is_sft(record));
    let largest = changes
        .filter_map(|record| record.get(Metric::PolicyChange))
        .reduce(f64::max);
    if let Some(change) = largest.filter(|change| *change >= LARGE_CHANGE) {
        return format!(
            "One update changed the policy by {change:.1} nats per token, which is too much. Go back with a \
             smaller learning rate: {fork}"
        );
    }

    let check = if rescue.config.has_teacher() {
        "Check with `tina try` that the teacher is better than the student."
    } else if Curve::from_total(steps, rescue.config).rise().is_some() {
        "The training reward rose meanwhile, so read what it pays for in the dashboard."
    } else {
        "Compare the latest completions with earlier ones in the dashboard."
    };
    match largest.filter(|change| *change < SMALL_CHANGE) {
        Some(change) => format!(
            "The updates were small, at most {change:.1e} nats per token, so they don't explain it. {check}"
        ),
        None => format!("The records don't show why. {check} To try smaller updates: {fork}"),
    }
}

fn explain_sft(steps: &[StepRecord], fork: &str) -> String {
    let count = (steps.len() / 2).min(LOSS_STEPS);
    let first = mean_over(&steps[..count], Metric::Loss);
    let last = mean_over(&steps[steps.len() - count..], Metric::Loss);
    let Some((first, last)) = first.zip(last) else {
        return format!("The records don't show why. To try smaller updates: {fork}");
    };
    if last > 2.0 * first {
        return format!(
            "The training loss rose from {first:.2} to {last:.2}, so the updates were too large. Go back with a \
             smaller learning rate: {fork}"
        );
    }

    let held_out = Vec::from_iter(steps.iter().filter_map(|one| one.get(Metric::HeldOutLoss)));
    if let [before, .., now] = held_out[..]
        && now > before
        && last < first
    {
        return format!(
            "The training loss fell, but the held-out loss rose from {before:.2} to {now:.2} (overfitting). Use \
             more examples or fewer steps."
        );
    }
    format!(
        "The training loss went from {first:.2} to {last:.2}. Compare the targets (`tina data`) with the \
         held-out completions in the dashboard, and with what the reward accepts."
    )
}
