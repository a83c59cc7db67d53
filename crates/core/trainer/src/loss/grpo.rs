//! GRPO (DeepSeekMath, arXiv 2402.03300, equation 3, with PPO's clipping from arXiv 1707.06347,
//! equation 7). The loss of a token is
//!
//! ```text
//! -min(r A, clip(r, 1 - clip_low, 1 + clip_high) A),    r = exp(new - old)
//! ```
//!
//! It is averaged over each completion's tokens, then over completions. The advantage A is
//! normalised within its group.

use super::{Aggregation, Clip, Objective, Recipe, Term};
use tina_config::Advantage;

pub(super) const RECIPE: Recipe = Recipe {
    objective: Objective::Clipped,
    aggregation: Aggregation::SequenceMean,
    advantage: Advantage::Group,
    clip: Clip {
        low: 1.0 - 0.2,
        high: 1.0 + 0.2,
    },
};

/// Returns one token's loss for `diff = new - old`, and whether clipping zeroed its gradient.
pub(super) fn token(advantage: f64, diff: f64, clip: Clip) -> (Term, bool) {
    let ratio = diff.exp();
    let clipped = clip.apply(ratio);
    if clipped * advantage < ratio * advantage {
        let value = -clipped * advantage;
        (Term { value, grad: 0.0 }, true)
    } else {
        let value = -ratio * advantage;
        let grad = value;
        (Term { value, grad }, false)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::single, *};

    #[test]
    fn on_policy_the_loss_is_minus_the_advantage_and_so_is_the_gradient() {
        assert_eq!(single(&RECIPE, 1.5, 1.0), (-1.5, -1.5, 0));
    }

    #[test]
    fn a_good_token_is_clipped_above_and_a_bad_one_below_and_only_there() {
        for (advantage, ratio, loss, grad, clipped) in [
            (2.0, 1.5, -2.4, 0.0, 1),
            (2.0, 0.5, -1.0, -1.0, 0),
            (-2.0, 0.5, 1.6, 0.0, 1),
            (-2.0, 1.5, 3.0, 3.0, 0),
        ] {
            let found = single(&RECIPE, advantage, ratio);
            assert!(
                (found.0 - loss).abs() < 1e-6 && (found.1 - grad).abs() < 1e-6,
                "{found:?}"
            );
            assert_eq!(found.2, clipped);
        }
    }
}
