//! Group-relative advantages, which compare a completion's reward with the other completions of its
//! prompt.
//!
//! - [`Advantage::Group`]: `A = (r - mean) / (std + 1e-4)` with the unbiased standard deviation:
//!   GRPO (DeepSeekMath, arXiv 2402.03300, section 4.1.2), with the constants of TRL 0.15.2, which
//!   Tina's recipe is built on.
//! - [`Advantage::Unscaled`]: `A = r - mean`: dividing by the standard deviation gives prompts that
//!   are almost always, or almost never, solved more weight than others (Dr. GRPO: Liu et al.,
//!   arXiv 2503.20783, section 3).
//! - [`Advantage::Batch`]: `A = (r - mean) / (std + 1e-4)` with the mean of the group and the
//!   standard deviation of all rewards of the batch, which a few completions can't throw off (Liu
//!   et al., arXiv 2508.08221, section 4.1; TRL's `scale_rewards = "batch"`).
//! - [`Advantage::LeaveOneOut`]: `A = r - mean of the others`, which is `n / (n - 1)` times the
//!   distance from the mean: RLOO (arXiv 2402.14740, equation 8).
//! - [`Advantage::Whitened`]: `r - mean` of the group, divided by the standard deviation of these
//!   differences over the batch (their mean is 0): REINFORCE++ with baseline (arXiv 2501.03262,
//!   section 3.2).
//! - [`Advantage::WhitenedLeaveOneOut`]: the leave-one-out advantages, divided by their standard
//!   deviation over the batch: TRL's RLOO with `normalize_advantages`. It differs from `Whitened`
//!   if rewards are nearly equal, or if groups have different numbers of scored completions.
//! - [`Advantage::MaxRl`]: `A = (r - mean) / (mean - min)`. For rewards of 0 and 1, this is MaxRL's
//!   `(r - mean) / mean` (arXiv 2602.02710), the gradient of the logarithm of the pass rate. Measuring
//!   from the group's minimum keeps `A` between -1 and `n - 1` for any reward, even a negative one.

use tina_config::Advantage;

/// The epsilon that is added to the standard deviation, so that nearly equal rewards don't give
/// huge advantages.
const STD_EPSILON: f64 = 1e-4;

/// Computes the advantage of every completion in a batch, by the formulas in the module
/// documentation. Means and standard deviations only include scored completions.
///
/// `rewards` is indexed by group, then by completion. An unscored completion (`None`) gets
/// advantage 0. If a group has fewer than two scored completions, or their rewards are all equal,
/// all its advantages are exactly 0.
pub fn advantages(rewards: &[Vec<Option<f64>>], scale: Advantage) -> Vec<Vec<f64>> {
    let divisor = batch_divisor(rewards, scale);
    rewards
        .iter()
        .map(|group| advantages_in_group(group, scale, divisor))
        .collect()
}

/// Returns the value by which all advantages in the batch are divided. It is 1 unless `scale`
/// normalises over the whole batch.
fn batch_divisor(rewards: &[Vec<Option<f64>>], scale: Advantage) -> f64 {
    match scale {
        Advantage::Group | Advantage::Unscaled | Advantage::LeaveOneOut | Advantage::MaxRl => 1.0,
        Advantage::Batch => {
            let all: Vec<f64> = rewards
                .iter()
                .flat_map(|group| scored_rewards(group))
                .collect();
            std(&all) + STD_EPSILON
        }
        Advantage::Whitened | Advantage::WhitenedLeaveOneOut => {
            let mut centred = Vec::new();
            for group in rewards {
                let scored = scored_rewards(group);
                // TRL's RLOO leaves out a group with one scored completion, which has no baseline.
                if scale == Advantage::WhitenedLeaveOneOut && scored.len() < 2 {
                    continue;
                }
                let baseline = mean(&scored);
                let divisor = group_divisor(&scored, scale);
                centred.extend(scored.iter().map(|reward| (reward - baseline) / divisor));
            }
            std(&centred) + STD_EPSILON
        }
    }
}

/// Returns the value by which the distances of a group's rewards from their mean are divided.
fn group_divisor(scored: &[f64], scale: Advantage) -> f64 {
    match scale {
        Advantage::Group => std(scored) + STD_EPSILON,
        Advantage::MaxRl => {
            let lowest = scored.iter().copied().fold(f64::INFINITY, f64::min);
            // Rewards that differ only by rounding must not get full advantages.
            (mean(scored) - lowest).max(STD_EPSILON)
        }
        Advantage::LeaveOneOut | Advantage::WhitenedLeaveOneOut => {
            (scored.len() - 1) as f64 / scored.len() as f64
        }
        Advantage::Unscaled | Advantage::Batch | Advantage::Whitened => 1.0,
    }
}

fn advantages_in_group(group: &[Option<f64>], scale: Advantage, batch_divisor: f64) -> Vec<f64> {
    let scored = scored_rewards(group);
    // Equal rewards are detected by comparison, because their mean may differ from them by a
    // rounding error, which the division by 1e-4 would amplify into a learning signal.
    if scored.len() < 2 || scored.iter().all(|reward| *reward == scored[0]) {
        return vec![0.0; group.len()];
    }
    let baseline = mean(&scored);
    let divisor = group_divisor(&scored, scale) * batch_divisor;
    group
        .iter()
        .map(|reward| reward.map_or(0.0, |reward| (reward - baseline) / divisor))
        .collect()
}

fn scored_rewards(group: &[Option<f64>]) -> Vec<f64> {
    group.iter().flatten().copied().collect()
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

/// Returns the unbiased standard deviation, or 0 for fewer than two values.
fn std(values: &[f64]) -> f64 {
    if values.len() < 2 {
        return 0.0;
    }
    let mean = mean(values);
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    (squares / (values.len() - 1) as f64).sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group_advantages(rewards: &[Option<f64>], scale: Advantage) -> Vec<f64> {
        advantages(&[rewards.to_vec()], scale).remove(0)
    }

    fn close(actual: &[f64], expected: &[f64]) {
        assert_eq!(actual.len(), expected.len());
        for (a, e) in actual.iter().zip(expected) {
            assert!((a - e).abs() < 1e-12, "{actual:?} != {expected:?}");
        }
    }

    #[test]
    fn rewards_are_centred_and_divided_by_the_unbiased_std() {
        // The mean is 0.25 and the squared deviations sum to 0.75, so the std is sqrt(0.75 / 3) =
        // 0.5.
        let advantages = group_advantages(
            &[Some(1.0), Some(0.0), Some(0.0), Some(0.0)],
            Advantage::Group,
        );
        close(
            &advantages,
            &[
                0.75 / 0.5001,
                -0.25 / 0.5001,
                -0.25 / 0.5001,
                -0.25 / 0.5001,
            ],
        );
    }

    #[test]
    fn maxrl_divides_by_the_pass_rate_on_any_scale() {
        for (low, high) in [(0.0, 1.0), (-1.0, 1.0), (5.0, 14.0), (-3.0, -2.5)] {
            let rewards = [Some(high), Some(low), None, Some(low), Some(low)];
            close(
                &group_advantages(&rewards, Advantage::MaxRl),
                &[3.0, -1.0, 0.0, -1.0, -1.0],
            );
        }
        let rounded = group_advantages(&[Some(0.1 + 0.2), Some(0.3)], Advantage::MaxRl);
        close(&rounded, &[0.0, 0.0]);
    }

    #[test]
    fn unscaled_rewards_are_centred_and_no_more() {
        let rewards = [Some(1.0), None, Some(0.0), Some(0.25), Some(0.25)];
        let advantages = group_advantages(&rewards, Advantage::Unscaled);
        assert_eq!(advantages, [0.625, 0.0, -0.375, -0.125, -0.125]);
        assert_eq!(
            group_advantages(&[Some(0.1); 3], Advantage::Unscaled),
            vec![0.0; 3]
        );
    }

    #[test]
    fn leave_one_out_subtracts_the_mean_of_the_other_rewards() {
        let rewards = [Some(1.0), Some(0.0), None, Some(0.5)];
        let found = group_advantages(&rewards, Advantage::LeaveOneOut);
        close(&found, &[1.0 - 0.25, 0.0 - 0.75, 0.0, 0.5 - 0.5]);
    }

    #[test]
    fn batch_scaling_divides_by_the_std_of_rewards_or_of_centred_rewards() {
        let rewards = [
            vec![Some(1.0), Some(0.0)],
            vec![Some(3.0), Some(1.0)],
            vec![Some(2.0); 2],
        ];
        // The squared deviations sum to 5.5 from the batch mean of 1.5, and to 2.5 from the group
        // means.
        for (scale, std) in [
            (Advantage::Batch, (5.5f64 / 5.0).sqrt()),
            (Advantage::Whitened, (2.5f64 / 5.0).sqrt()),
        ] {
            let divisor = std + STD_EPSILON;
            let found = advantages(&rewards, scale);
            close(&found[0], &[0.5 / divisor, -0.5 / divisor]);
            close(&found[1], &[1.0 / divisor, -1.0 / divisor]);
            assert_eq!(found[2], [0.0, 0.0], "{scale:?}");
        }
    }

    #[test]
    fn whitened_leave_one_out_adds_epsilon_to_the_std_of_the_leave_one_out_advantages() {
        // The leave-one-out advantages are 1e-4 and -1e-4, so their std is sqrt(2) * 1e-4.
        let found = group_advantages(&[Some(1e-4), Some(0.0)], Advantage::WhitenedLeaveOneOut);
        let expected = 1.0 / (2f64.sqrt() + 1.0);
        close(&found, &[expected, -expected]);
    }

    #[test]
    fn whitened_leave_one_out_uses_the_number_of_scored_completions_of_each_group() {
        let rewards = [
            vec![Some(1.0), Some(0.0), Some(0.0)],
            vec![Some(1.0), None, Some(0.0)],
            vec![Some(5.0), None, None],
            vec![None; 3],
        ];
        // The five leave-one-out advantages are 1, -0.5, -0.5, 1 and -1. Their squares sum to 3.5.
        let divisor = (3.5f64 / 4.0).sqrt() + STD_EPSILON;
        let found = advantages(&rewards, Advantage::WhitenedLeaveOneOut);
        close(&found[0], &[1.0 / divisor, -0.5 / divisor, -0.5 / divisor]);
        close(&found[1], &[1.0 / divisor, 0.0, -1.0 / divisor]);
        assert_eq!(found[2..], [[0.0; 3]; 2]);
    }

    #[test]
    fn a_completion_that_is_unscored_changes_nothing_for_the_others() {
        let without = group_advantages(&[Some(2.0), Some(0.0), Some(1.0)], Advantage::Group);
        let with = group_advantages(&[Some(2.0), None, Some(0.0), Some(1.0)], Advantage::Group);
        close(&without, &[1.0 / 1.0001, -1.0 / 1.0001, 0.0]);
        close(&with, &[without[0], 0.0, without[1], without[2]]);
    }

    #[test]
    fn equal_rewards_have_exactly_no_signal() {
        assert_eq!(
            group_advantages(&[Some(0.1); 3], Advantage::Group),
            vec![0.0; 3]
        );
        assert_eq!(
            group_advantages(&[Some(0.7), None, Some(0.7)], Advantage::Group),
            vec![0.0; 3]
        );
    }

    #[test]
    fn fewer_than_two_scored_completions_have_no_signal() {
        assert_eq!(
            group_advantages(&[Some(3.0), None, None], Advantage::Group),
            vec![0.0; 3]
        );
        assert_eq!(
            group_advantages(&[None, None], Advantage::Group),
            vec![0.0; 2]
        );
        assert_eq!(group_advantages(&[], Advantage::Group), Vec::<f64>::new());
    }
}
