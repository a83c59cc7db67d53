//! The losses. Each gives a sequence's loss and its derivative with respect to every token's
//! log-prob.
//!
//! A loss is a sum over tokens of `weight * (correction * objective + beta * KL)`. The parts can be
//! chosen independently:
//!
//! - [`Objective`] is the per-token objective, implemented in the file of the loss that introduced
//!   it.
//! - [`Kl`] is the KL penalty against the reference model, implemented in [`kl`].
//! - [`Importance`] is the importance sampling correction for off-policy tokens, in [`importance`].
//!
//! [`Distillation`] adds the divergence from a teacher's distribution.
//!
//! The weights come with the sequences: [`aggregation`] has the usual means over tokens,
//! completions and groups.
//!
//! | loss | file |
//! |---|---|
//! | `grpo`, PPO, importance sampling | `grpo.rs` |
//! | `dr_grpo`, `bnpo`, `dapo`, `reinforce_pp`: GRPO with another mean, advantage or clip | `variants.rs` |
//! | `gspo`, `cispo`, DRO | `gspo.rs`, `cispo.rs`, `dro.rs` |
//! | `rloo`, REINFORCE, cross-entropy, and derivatives of a loss of your own | `rloo.rs` |
//!
//! To add a loss, write a file with its [`Recipe`], add it to [`recipe`], and add its config name
//! to `LossName`. `docs/algorithms.md` explains when to use which loss.

pub mod aggregation;
mod cispo;
mod distillation;
mod dro;
mod grpo;
mod gspo;
pub mod importance;
pub mod kl;
mod rloo;
#[cfg(test)]
mod tests;
mod variants;

use serde::{Deserialize, Serialize};
use tina_config::{Advantage, AlgorithmSection, KlEstimator, KlIn, LossName};
use tina_metrics::{Metric, Reductions};

pub use self::{
    aggregation::{Aggregation, Normaliser},
    distillation::{Distillation, TeacherLogProbs},
    importance::Importance,
};
use crate::TrainingSequence;

/// The cap on the absolute difference between a token's new and sampling log-prob in the
/// statistics. Without it, a token whose probability has dropped to 0 would dominate them.
const DIFF_CEILING: f64 = 100.0;

/// The per-token objective. A is the advantage, p the new log-prob, q the log-prob at sampling, and
/// r = exp(p - q).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Objective {
    /// `-min(r A, clip(r) A)`: GRPO and PPO.
    Clipped,
    /// The clipped objective with a sequence-level ratio, as in GSPO.
    SequenceClipped,
    /// `-clip(r) A p`, where `clip(r)` is a constant: CISPO.
    WeightClipped,
    /// `-A p`: REINFORCE. With A = 1 it is the cross-entropy.
    LogProb,
    /// `-(A p - beta/2 (p - q)²)`: DRO.
    Quadratic {
        /// The strength of the penalty for moving away from the sampling policy.
        beta: f64,
    },
}

/// The range to which importance ratios are clipped.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Clip {
    /// The lower bound of the importance ratio, often written `1 - epsilon`.
    pub low: f64,
    /// The upper bound of the importance ratio, often written `1 + epsilon`.
    pub high: f64,
}

impl Clip {
    /// Disables clipping.
    pub const NONE: Self = Self {
        low: 0.0,
        high: f64::INFINITY,
    };

    fn apply(self, ratio: f64) -> f64 {
        ratio.max(self.low).min(self.high)
    }
}

/// The defaults that a value of `algorithm.loss` selects. Other config keys can override them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Recipe {
    pub objective: Objective,
    pub aggregation: Aggregation,
    pub advantage: Advantage,
    pub clip: Clip,
}

pub fn recipe(name: LossName) -> Recipe {
    match name {
        LossName::Grpo => grpo::RECIPE,
        LossName::DrGrpo => variants::DR_GRPO,
        LossName::Bnpo => variants::BNPO,
        LossName::Dapo => variants::DAPO,
        LossName::Gspo => gspo::RECIPE,
        LossName::Cispo => cispo::RECIPE,
        LossName::Rloo => rloo::RECIPE,
        LossName::ReinforcePp => variants::REINFORCE_PP,
    }
}

/// The KL penalty against the reference model.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Kl {
    /// The KL coefficient. If it is 0, the reference model is never run.
    pub beta: f64,
    #[serde(with = "SerializedKlEstimator")]
    pub estimator: KlEstimator,
    /// If true, the penalty is subtracted from the reward before advantages are computed. If false,
    /// it is a term of the loss.
    pub in_reward: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "KlEstimator")]
enum SerializedKlEstimator {
    K1,
    K2,
    K3,
}

impl Kl {
    /// Returns whether the loss has a KL term.
    pub fn in_loss(&self) -> bool {
        self.beta > 0.0 && !self.in_reward
    }
}

/// A loss with its hyperparameters.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Loss {
    pub objective: Objective,
    pub clip: Clip,
    pub kl: Kl,
    /// The importance sampling correction for off-policy tokens. With `None`, ratios are taken
    /// against the sampling policy, and clipping is the only correction.
    pub importance: Option<Importance>,
    /// Whether the policy at the start of the step has sampled all tokens. Ratios are then taken
    /// against the trainer's own log-probs, so that rounding and dropout don't count as a change of
    /// policy. GSPO's range is a hundredth of bf16's rounding error.
    pub is_on_policy: bool,
    /// If this is set, every sequence needs [`TrainingSequence::teacher`].
    pub distillation: Option<Distillation>,
}

/// Loss statistics, accumulated over all tokens in the loss.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LossStats {
    /// The batch's loss (already weighted).
    pub loss: f64,
    /// The number of tokens in the loss.
    pub tokens: u64,
    /// The declared metrics that are means or maxima over these tokens. The learner reports all of them.
    pub metrics: Reductions,
    /// The sum of the importance ratios between the new and the sampling policy, before clipping.
    pub ratio: f64,
    /// The sum of the squared importance ratios.
    pub ratio_squared: f64,
    /// The number of tokens whose importance weight was truncated or masked.
    pub corrected: u64,
    /// The sum of the absolute differences between each token's new log-prob and its log-prob at
    /// sampling.
    pub diff: f64,
    /// The largest absolute difference between a token's new log-prob and its log-prob at sampling.
    pub diff_max: f64,
    /// The number of tokens for which the derivative of the loss is infinite or NaN.
    pub infinite: u64,
}

impl LossStats {
    /// Divides `sum` by the number of tokens. Returns 0 if there are none.
    pub fn per_token(&self, sum: f64) -> f64 {
        if self.tokens == 0 {
            0.0
        } else {
            sum / self.tokens as f64
        }
    }

    /// Returns Kish's effective sample size as a fraction of the tokens: `(sum of ratios)² /
    /// (tokens * sum of squares)`. It is 1 for on-policy data.
    pub fn effective_share(&self) -> f64 {
        if self.ratio_squared > 0.0 {
            self.ratio * self.ratio / (self.tokens as f64 * self.ratio_squared)
        } else {
            0.0
        }
    }

    /// Merges the statistics of `other` into these statistics.
    pub fn add(&mut self, other: &Self) {
        self.loss += other.loss;
        self.tokens += other.tokens;
        self.metrics.merge(&other.metrics);
        self.ratio += other.ratio;
        self.ratio_squared += other.ratio_squared;
        self.corrected += other.corrected;
        self.diff += other.diff;
        self.diff_max = self.diff_max.max(other.diff_max);
        self.infinite += other.infinite;
    }

    /// Records one token's importance ratio and log-prob difference in the statistics.
    fn compare(&mut self, new: f64, sampled: f64) {
        let diff = new - sampled;
        let ratio = diff.exp();
        self.ratio += ratio;
        self.ratio_squared += ratio * ratio;
        self.metrics.max(Metric::RatioMax, ratio);
        let distance = diff.abs().min(DIFF_CEILING);
        self.diff += distance;
        self.diff_max = self.diff_max.max(distance);
    }
}

/// A loss term and its derivative with respect to the new log-prob.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Term {
    pub(crate) value: f64,
    pub(crate) grad: f64,
}

impl Term {
    pub(crate) const ZERO: Term = Term {
        value: 0.0,
        grad: 0.0,
    };
}

impl From<&AlgorithmSection> for Loss {
    /// Builds the loss that `algorithm.loss` names, with the config's overrides.
    fn from(config: &AlgorithmSection) -> Self {
        let recipe = recipe(config.loss);
        let clip = Clip {
            low: match config.clip_low {
                // CISPO has no lower clip bound.
                Some(low) if recipe.objective != Objective::WeightClipped => 1.0 - low,
                _ => recipe.clip.low,
            },
            high: config.clip_high.map_or(recipe.clip.high, |high| 1.0 + high),
        };
        Self {
            kl: Kl {
                beta: config.kl_beta,
                estimator: config.kl_estimator,
                in_reward: config.kl_in == KlIn::Reward,
            },
            importance: Importance::from_config(config),
            ..Self::new(recipe.objective, clip)
        }
    }
}

impl From<LossName> for Loss {
    /// Builds the named loss with its published hyperparameters and no KL term.
    fn from(name: LossName) -> Self {
        let recipe = recipe(name);
        Self::new(recipe.objective, recipe.clip)
    }
}

impl Loss {
    /// The SFT loss, which is the negative log-prob of each token. It also supports custom losses:
    /// set each token's weight to the negative derivative of your loss with respect to its
    /// log-prob.
    pub const CROSS_ENTROPY: Self = Self::new(Objective::LogProb, Clip::NONE);

    /// PPO's clipped objective, as GRPO uses it. For tokens of the current policy it is the plain
    /// policy gradient.
    pub const PPO: Self = Self::new(grpo::RECIPE.objective, grpo::RECIPE.clip);

    /// A loss without KL term and importance correction.
    pub const fn new(objective: Objective, clip: Clip) -> Self {
        Self {
            objective,
            clip,
            kl: Kl {
                beta: 0.0,
                estimator: KlEstimator::K3,
                in_reward: false,
            },
            importance: None,
            is_on_policy: false,
            distillation: None,
        }
    }

    /// Returns whether the hyperparameters are in range, for a loss from another process.
    pub(crate) fn is_valid(&self) -> bool {
        self.clip.low <= self.clip.high
            && self.kl.beta >= 0.0
            && self.distillation.is_none_or(|term| term.is_valid())
            && self.importance.is_none_or(|weights| weights.cap >= 1.0)
            && !matches!(self.objective, Objective::Quadratic { beta } if beta.is_nan())
    }

    /// Adds a sequence to `stats`, and returns the derivative of the loss with respect to each of
    /// its log-probs.
    ///
    /// `new` holds the log-probs under the current policy. `base` holds those under the reference
    /// model, if the loss has a KL term.
    ///
    /// A token whose new log-prob is minus infinity, for example because it has left the top-k, has
    /// ratio 0, no KL term and no gradient.
    pub(crate) fn logprob_grads(
        &self,
        sequence: &TrainingSequence,
        new: &[f32],
        base: Option<&[f32]>,
        stats: &mut LossStats,
    ) -> Vec<f32> {
        let sampled = match &*sequence.logprobs {
            [] => new,
            sampled => sampled,
        };
        let start = sequence.start_logprobs.as_deref().unwrap_or(new);
        let (old, corrections) = match self.importance {
            None if self.is_on_policy => (start, None),
            None => (sampled, None),
            Some(importance) => {
                let (mut weights, corrected) = importance.weights(&differences(start, sampled));
                stats.corrected += corrected;
                if self.objective == Objective::SequenceClipped {
                    // All tokens share one loss term, so it is weighted by the mean of their
                    // weights.
                    let mean = weights.iter().sum::<f64>() / new.len().max(1) as f64;
                    weights.fill(mean);
                }
                (start, Some(weights))
            }
        };

        let diffs = differences(new, old);
        let sequence_diff = match self.objective {
            Objective::SequenceClipped => gspo::mean(&diffs, sequence.ratio_mask.as_deref()),
            _ => 0.0,
        };

        let mut logprob_grads = Vec::with_capacity(new.len());
        for (token, &logprob) in new.iter().enumerate() {
            let weight = sequence.weight.at(token);
            if weight == 0.0 {
                logprob_grads.push(0.0);
                continue;
            }

            let p = f64::from(logprob);
            stats.tokens += 1;
            stats.compare(p, f64::from(sampled[token]));

            let advantage = sequence.advantage.at(token);
            let (term, clipped) = self.objective(advantage, diffs[token], sequence_diff, p);
            stats.metrics.mean(Metric::ClipFraction, f64::from(clipped));
            let correction = corrections.as_ref().map_or(1.0, |weights| weights[token]);
            let kl = base.map_or(Term::ZERO, |base| {
                kl::estimate(self.kl.estimator, f64::from(base[token]), p)
            });

            if self.kl.in_loss() {
                stats.metrics.mean(Metric::Kl, kl.value);
            }
            stats.loss += weight * (correction * term.value + self.kl.beta * kl.value);
            let grad = (weight * (correction * term.grad + self.kl.beta * kl.grad)) as f32;
            stats.infinite += u64::from(!grad.is_finite());
            logprob_grads.push(grad);
        }
        logprob_grads
    }

    /// Returns the objective for a token with log-prob `p`, and whether it was clipped. `diff` is
    /// `p` minus the old log-prob, and `sequence_diff` is the mean of `diff` over the sequence.
    fn objective(&self, advantage: f64, diff: f64, sequence_diff: f64, p: f64) -> (Term, bool) {
        match self.objective {
            Objective::SequenceClipped => grpo::token(advantage, sequence_diff, self.clip),
            _ if !p.is_finite() => (Term::ZERO, false),
            Objective::Clipped => grpo::token(advantage, diff, self.clip),
            Objective::WeightClipped => cispo::token(advantage, diff, p, self.clip),
            Objective::LogProb => (rloo::token(advantage, p), false),
            Objective::Quadratic { beta } => (dro::token(advantage, diff, p, beta), false),
        }
    }
}

/// Returns the log-ratios `a - b` of two lists of log-probs, with 0 where both are the same
/// infinity. A token may have probability 0 under `b` but not under `a`, for example because it has
/// since entered the top-k. Such a token gets a ratio of 0 instead of infinity.
fn differences(a: &[f32], b: &[f32]) -> Vec<f64> {
    let pairs = a.iter().zip(b);
    pairs
        .map(|(a, b)| {
            if a == b {
                0.0
            } else if *b == f32::NEG_INFINITY {
                f64::NEG_INFINITY
            } else {
                f64::from(*a) - f64::from(*b)
            }
        })
        .collect()
}
