//! A graded reward has no accuracy until its first correct completion shows that it can have one.
//! From then on, the steps before are known to have had an accuracy of 0.

use tina_metrics::{Metric, StepRecord};

/// Fills in the accuracy of the steps before the first correct completion.
pub(crate) fn fill(steps: &mut [StepRecord]) {
    let mut has_accuracy = false;
    for step in steps.iter_mut().rev() {
        if step.get(Metric::Accuracy).is_some() {
            has_accuracy = true;
            continue;
        }
        // What holds for a changed reward says nothing about the one before.
        has_accuracy &= !step.precedes_change;

        let range = step.reward_range;
        let has_none_correct = range.is_some_and(|range| range.lowest_correct.is_none());
        if !has_accuracy || !has_none_correct || step.get(Metric::RewardMean).is_none() {
            continue;
        }
        step.metrics.set(Metric::Accuracy, 0.0);
        step.metrics.set(Metric::GroupsAllCorrect, 0.0);
        step.metrics.set(Metric::GroupsAllWrong, 1.0);
        if step.get(Metric::TruncatedShare) != Some(1.0) {
            step.metrics.set(Metric::AccuracyUntruncated, 0.0);
        }
    }
}
