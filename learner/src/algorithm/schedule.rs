//! The learning rate of each step. SFT has its own schedule, unless it shares that of RL.

use std::f64::consts::PI;

use tina_config::{Decay, RunConfig};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Schedule {
    pub(crate) peak_lr: f64,
    pub(crate) warmup_steps: u64,
    warmup_from_zero: bool,
    /// The decay ends at this step. With 0 there is no decay.
    pub(crate) schedule_steps: u64,
    decay: Decay,
    min_lr_ratio: f64,
    sft: SftSchedule,
}

/// A linear warm-up multiplied by a linear decay.
#[derive(Clone, Debug, PartialEq)]
struct SftSchedule {
    /// This is 0 if SFT shares the schedule of RL.
    steps: u64,
    peak_lr: f64,
    warmup_steps: u64,
    min_lr_ratio: f64,
}

impl Schedule {
    pub(crate) fn new(config: &RunConfig) -> Self {
        let learner = &config.learner;
        Self {
            // `Settings::from_spec` rejects a run without a learning rate.
            peak_lr: learner.lr.unwrap_or(0.0),
            warmup_steps: learner.warmup_steps.unwrap_or(0),
            warmup_from_zero: learner.warmup_from_zero,
            schedule_steps: learner.schedule_steps.unwrap_or(0),
            decay: learner.decay,
            min_lr_ratio: learner.min_lr_ratio,
            sft: SftSchedule {
                steps: config.schedule_start(),
                peak_lr: config.sft_lr(),
                warmup_steps: config.sft_warmup_steps(),
                min_lr_ratio: config.sft.min_lr_ratio,
            },
        }
    }

    /// Takes what `tina control update` can change from `updated`.
    pub(crate) fn update(&mut self, updated: &Self) {
        self.peak_lr = updated.peak_lr;
        self.warmup_steps = updated.warmup_steps;
        self.schedule_steps = updated.schedule_steps;
        self.sft.peak_lr = updated.sft.peak_lr;
    }

    /// Returns the learning rate of the step that starts from the policy version `version`.
    ///
    /// RL has a linear warm-up, and then a cosine or linear decay to a minimum. Even its first step
    /// has a non-zero rate, unless `warmup_from_zero` is set.
    pub(crate) fn lr(&self, version: u64) -> f64 {
        let Some(step) = version.checked_sub(self.sft.steps) else {
            return self.sft.lr(version);
        };
        if step < self.warmup_steps {
            let offset = u64::from(!self.warmup_from_zero);
            return self.peak_lr * (step + offset) as f64 / (self.warmup_steps + offset) as f64;
        }
        if self.schedule_steps == 0 {
            return self.peak_lr;
        }

        let progress = match self.schedule_steps.saturating_sub(self.warmup_steps) {
            0 => 1.0,
            span => ((step - self.warmup_steps) as f64 / span as f64).min(1.0),
        };
        let remaining = match self.decay {
            Decay::Cosine => 0.5 * (1.0 + (PI * progress).cos()),
            Decay::Linear => 1.0 - progress,
        };
        self.peak_lr * (self.min_lr_ratio + (1.0 - self.min_lr_ratio) * remaining)
    }
}

impl SftSchedule {
    fn lr(&self, step: u64) -> f64 {
        let progress = step as f64 / (self.steps - 1).max(1) as f64;
        let ramp = (step + 1) as f64 / (self.warmup_steps + 1) as f64;
        ramp.min(1.0) * self.peak_lr * (1.0 - (1.0 - self.min_lr_ratio) * progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    fn close(actual: f64, expected: f64) {
        assert!((actual - expected).abs() < 1e-15, "{actual} != {expected}");
    }

    /// Builds a schedule from its peak learning rate, warm-up steps and total steps.
    fn schedule(peak_lr: f64, warmup_steps: u64, schedule_steps: u64) -> impl Fn(u64) -> f64 {
        let mut config = testing::config();
        config.learner.lr = Some(peak_lr);
        config.learner.min_lr_ratio = 0.1;
        config.learner.warmup_steps = Some(warmup_steps);
        config.learner.schedule_steps = Some(schedule_steps);
        let schedule = Schedule::new(&config);
        move |step| schedule.lr(step)
    }

    #[test]
    fn the_sft_learning_rate_rises_during_its_ramp() {
        let mut config = testing::config();
        config.sft.steps = 12;
        config.sft.warmup_steps = Some(3);
        config.sft.lr = Some(1.0);
        config.sft.min_lr_ratio = 1.0;
        let settings = crate::settings::TrainSettings::new(config, Vec::new());
        let rates = [0, 1, 2, 3, 11].map(|version| settings.optimizer(version).lr());
        assert_eq!(rates, [0.25, 0.5, 0.75, 1.0, 1.0]);
    }

    #[test]
    fn the_warm_up_is_linear_and_loses_no_step() {
        let lr = schedule(1e-3, 4, 14);
        close(lr(0), 2e-4);
        close(lr(1), 4e-4);
        close(lr(3), 8e-4);
        close(lr(4), 1e-3);
    }

    #[test]
    fn the_cosine_falls_to_the_floor_and_stays_there() {
        let lr = schedule(1e-3, 4, 14);
        close(lr(9), 1e-3 * 0.55);
        // Step 6 is a fifth of the way through the decay, and cos(pi / 5) = (1 + sqrt 5) / 4.
        let cosine = 0.5 * (1.0 + (1.0 + 5f64.sqrt()) / 4.0);
        close(lr(6), 1e-3 * (0.1 + 0.9 * cosine));
        close(lr(14), 1e-4);
        close(lr(1_000_000), 1e-4);
    }

    /// The Open-RS2 run has 1500 steps, a tenth of them warm-up, and was stopped at step 850. The
    /// expected values come from `cosine_with_min_lr` in `transformers`.
    #[test]
    fn the_papers_schedule() {
        let lr = schedule(1e-6, 150, 1500);
        for (step, expected) in [(150, 1e-6), (450, 8.947e-7), (850, 5.238e-7), (1500, 1e-7)] {
            assert!((lr(step) - expected).abs() < 1e-10, "{step}: {}", lr(step));
        }
    }

    /// The expected values are those of `get_linear_schedule_with_warmup(2, 6)` in `transformers`.
    #[test]
    fn linear_decay_with_a_warm_up_from_zero_is_that_of_transformers() {
        let mut config = testing::config();
        config.learner.lr = Some(1.0);
        config.learner.decay = Decay::Linear;
        config.learner.min_lr_ratio = 0.0;
        config.learner.warmup_steps = Some(2);
        config.learner.warmup_from_zero = true;
        config.learner.schedule_steps = Some(6);
        let rates = [0, 1, 2, 3, 4, 5, 6].map(|step| Schedule::new(&config).lr(step));
        assert_eq!(rates, [0.0, 0.5, 1.0, 0.75, 0.5, 0.25, 0.0]);
    }

    #[test]
    fn without_schedule_steps_the_rate_stays_after_the_warm_up() {
        let lr = schedule(1e-3, 4, 0);
        close(lr(0), 2e-4);
        close(lr(1_000), 1e-3);
    }

    #[test]
    fn a_schedule_no_longer_than_its_warm_up_goes_straight_to_the_floor() {
        let lr = schedule(1e-3, 4, 3);
        close(lr(3), 8e-4);
        close(lr(4), 1e-4);
    }
}
