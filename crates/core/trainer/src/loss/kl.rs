//! Single-sample estimators for the KL penalty against the reference model (Schulman,
//! "Approximating KL Divergence", 2020). For a sampled token with the log-prob `base` under that model
//! and `new` under the policy, let `d = base - new`:
//!
//! | | value | derivative in log new | |
//! |---|---|---|---|
//! | k1 | `-d` | `1` | unbiased, high variance; in a loss its gradient is 0 on average |
//! | k2 | `d² / 2` | `-d` | slightly biased; in a loss it gives the true KL gradient |
//! | k3 | `exp(d) - d - 1` | `1 - exp(d)` | unbiased, never negative (GRPO, arXiv 2402.03300, eq. 4) |

use tina_config::KlEstimator;

use super::Term;

/// Returns one token's KL estimate and its derivative with respect to the new log-prob. Both are 0
/// if either model gives the token probability 0.
pub(crate) fn estimate(estimator: KlEstimator, base: f64, new: f64) -> Term {
    let d = base - new;
    if !d.is_finite() {
        return Term::ZERO;
    }
    let (value, grad) = match estimator {
        KlEstimator::K1 => (-d, 1.0),
        KlEstimator::K2 => (d * d / 2.0, -d),
        KlEstimator::K3 => (d.exp_m1() - d, -d.exp_m1()),
    };
    Term { value, grad }
}

/// Returns a completion's KL estimate from the log-probs recorded at sampling. It is used when the
/// KL penalty is subtracted from the reward, as in PPO for RLHF (arXiv 2009.01325, section 3.4).
pub fn completion_estimate(estimator: KlEstimator, base: &[f32], sampled: &[f32]) -> f64 {
    let pairs = base.iter().zip(sampled);
    pairs
        .map(|(base, sampled)| estimate(estimator, f64::from(*base), f64::from(*sampled)).value)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_in_closed_form() {
        for (estimator, value, grad) in [
            (KlEstimator::K1, -0.5, 1.0),
            (KlEstimator::K2, 0.125, -0.5),
            (KlEstimator::K3, 0.5f64.exp() - 1.5, 1.0 - 0.5f64.exp()),
        ] {
            let term = estimate(estimator, -0.5, -1.0);
            assert!((term.value - value).abs() < 1e-12 && (term.grad - grad).abs() < 1e-12);
            let numeric = (estimate(estimator, -0.5, -1.0 + 1e-6).value
                - estimate(estimator, -0.5, -1.0 - 1e-6).value)
                / 2e-6;
            assert!((numeric - grad).abs() < 1e-6, "{estimator:?}: {numeric}");
            assert_eq!(estimate(estimator, -0.5, f64::NEG_INFINITY).grad, 0.0);
        }
        assert_eq!(
            completion_estimate(KlEstimator::K1, &[-0.5, -2.0], &[-1.0, -1.0]),
            0.5
        );
    }

    /// In expectation over the policy, k1 and k3 equal the KL divergence.
    #[test]
    fn k1_and_k3_are_unbiased() {
        let (policy, base) = ([0.7f64, 0.2, 0.1], [0.4f64, 0.4, 0.2]);
        let pairs = || policy.iter().zip(&base);
        let divergence: f64 = pairs().map(|(p, b)| p * (p / b).ln()).sum();
        for estimator in [KlEstimator::K1, KlEstimator::K3] {
            let mean: f64 = pairs()
                .map(|(p, b)| p * estimate(estimator, b.ln(), p.ln()).value)
                .sum();
            assert!((mean - divergence).abs() < 1e-12, "{estimator:?}");
        }
    }
}
