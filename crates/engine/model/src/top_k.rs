//! Next-token distributions that are reduced to k tokens and the rest of the vocabulary, which is
//! what distillation compares. A teacher's pass finds its top k tokens, and the student's pass
//! computes its own log-probs of the same tokens.

use tina_model_files::{ModelError, Result};

use crate::{AllowedTokens, Decoder, Distribution, SavedActivations, Target, TokenLogProb};

/// For each of several positions, k different tokens and k + 1 log-probs. The last is that of all
/// other tokens together. An impossible token has minus infinity, or a hugely negative number.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct TopK {
    pub k: usize,
    /// The shape is `[positions, k]`.
    pub tokens: Vec<u32>,
    /// The shape is `[positions, k + 1]`.
    pub logprobs: Vec<f32>,
}

impl TopK {
    pub fn new(k: usize) -> Self {
        Self {
            k,
            ..Self::default()
        }
    }

    pub fn positions(&self) -> usize {
        self.logprobs.len() / (self.k + 1)
    }

    pub fn tokens_at(&self, position: usize) -> &[u32] {
        &self.tokens[position * self.k..][..self.k]
    }

    pub fn logprobs_at(&self, position: usize) -> &[f32] {
        &self.logprobs[position * (self.k + 1)..][..self.k + 1]
    }

    /// Appends one or several positions.
    pub fn push(&mut self, tokens: &[u32], logprobs: &[f32]) {
        self.tokens.extend(tokens);
        self.logprobs.extend(logprobs);
    }

    /// Returns the given positions, in that order.
    pub fn select(&self, positions: impl IntoIterator<Item = usize>) -> Self {
        let mut selected = Self::new(self.k);
        for position in positions {
            selected.push(self.tokens_at(position), self.logprobs_at(position));
        }
        selected
    }

    /// Whether the lists have the shapes for this many positions.
    pub fn has_positions(&self, positions: usize) -> bool {
        self.k > 0
            && positions.checked_mul(self.k) == Some(self.tokens.len())
            && self.logprobs.len() == self.tokens.len() + positions
    }
}

/// What [`Decoder::top_k_log_probs`] computes at the row of each target.
#[derive(Clone, Copy, Debug)]
pub struct TopKRequest<'a> {
    pub targets: &'a [Target],
    /// The tokens that a grammar allows for each target. An empty list allows all tokens.
    pub allowed: &'a [AllowedTokens],
    /// The distribution of the targets' own log-probs and entropies.
    pub distribution: Distribution,
    /// The temperature of the k + 1 log-probs. They aren't truncated by top-p, top-k or min-p, because
    /// the student must also learn tokens that it doesn't sample yet.
    pub temperature: f32,
    pub k: usize,
    /// The k different tokens for each target, `[targets, k]`. `None` selects the likeliest, in an
    /// order that only depends on the logits.
    pub tokens: Option<&'a [u32]>,
}

impl Decoder {
    /// Returns the same as [`Decoder::constrained_log_probs`], and from the same logits the log-probs of
    /// k tokens and of the rest.
    ///
    /// A backward pass then takes the derivatives for all these log-probs in one list: first those of
    /// the targets, and then those of [`TopK::logprobs`].
    ///
    /// # Errors
    /// Fails if a row or a token doesn't exist, or if `k` doesn't fit the vocabulary or the tokens.
    pub fn top_k_log_probs(
        &self,
        saved: &mut SavedActivations,
        request: &TopKRequest<'_>,
    ) -> Result<(Vec<TokenLogProb>, TopK)> {
        self.check_targets(saved, request.targets)?;
        request.check(self.config().vocab_size)?;
        self.check_tokens(request.tokens.unwrap_or_default(), &[])?;

        let (scored, top_k) = self.backend.top_k_log_probs(&mut *saved.backend, request)?;
        saved.logprobs = Some(scored.len() + top_k.logprobs.len());
        Ok((scored, top_k))
    }
}

impl TopKRequest<'_> {
    fn check(&self, vocab_size: usize) -> Result<()> {
        let Self { k, temperature, .. } = *self;
        let targets = self.targets.len();
        let problem = if k == 0 || k > vocab_size {
            format!("the top {k} tokens of a vocabulary of {vocab_size}")
        } else if !(temperature.is_finite() && temperature > 0.0) {
            format!("the top tokens at temperature {temperature}")
        } else if self.tokens.is_some_and(|all| all.len() != targets * k) {
            format!("each of {targets} targets needs {k} tokens")
        } else {
            return Ok(());
        };
        Err(ModelError::OutOfRange(problem))
    }
}
