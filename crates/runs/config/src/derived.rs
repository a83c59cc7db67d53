//! Keys whose defaults depend on other keys, or on the model. This crate never opens a model, so the
//! coordinator computes those values and passes them in.

use super::{AlgorithmSection, Importance, RunConfig};

/// The default maximum completion length in tokens. It applies until a default has been derived
/// from the model.
const MAX_TOKENS: u32 = 512;
/// The default completion limit for a reasoning model, in tokens.
pub const REASONING_TOKENS: usize = 4096;
pub use tina_model_files::MICRO_BATCH_TOKENS;

/// The defaults that were derived from a model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Derived {
    /// The result of [`RunConfig::base_lr`].
    pub lr: f64,
    /// The default of `sampling.max_tokens`.
    pub max_tokens: u32,
}

impl AlgorithmSection {
    pub fn explores(&self) -> bool {
        self.self_imitation > 0.0 || self.entropy_bonus > 0.0
    }

    /// Returns the correction for off-policy tokens. Stale samples need one, or else clipping would
    /// count the updates since they were sampled against the present one.
    pub fn importance(&self) -> Importance {
        match self.importance {
            Some(importance) => importance,
            None if self.max_staleness > 0 => Importance::Token,
            None => Importance::None,
        }
    }
}

impl RunConfig {
    /// Sets each unset config key that has a model-derived default, and updates the keys that
    /// depend on it. Returns each applied default as `key = value`.
    pub fn fill_unset(&mut self, derived: Derived) -> Vec<String> {
        let mut filled = Vec::new();
        if self.learner.lr.is_none() {
            filled.extend(self.fill_learning_rates(derived.lr));
        }
        if self.sampling.max_tokens.is_none() {
            self.sampling.max_tokens = Some(derived.max_tokens);
            filled.push(format!("sampling.max_tokens = {}", derived.max_tokens));
        }
        self.fill_token_limits();
        filled
    }

    /// Derives `eval.max_tokens` and the length limits of rewards from `sampling.max_tokens`.
    pub fn fill_token_limits(&mut self) {
        let limit = self.max_tokens();
        self.eval.max_tokens.get_or_insert(limit);
        for reward in &mut self.reward {
            reward.kind.rule_mut().apply_defaults(u64::from(limit));
        }
    }

    /// Returns the maximum length of a training completion, in tokens.
    pub fn max_tokens(&self) -> u32 {
        self.sampling.max_tokens.unwrap_or(MAX_TOKENS)
    }

    /// Returns the micro-batch size in tokens. If the config doesn't set it, the learner may choose
    /// a larger size on a GPU with enough memory.
    pub fn micro_batch_tokens(&self) -> u32 {
        self.learner
            .micro_batch_tokens
            .unwrap_or(MICRO_BATCH_TOKENS)
    }

    /// Returns the maximum length of an evaluation completion, in tokens.
    pub fn eval_max_tokens(&self) -> u32 {
        self.eval.max_tokens.unwrap_or(self.max_tokens())
    }
}
