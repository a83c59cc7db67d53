//! GSPO (arXiv 2507.18071, equations 5 to 7). The importance ratio is computed and clipped per
//! sequence, because the reward is also given per sequence:
//!
//! ```text
//! -min(s A, clip(s, 1 - clip_low, 1 + clip_high) A),    s = exp(mean over tokens of (new - old))
//! ```
//!
//! For a completion of T tokens, the derivative of s with respect to each log-prob is s / T. The
//! clip range is orders of magnitude tighter than GRPO's (3e-4 and 4e-4 in section 5.1), because a
//! mean over many tokens varies less.

use super::{Aggregation, Clip, Objective, Recipe};
use tina_config::Advantage;

pub(super) const RECIPE: Recipe = Recipe {
    objective: Objective::SequenceClipped,
    aggregation: Aggregation::SequenceMean,
    advantage: Advantage::Group,
    clip: Clip {
        low: 1.0 - 3e-4,
        high: 1.0 + 4e-4,
    },
};

/// Returns the logarithm of GSPO's sequence-level importance ratio s, which is the mean of `diffs`
/// (new minus old log-probs). With a `mask`, only the selected tokens count.
///
/// All T tokens of a completion have the same loss term, so the derivative of their sum with
/// respect to one log-prob is -T (s / T) A. That is the derivative that
/// [`grpo::token`](super::grpo::token) returns for this mean.
pub(super) fn mean(diffs: &[f64], mask: Option<&[bool]>) -> f64 {
    let Some(mask) = mask else {
        return diffs.iter().sum::<f64>() / diffs.len().max(1) as f64;
    };
    let masked = diffs.iter().zip(mask).filter(|(_, counts)| **counts);
    let (sum, count) = masked.fold((0.0, 0), |(sum, count), (diff, _)| (sum + diff, count + 1));
    sum / f64::from(count.max(1))
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{close, completion},
        *,
    };

    #[test]
    fn in_closed_form() {
        // The ratio s = exp((2e-4 + 4e-4) / 2) is inside the clip range.
        let s = 3e-4f64.exp();
        let (loss, gradient, clipped) = completion(&RECIPE, 2.0, &[2e-4, 4e-4]);
        close(loss, -2.0 * s);
        close(gradient[0], -2.0 * s / 2.0);
        close(gradient[1], -2.0 * s / 2.0);
        assert_eq!(clipped, 0);
        // Two large token differences cancel in the sequence ratio, so nothing is clipped.
        let (_, gradient, clipped) = completion(&RECIPE, 1.0, &[0.5, -0.5]);
        close(gradient[0], -0.5);
        assert_eq!(clipped, 0);
        let (loss, gradient, clipped) = completion(&RECIPE, 1.0, &[0.5, -0.4]);
        close(loss, -1.0004);
        assert_eq!((gradient, clipped), (vec![0.0, 0.0], 2));
    }
}
