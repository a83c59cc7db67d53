//! Losses that differ from GRPO only in their aggregation, advantage or clip range.

use super::{Aggregation, Clip, Recipe, grpo};
use tina_config::Advantage;

/// TRL's "bnpo" averages over the tokens of a device's local batch. Here the local batch is the
/// group, so that the loss doesn't depend on micro-batching. The loss is averaged over each group's
/// tokens, then over groups.
pub(super) const BNPO: Recipe = Recipe {
    aggregation: Aggregation::GroupTokenMean,
    ..grpo::RECIPE
};

/// Dr. GRPO (arXiv 2503.20783, section 3): a sum that is divided by a constant (`masked_mean` by
/// `MAX_TOKENS` in the paper's listing), so a token counts the same in a short and in a long
/// completion. Advantages are not divided by the standard deviation, so prompts that are almost
/// always or almost never solved don't count more.
pub(super) const DR_GRPO: Recipe = Recipe {
    aggregation: Aggregation::Constant,
    advantage: Advantage::Unscaled,
    ..grpo::RECIPE
};

/// DAPO (arXiv 2503.14476, equation 8) averages over all tokens of the batch (section 3.3), and
/// uses clip-higher so that unlikely tokens can gain probability (3.1). Its other two parts are
/// dynamic sampling (3.2, `algorithm.max_resamples`) and the reward `soft_overlong` (3.4).
pub(super) const DAPO: Recipe = Recipe {
    aggregation: Aggregation::TokenMean,
    clip: Clip {
        low: 1.0 - 0.2,
        high: 1.0 + 0.28,
    },
    ..grpo::RECIPE
};

/// REINFORCE++ with baseline (arXiv 2501.03262, section 3.2) subtracts the group's mean from each
/// reward, normalises over the whole batch, and averages over all tokens. The paper uses a k2 KL
/// term in the loss (`algorithm.kl_estimator = "k2"`).
pub(super) const REINFORCE_PP: Recipe = Recipe {
    aggregation: Aggregation::TokenMean,
    advantage: Advantage::Whitened,
    ..grpo::RECIPE
};

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{batch, close, single},
        *,
    };
    use crate::advantage::advantages;

    #[test]
    fn bnpo_in_closed_form() {
        // The batch is one group with two completions, of 2 and 6 tokens.
        let (loss, gradients) = batch(&BNPO, &[(1.0, 2, 0.0), (-0.5, 6, 0.0)]);
        close(loss, (-2.0 + 3.0) / 8.0);
        close(gradients[0], -1.0 / 8.0);
        close(gradients[1], 0.5 / 8.0);
    }

    /// Two completions of one prompt, rewards 1 and 0, limit 10: advantages 1/2 and -1/2. The loss
    /// is -(1/2 * 2 tokens) / 20 + (1/2 * 6 tokens) / 20, and a token's gradient is -A * ratio /
    /// 20.
    #[test]
    fn dr_grpo_in_closed_form() {
        let (loss, gradients) = batch(&DR_GRPO, &[(0.5, 2, 0.0), (-0.5, 6, 0.0)]);
        close(loss, 2.0 / 20.0);
        close(gradients[0], -0.5 / 20.0);
        close(gradients[1], 0.5 / 20.0);
        let (loss, gradients) = batch(&DR_GRPO, &[(0.5, 2, 0.1), (-0.5, 6, 0.0)]);
        close(loss, (-0.1f64.exp() + 3.0) / 20.0);
        close(gradients[0], -0.5 * 0.1f64.exp() / 20.0);
    }

    #[test]
    fn dapo_in_closed_form() {
        let (loss, gradients) = batch(&DAPO, &[(1.0, 2, 0.0), (-0.5, 6, -0.1)]);
        close(loss, (-2.0 + 3.0 * (-0.1f64).exp()) / 8.0);
        close(gradients[0], -1.0 / 8.0);
        close(gradients[1], 0.5 * (-0.1f64).exp() / 8.0);
        let (loss, grad, clipped) = single(&DAPO, 1.0, 1.25);
        close(loss, -1.25);
        close(grad, -1.25);
        assert_eq!(clipped, 0);
        close(single(&DAPO, 1.0, 1.5).0, -1.28);
    }

    #[test]
    fn reinforce_pp_in_closed_form() {
        // The centred rewards are ±1/2 and ±1, so their unbiased std is sqrt(2.5 / 3).
        let rewards = [vec![Some(1.0), Some(0.0)], vec![Some(3.0), Some(1.0)]];
        let std = (2.5f64 / 3.0).sqrt() + 1e-4;
        let found = advantages(&rewards, REINFORCE_PP.advantage);
        close(found[0][0], 0.5 / std);
        close(found[1][1], -1.0 / std);
        let completions = [(found[0][0], 1, 0.0), (found[1][1], 3, 0.1)];
        let (loss, gradients) = batch(&REINFORCE_PP, &completions);
        close(loss, (-0.5 + 3.0 * 0.1f64.exp()) / std / 4.0);
        close(gradients[1], 0.1f64.exp() / std / 4.0);
    }
}
