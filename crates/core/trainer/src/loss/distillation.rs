//! The divergence between the policy's and a teacher's next-token distributions.
//!
//! Both are reduced to k + 1 classes: the teacher's top k tokens, and all others together. With k equal
//! to the vocabulary, this is the loss of TRL's `DistillationTrainer`. It needs no importance
//! correction, because it doesn't depend on which token was sampled at a position.

use serde::{Deserialize, Serialize};
use tina_metrics::Metric;
use tina_model::{TopK, kernels::distribution::MIN_LOGPROB};

use super::{LossStats, Term};
use crate::TrainingSequence;

/// The teacher's distribution at each target of a sequence.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TeacherLogProbs {
    pub top_k: TopK,
    /// The temperature of these log-probs, at which the policy's are computed too.
    pub temperature: f32,
}

/// The distillation term of a loss.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Distillation {
    /// 0 is the forward KL, 1 the reverse KL, and anything between the generalised Jensen-Shannon
    /// divergence of Agarwal et al. (2024).
    pub beta: f64,
    /// The factor on each token's divergence. It replaces the sequence's weight, unless that is 0.
    pub token_weight: f64,
}

impl Distillation {
    pub(super) fn is_valid(&self) -> bool {
        (0.0..=1.0).contains(&self.beta) && self.token_weight.is_finite()
    }

    /// Adds a sequence to `stats`, and returns the derivative of the loss with respect to each of the
    /// `policy`'s log-probs, which have the shape of the `teacher`'s.
    pub(crate) fn logprob_grads(
        &self,
        sequence: &TrainingSequence,
        policy: &[f32],
        teacher: &TopK,
        stats: &mut LossStats,
    ) -> Vec<f32> {
        let classes = teacher.k + 1;
        let mut grads = vec![0.0; policy.len()];
        let positions = policy
            .chunks_exact(classes)
            .zip(grads.chunks_exact_mut(classes));

        for (position, (policy, grads)) in positions.enumerate() {
            if sequence.weight.at(position) == 0.0 {
                continue;
            }

            let mut divergence = 0.0;
            let pairs = policy.iter().zip(teacher.logprobs_at(position));
            for ((policy, teacher), grad) in pairs.zip(&mut *grads) {
                let term = self.term(floored(*policy), floored(*teacher));
                divergence += term.value;
                *grad = (self.token_weight * term.grad) as f32;
            }

            stats.loss += self.token_weight * divergence;
            stats.metrics.mean(Metric::TeacherKl, divergence);
            stats.infinite += u64::from(!grads.iter().all(|grad| grad.is_finite()));
        }
        grads
    }

    /// Returns one class's share of the divergence. A multiple of the policy's probability is added to
    /// each derivative, so that it is exactly 0 where both agree. That changes no gradient, because the
    /// probabilities always sum to 1.
    fn term(&self, policy_logprob: f64, teacher_logprob: f64) -> Term {
        let beta = self.beta;
        let (policy, teacher) = (policy_logprob.exp(), teacher_logprob.exp());
        let log_ratio = policy_logprob - teacher_logprob;

        if beta == 0.0 {
            return Term {
                value: -teacher * log_ratio,
                grad: policy - teacher,
            };
        }
        if beta == 1.0 {
            return Term {
                value: policy * log_ratio,
                grad: policy * log_ratio,
            };
        }

        // The mixture is beta * teacher + (1 - beta) * policy.
        let policy_to_mixture = -(beta * (-log_ratio).exp_m1()).ln_1p();
        let teacher_to_mixture = policy_to_mixture - log_ratio;
        let of_policy = (1.0 - beta) * policy * policy_to_mixture;
        Term {
            value: of_policy + beta * teacher * teacher_to_mixture,
            grad: of_policy,
        }
    }
}

/// Makes the log-prob of an impossible class finite. NaN stays NaN, so that the step is skipped.
fn floored(logprob: f32) -> f64 {
    f64::from(logprob).clamp(MIN_LOGPROB, f64::INFINITY)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEACHER: [f64; 3] = [0.7, 0.2, 0.1];

    /// Returns the loss at one position, and its derivatives with respect to the classes' logits.
    fn loss(beta: f64, policy: [f64; 3], teacher: [f64; 3]) -> (f64, Vec<f64>) {
        let logs = |values: [f64; 3]| values.map(|value| value.ln() as f32);
        let mut top_k = TopK::new(2);
        top_k.push(&[4, 9], &logs(teacher));
        let distillation = Distillation {
            beta,
            token_weight: 0.5,
        };

        let mut stats = LossStats::default();
        let sequence = TrainingSequence::new([1], [2]);
        let grads = distillation.logprob_grads(&sequence, &logs(policy), &top_k, &mut stats);
        assert_eq!(stats.metrics.get(Metric::TeacherKl), Some(2.0 * stats.loss));
        assert_eq!(stats.infinite, 0);

        let sum: f64 = grads.iter().copied().map(f64::from).sum();
        let pairs = grads.iter().zip(policy);
        let of_logits = pairs.map(|(grad, p)| f64::from(*grad) - p * sum);
        (stats.loss, of_logits.collect())
    }

    fn kl(from: [f64; 3], to: [f64; 3]) -> f64 {
        from.iter().zip(to).map(|(a, b)| a * (a / b).ln()).sum()
    }

    fn by_definition(beta: f64, policy: [f64; 3]) -> f64 {
        let mixture = [0, 1, 2].map(|at| beta * TEACHER[at] + (1.0 - beta) * policy[at]);
        match beta {
            0.0 => kl(TEACHER, policy),
            1.0 => kl(policy, TEACHER),
            _ => beta * kl(TEACHER, mixture) + (1.0 - beta) * kl(policy, mixture),
        }
    }

    #[test]
    fn values_and_gradients_follow_the_definitions() {
        let policy = [0.1, 0.3, 0.6];
        for beta in [0.0, 0.1, 0.5, 1.0] {
            let (value, grads) = loss(beta, policy, TEACHER);
            assert!((value - 0.5 * by_definition(beta, policy)).abs() < 1e-6);

            for (class, grad) in grads.iter().enumerate() {
                let shifted = |shift: f64| {
                    let mut weights = policy;
                    weights[class] *= shift.exp();
                    let total: f64 = weights.iter().sum();
                    0.5 * by_definition(beta, weights.map(|weight| weight / total))
                };
                let expected = (shifted(1e-6) - shifted(-1e-6)) / 2e-6;
                assert!((grad - expected).abs() < 1e-6, "{beta} {class}");
            }
        }
    }

    #[test]
    fn equal_distributions_have_no_gradient_even_with_an_impossible_class() {
        for beta in [0.0, 0.5, 1.0] {
            let both = [0.75, 0.25, 0.0];
            assert_eq!(loss(beta, both, both), (0.0, vec![0.0; 3]));
        }
    }
}
