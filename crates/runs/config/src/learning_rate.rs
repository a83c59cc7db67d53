//! The defaults of the learning rates and of their schedules. `docs/configuration.md` states the rules,
//! and `bench/results/ablations.md` has the comparisons.

use tina_model_files::LoraConfig;

use crate::RunConfig;

/// The best learning rate measured for a model with hidden size [`MEASURED_WIDTH`] and LoRA alpha
/// [`MEASURED_ALPHA`].
const MEASURED_LR: f64 = 1.5e-4;
const MEASURED_WIDTH: f64 = 576.0;
const MEASURED_ALPHA: f64 = 128.0;

/// At the full rate, the first RL steps can undo most of an adapter's earlier training.
const TRAINED_ADAPTER_LR_DIVISOR: f64 = 3.0;

/// Caps the extrapolated learning rate for models smaller than the measured ones.
const HIGHEST_LR: f64 = 1e-3;

/// The longest default warm-up of SFT on a trained adapter.
const MAX_SFT_WARMUP_STEPS: u64 = 15;

/// The defaults of these keys follow from the number of steps.
pub const SCHEDULE_KEYS: [&str; 2] = ["learner.schedule_steps", "learner.warmup_steps"];

impl RunConfig {
    /// Returns the default of `learner.lr` for a new adapter, from which the other defaults follow.
    ///
    /// Wider models need a lower learning rate. The size of a LoRA update grows with `alpha` but not
    /// with the rank, because each of the `rank` directions is scaled by `alpha / rank`.
    pub fn base_lr(&self, hidden_size: usize) -> f64 {
        let lora = LoraConfig::from(&self.lora);
        let alpha = f64::from(lora.scale()) * lora.rank as f64;
        let lr =
            MEASURED_LR * (MEASURED_WIDTH / hidden_size as f64).powf(1.5) * MEASURED_ALPHA / alpha;
        rounded(lr.min(HIGHEST_LR))
    }

    /// Sets `learner.lr`, and `sft.lr` if its default would follow a lowered `learner.lr`.
    ///
    /// A run with only SFT steps gets the lower rate too, because `--resume` may add RL steps to
    /// it, and keeps its rates.
    pub(crate) fn fill_learning_rates(&mut self, base_lr: f64) -> Vec<String> {
        let trained_adapter_lr = rounded(base_lr / TRAINED_ADAPTER_LR_DIVISOR);
        let has_sft = self.has_sft();
        let is_rate_of_sft = has_sft && self.sft.shared_schedule;
        let lr = if self.is_trained_before_rl() && !is_rate_of_sft {
            trained_adapter_lr
        } else if self.explores() && !is_rate_of_sft {
            // The policy must stay diverse until it has sampled its rare solutions.
            base_lr / 2.0
        } else {
            base_lr
        };
        let mut filled = vec![format!("learner.lr = {lr:e}")];
        self.learner.lr = Some(lr);

        if has_sft && !is_rate_of_sft && self.sft.lr.is_none() {
            let initial_lr = if self.lora.init_from.is_some() {
                trained_adapter_lr
            } else {
                base_lr
            };
            // The product of decimal fractions is inexact, and the stored config should be readable.
            let product = self.sft_lr_factor() * initial_lr;
            let sft_lr = format!("{product:.6e}").parse().unwrap_or(product);
            filled.push(format!("sft.lr = {sft_lr:e}"));
            self.sft.lr = Some(sft_lr);
        }
        filled
    }

    /// Returns the steps of SFT's learning-rate warm-up. A trained adapter needs some, because the first
    /// update of a new optimiser moves every weight by the full rate, however small its gradient is.
    pub fn sft_warmup_steps(&self) -> u64 {
        if let Some(steps) = self.sft.warmup_steps {
            return steps;
        }
        if self.lora.init_from.is_none() || self.sft.shared_schedule {
            return 0;
        }
        self.sft.steps.div_ceil(2).min(MAX_SFT_WARMUP_STEPS)
    }

    /// The peak learning rate of the SFT steps.
    pub fn sft_lr(&self) -> f64 {
        let default = self.sft_lr_factor() * self.learner.lr.unwrap_or(0.0);
        self.sft.lr.unwrap_or(default)
    }

    /// A learning rate that decays can have a higher peak than a constant learning rate.
    fn sft_lr_factor(&self) -> f64 {
        if self.sft.min_lr_ratio < 1.0 {
            10.0
        } else {
            2.0
        }
    }

    /// Returns the number of steps before the learning-rate schedule of `[learner]` starts.
    pub fn schedule_start(&self) -> u64 {
        if self.sft.shared_schedule {
            0
        } else {
            self.sft.steps
        }
    }

    pub(crate) fn fill_schedule(&mut self) {
        let rest = self.default_schedule_steps();
        let schedule = *self.learner.schedule_steps.get_or_insert(rest);
        self.learner
            .warmup_steps
            .get_or_insert(default_warmup_steps(schedule));
    }

    fn default_schedule_steps(&self) -> u64 {
        self.run.steps.saturating_sub(self.schedule_start()).max(1)
    }

    /// Whether `key` is one of the learning-rate schedule, and has the value that the run's length gives it.
    pub fn follows_length(&self, key: &str) -> bool {
        let learner = &self.learner;
        match key {
            "learner.schedule_steps" => {
                learner.schedule_steps == Some(self.default_schedule_steps())
            }
            "learner.warmup_steps" => {
                learner.warmup_steps == learner.schedule_steps.map(default_warmup_steps)
            }
            _ => false,
        }
    }
}

fn default_warmup_steps(schedule_steps: u64) -> u64 {
    schedule_steps / 10
}

/// Rounds to two significant digits.
fn rounded(value: f64) -> f64 {
    format!("{value:.1e}").parse().unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn base_lr(hidden_size: usize, rank: usize, alpha: f64) -> f64 {
        let text = format!(
            "run.name = 't'\nmodel.source = 'hf:a/b'\nlora = {{ rank = {rank}, alpha = {alpha:?} }}"
        );
        RunConfig::from_toml(&text).unwrap().base_lr(hidden_size)
    }

    #[test]
    fn the_learning_rate_falls_with_width_and_alpha_and_not_with_rank() {
        assert_eq!(base_lr(576, 32, 128.0), MEASURED_LR);
        assert_eq!(base_lr(576, 1, 128.0), MEASURED_LR);
        assert_eq!(base_lr(4 * 576, 32, 128.0), rounded(MEASURED_LR / 8.0));
        assert_eq!(base_lr(576, 32, 256.0), rounded(MEASURED_LR / 2.0));
        assert_eq!(base_lr(8, 32, 128.0), HIGHEST_LR);
    }
}
