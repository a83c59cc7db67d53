//! Keys that follow from the model where the config leaves them unset. This crate opens no model: the coordinator
//! does, and says the values.

use super::RunConfig;

/// Longest completion where the model isn't known, in tokens.
const MAX_TOKENS: u32 = 512;
/// The tokens of a learning pass on a CPU, and the fewest on a GPU.
pub const MICRO_BATCH_TOKENS: u32 = 1024;

/// The values for a model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Derived {
    /// `learner.lr`
    pub lr: f64,
    /// `sampling.max_tokens`
    pub max_tokens: u32,
}

impl RunConfig {
    /// Sets those of the keys that the config leaves unset, and what follows from them in turn. Returns each as
    /// `key = value`.
    pub fn fill_unset(&mut self, derived: Derived) -> Vec<String> {
        let mut filled = Vec::new();
        if self.learner.lr.is_none() {
            self.learner.lr = Some(derived.lr);
            filled.push(format!("learner.lr = {:e}", derived.lr));
        }
        if self.sampling.max_tokens.is_none() {
            self.sampling.max_tokens = Some(derived.max_tokens);
            filled.push(format!("sampling.max_tokens = {}", derived.max_tokens));
        }
        self.fill_token_limits();
        filled
    }

    /// Fills in `eval.max_tokens` and the lengths that rewards compare with: they follow from `sampling.max_tokens`.
    pub fn fill_token_limits(&mut self) {
        let limit = self.max_tokens();
        self.eval.max_tokens.get_or_insert(limit);
        for reward in &mut self.reward {
            reward.kind.rule_mut().settle(u64::from(limit));
        }
    }

    /// The longest completion in training, in tokens.
    pub fn max_tokens(&self) -> u32 {
        self.sampling.max_tokens.unwrap_or(MAX_TOKENS)
    }

    /// The tokens of a learning pass. Unless the config sets them, a GPU with enough memory takes more.
    pub fn micro_batch_tokens(&self) -> u32 {
        self.learner
            .micro_batch_tokens
            .unwrap_or(MICRO_BATCH_TOKENS)
    }

    /// The longest completion in an evaluation, in tokens.
    pub fn eval_max_tokens(&self) -> u32 {
        self.eval.max_tokens.unwrap_or(self.max_tokens())
    }
}
