//! Notices a worker whose probe doesn't follow the learner's updates.
//!
//! Between different numerics, rounding can hide the effect of a young adapter. But a worker's own
//! arithmetic is repeatable: if it goes on using the base model or an old adapter, its probe stays the
//! same bit for bit, which rounding alone never does after a real update.

use tina_metrics::{Metric, Metrics};

use crate::policy::WeightSyncError;

/// Smaller steps may leave every rounded activation as it was.
const MIN_LEARNING_RATE: f64 = 1e-8;
/// Adam's epsilon shrinks the steps of smaller gradients.
const MIN_GRAD_NORM: f64 = 1e-4;
/// One rounded activation may move the learner's log-probs by less than this on average.
const MIN_CHANGE: f32 = 0.01;
const MAX_IGNORED_UPDATES: u32 = 2;

/// Whether a step has moved the weights far enough to change any worker's probe.
pub(crate) fn is_clear_update(metrics: &Metrics) -> bool {
    // A skipped step has no gradient norm.
    metrics.get(Metric::Lr) >= Some(MIN_LEARNING_RATE)
        && metrics.get(Metric::GradNorm) >= Some(MIN_GRAD_NORM)
}

/// A worker's probe when it last changed, and the learner's at that time.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProbeHistory {
    own: Vec<f32>,
    expected: Vec<f32>,
    /// The newest step that has been counted. A worker may acknowledge a version twice.
    step: u64,
    ignored_updates: u32,
}

/// A worker's result for the probe with one policy version.
pub(crate) struct ProbeResult<'a> {
    pub(crate) step: u64,
    pub(crate) own: &'a [f32],
    pub(crate) expected: &'a [f32],
    /// See [`is_clear_update`].
    pub(crate) follows_clear_update: bool,
}

impl ProbeHistory {
    /// # Errors
    /// Fails if the worker's probe has stayed the same through several updates that moved the learner's.
    pub(crate) fn record(&mut self, result: &ProbeResult<'_>) -> Result<(), WeightSyncError> {
        if self.own != result.own || result.step < self.step {
            *self = Self {
                own: result.own.to_vec(),
                expected: result.expected.to_vec(),
                step: result.step,
                ignored_updates: 0,
            };
            return Ok(());
        }
        if result.follows_clear_update && result.step > self.step {
            self.ignored_updates += 1;
        }
        self.step = result.step;

        let pairs = self.expected.iter().zip(result.expected);
        let sum: f32 = pairs.map(|(then, now)| (then - now).abs()).sum();
        let change = sum / self.expected.len().max(1) as f32;
        if self.ignored_updates < MAX_IGNORED_UPDATES || change < MIN_CHANGE {
            return Ok(());
        }
        Err(WeightSyncError::Stale {
            updates: self.ignored_updates,
            change,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first of 50 steps at which a worker is refused. The learner's probe moves by `drift`
    /// in each step.
    fn refused_at(drift: f32, follows_clear_update: bool, own: impl Fn(u64) -> f32) -> Option<u64> {
        let mut history = ProbeHistory::default();
        (0..50).flat_map(|step| [step, step]).find(|&step| {
            let result = ProbeResult {
                step,
                own: &[own(step), -1.0],
                expected: &[-2.0 + drift * step as f32, -1.0 - drift * step as f32],
                follows_clear_update,
            };
            history.record(&result).is_err()
        })
    }

    #[test]
    fn a_missing_or_stale_adapter_is_refused_even_if_rounding_is_larger_than_its_effect() {
        let rounded = |step: u64| -2.0 + 0.4 * (step as f32 + 1.0).sin();
        assert_eq!(refused_at(0.02, true, rounded), None);
        assert_eq!(refused_at(0.02, true, |_| rounded(0)), Some(2));
        assert_eq!(refused_at(0.02, true, |step| rounded(step.min(7))), Some(9));
        // At the paper's learning rate, the effect has to add up first.
        assert_eq!(refused_at(0.0015, true, |_| rounded(0)), Some(7));
    }

    #[test]
    fn updates_that_may_vanish_in_rounding_refuse_nobody() {
        assert_eq!(refused_at(0.02, false, |_| -2.0), None);
        assert_eq!(refused_at(1e-5, true, |_| -2.0), None);
    }
}
