//! The learning rate schedule: linear warm-up, then cosine or linear decay to a minimum.

use std::f64::consts::PI;

use tina_config::{Decay, LearnerSection};

/// Returns the learning rate for `step`. Steps are counted from 0, so step 0 turns policy version 0
/// into version 1.
///
/// During warm-up the rate is `lr * (step + 1) / (warmup_steps + 1)`, so even the first step has a
/// non-zero rate, or `lr * step / warmup_steps` with `warmup_from_zero`. The decay ends at step
/// `schedule_steps`. If `schedule_steps` is 0, there is no decay.
pub(crate) fn lr(config: &LearnerSection, step: u64) -> f64 {
    // `Settings::from_spec` rejects a run without a learning rate.
    let highest = config.lr.unwrap_or(0.0);
    let warmup_steps = config.warmup_steps.unwrap_or(0);
    let schedule_steps = config.schedule_steps.unwrap_or(0);
    if step < warmup_steps {
        let offset = u64::from(!config.warmup_from_zero);
        return highest * (step + offset) as f64 / (warmup_steps + offset) as f64;
    }
    if schedule_steps == 0 {
        return highest;
    }
    let progress = match schedule_steps.saturating_sub(warmup_steps) {
        0 => 1.0,
        span => ((step - warmup_steps) as f64 / span as f64).min(1.0),
    };
    let remaining = match config.decay {
        Decay::Cosine => 0.5 * (1.0 + (PI * progress).cos()),
        Decay::Linear => 1.0 - progress,
    };
    highest * (config.min_lr_ratio + (1.0 - config.min_lr_ratio) * remaining)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    fn close(actual: f64, expected: f64) {
        assert!((actual - expected).abs() < 1e-15, "{actual} != {expected}");
    }

    /// Builds a schedule from its peak learning rate, warm-up steps and total steps.
    fn schedule(highest: f64, warmup_steps: u64, schedule_steps: u64) -> impl Fn(u64) -> f64 {
        let config = LearnerSection {
            lr: Some(highest),
            min_lr_ratio: 0.1,
            warmup_steps: Some(warmup_steps),
            schedule_steps: Some(schedule_steps),
            ..testing::config().learner
        };
        move |step| lr(&config, step)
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
        let config = LearnerSection {
            lr: Some(1.0),
            decay: Decay::Linear,
            min_lr_ratio: 0.0,
            warmup_steps: Some(2),
            warmup_from_zero: true,
            schedule_steps: Some(6),
            ..testing::config().learner
        };
        let rates = [0, 1, 2, 3, 4, 5, 6].map(|step| lr(&config, step));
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
