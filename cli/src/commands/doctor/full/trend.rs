//! Decides from a run's steps whether its reward has risen.

use tina_metrics::{Metric, StepRecord};

/// The number of steps that are averaged, at the start and at the end.
pub(super) const WINDOW: usize = 2;
/// The test is repeated after every step, so it needs a margin that chance doesn't reach.
const MIN_STANDARD_ERRORS: f64 = 5.0;

/// The mean rewards of a run's first steps and of its latest.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trend {
    pub(super) first: f64,
    pub(super) latest: f64,
    /// The standard error of their difference.
    pub(super) standard_error: f64,
}

impl Trend {
    /// Returns `None` while the two windows would overlap, or have an unscored step.
    /// Every step must have the same prompts, with
    /// `completions` in total. The rewards' variance includes that between prompts, so the error is an
    /// upper bound.
    pub(super) fn new(steps: &[StepRecord], completions: u32) -> Option<Self> {
        if steps.len() < 2 * WINDOW {
            return None;
        }
        let first = &steps[..WINDOW];
        let latest = &steps[steps.len() - WINDOW..];
        let mean = |steps: &[StepRecord]| {
            let rewards = steps.iter().map(|step| step.get(Metric::RewardMean));
            Some(rewards.sum::<Option<f64>>()? / WINDOW as f64)
        };

        let both = first.iter().chain(latest);
        let deviations = both.filter_map(|step| step.get(Metric::RewardStd));
        let variances: f64 = deviations.map(|deviation| deviation.powi(2)).sum();
        Some(Self {
            first: mean(first)?,
            latest: mean(latest)?,
            standard_error: (variances / f64::from(completions)).sqrt() / WINDOW as f64,
        })
    }

    pub(super) fn has_risen(self) -> bool {
        self.latest - self.first > MIN_STANDARD_ERRORS * self.standard_error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trend(means: &[f64], reward_std: f64) -> Option<Trend> {
        let step = |&reward_mean| StepRecord {
            metrics: [
                (Metric::RewardMean, reward_mean),
                (Metric::RewardStd, reward_std),
            ]
            .into(),
            ..StepRecord::default()
        };
        Trend::new(&Vec::from_iter(means.iter().map(step)), 64)
    }

    #[test]
    fn only_a_rise_beyond_the_noise_counts() {
        // Each window has 128 completions, so the difference has a standard error of 0.4 / 8.
        let has_risen = |means: &[f64]| trend(means, 0.4).unwrap().has_risen();
        assert!((trend(&[0.0; 4], 0.4).unwrap().standard_error - 0.05).abs() < 1e-12);
        assert!(has_risen(&[0.1, 0.1, 0.0, 0.3, 0.42]));
        assert!(!has_risen(&[0.1, 0.1, 0.9, 0.3, 0.38]));
        assert!(!has_risen(&[0.9, 0.9, 0.1, 0.1]));
    }

    #[test]
    fn a_constant_or_undefined_reward_has_not_risen() {
        assert!(trend(&[0.0, 0.0, 1.0], 0.1).is_none());
        assert!(!trend(&[1.0; 4], 0.0).unwrap().has_risen());
        assert!(!trend(&[0.0, 0.0, f64::NAN, 1.0], 0.1).unwrap().has_risen());
    }
}
