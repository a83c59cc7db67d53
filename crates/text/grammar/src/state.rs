//! The per-sequence state of constrained decoding.

use llguidance::Matcher;
use tina_kernels::distribution::AllowedTokens;

use crate::GrammarError;

/// Tracks how much of its grammar a completion has matched so far.
#[derive(Clone)]
pub struct GrammarState(pub(crate) Matcher);

impl std::fmt::Debug for GrammarState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GrammarState").finish_non_exhaustive()
    }
}

impl GrammarState {
    /// Computes the mask of tokens that may come next.
    pub fn allowed(&mut self) -> Result<AllowedTokens, GrammarError> {
        let allowed = self.0.compute_mask().map_err(GrammarError::new)?;
        Ok(AllowedTokens::from_bits(allowed.as_slice()))
    }

    /// Advances the state by one generated token.
    pub fn push(&mut self, token: u32) -> Result<(), GrammarError> {
        self.0.consume_token(token).map_err(GrammarError::new)
    }

    /// Whether the completion matches the grammar and no further token is allowed.
    pub fn is_complete(&self) -> bool {
        self.0.is_stopped() && !self.0.is_error()
    }
}
