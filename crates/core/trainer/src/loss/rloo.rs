//! RLOO (Ahmadian et al., arXiv 2402.14740, equation 8) is REINFORCE on whole completions, with the
//! mean reward of the group's other completions as the baseline:
//!
//! ```text
//! -(R_i - mean of R_j, j != i) log new(completion)
//! ```
//!
//! The loss is summed over each completion's tokens and averaged over completions. There is no
//! clipping, so only `algorithm.importance` corrects for off-policy tokens.

use super::{Aggregation, Clip, Objective, Recipe, Term};
use tina_config::Advantage;

pub(super) const RECIPE: Recipe = Recipe {
    objective: Objective::LogProb,
    aggregation: Aggregation::SequenceSum,
    advantage: Advantage::LeaveOneOut,
    clip: Clip::NONE,
};

/// Returns one token's REINFORCE loss, given its advantage and its new log-prob.
pub(super) fn token(advantage: f64, new: f64) -> Term {
    Term {
        value: -advantage * new,
        grad: -advantage,
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{batch, close},
        *,
    };

    #[test]
    fn in_closed_form() {
        // Rewards 1 and 0 give advantages 1 and -1. `batch` uses sampling log-probs of -1.
        let (loss, gradients) = batch(&RECIPE, &[(1.0, 2, 0.0), (-1.0, 3, 0.5)]);
        close(loss, (2.0 - 3.0 * 0.5) / 2.0);
        close(gradients[0], -1.0 / 2.0);
        close(gradients[1], 1.0 / 2.0);
    }
}
