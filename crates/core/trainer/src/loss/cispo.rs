//! CISPO (MiniMax-M1, arXiv 2506.13585, equations 4 and 5): REINFORCE with a clipped importance
//! weight that has no gradient of its own,
//!
//! ```text
//! -sg(min(r, 1 + clip_high)) A log new,    r = exp(new - old)
//! ```
//!
//! Clipping therefore only down-weights a token's gradient and never zeroes it. This matters for
//! the rare tokens that steer reasoning ("however", "wait"), which PPO's clipping drops first.
//! There is no lower bound. The loss is a mean over all tokens of the batch.

use super::{Aggregation, Clip, Objective, Recipe, Term};
use tina_config::Advantage;

pub(super) const RECIPE: Recipe = Recipe {
    objective: Objective::WeightClipped,
    aggregation: Aggregation::TokenMean,
    advantage: Advantage::Group,
    clip: Clip {
        low: 0.0,
        high: 1.0 + 4.0,
    },
};

/// Returns one token's loss, and whether its importance weight was clipped.
pub(super) fn token(advantage: f64, diff: f64, new: f64, clip: Clip) -> (Term, bool) {
    let ratio = diff.exp();
    let weight = clip.apply(ratio);
    let grad = -weight * advantage;
    let value = grad * new;
    (Term { value, grad }, weight != ratio)
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{close, single},
        *,
    };

    #[test]
    fn in_closed_form() {
        // The helper `single` uses an old log-prob of 0, so the new log-prob is the logarithm of
        // the importance ratio.
        let (loss, grad, clipped) = single(&RECIPE, 2.0, 0.5);
        close(loss, -0.5 * 2.0 * 0.5f64.ln());
        close(grad, -1.0);
        assert_eq!(clipped, 0);
        let (loss, grad, clipped) = single(&RECIPE, 2.0, 8.0);
        close(loss, -5.0 * 2.0 * 8f64.ln());
        close(grad, -10.0);
        assert_eq!(clipped, 1);
    }
}
