//! DRO, direct reward optimisation (arXiv 2405.19107, equation 5, with the advantage in place of
//! reward minus value). For a token with new log-prob p and sampling log-prob q, the loss is
//!
//! ```text
//! -(A p - beta/2 (p - q)²)
//! ```
//!
//! The quadratic term keeps the policy close to the sampling policy, so no clipping is needed.

use super::Term;

/// Returns one token's DRO loss. `p` is its new log-prob, and `diff` is `p` minus its log-prob at
/// sampling.
pub(super) fn token(advantage: f64, diff: f64, p: f64, beta: f64) -> Term {
    Term {
        value: beta / 2.0 * diff.powi(2) - advantage * p,
        grad: beta * diff - advantage,
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::close, *};

    #[test]
    fn in_closed_form() {
        let term = token(2.0, 0.5, -1.0, 0.3);
        close(term.value, 0.15 * 0.25 + 2.0);
        close(term.grad, 0.15 - 2.0);
    }
}
