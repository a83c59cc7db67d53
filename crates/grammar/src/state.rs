//! An answer of a given form, token by token.

use llguidance::Matcher;
use tina_kernels::distribution::AllowedTokens;

use crate::GrammarError;

/// How far an answer of a given form is.
#[derive(Clone)]
pub struct GrammarState(pub(crate) Matcher);

impl std::fmt::Debug for GrammarState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FormState").finish_non_exhaustive()
    }
}

impl GrammarState {
    /// The tokens that may come next.
    pub fn allowed(&mut self) -> Result<AllowedTokens, GrammarError> {
        let allowed = self.0.compute_mask().map_err(GrammarError::new)?;
        Ok(AllowedTokens::from_bits(allowed.as_slice()))
    }

    /// Adds the next token of the answer.
    pub fn push(&mut self, token: u32) -> Result<(), GrammarError> {
        self.0.consume_token(token).map_err(GrammarError::new)
    }

    /// Whether the answer has its form and nothing can follow.
    pub fn is_complete(&self) -> bool {
        self.0.is_stopped() && !self.0.is_error()
    }
}
