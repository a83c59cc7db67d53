//! Importance sampling corrections for off-policy tokens. These were sampled by an older policy
//! (`algorithm.max_staleness`), or by the same policy with different numerics.
//!
//! The objective is decoupled (Hilton et al., arXiv 2110.00641, section 3.2; AReaL, arXiv
//! 2505.24298, equation 5). The clipped ratio is taken against the *proximal* policy, which is the
//! learner's policy at the start of the step. The ratio between that and the *behaviour* policy,
//! which sampled the token, is a constant weight:
//!
//! ```text
//! w = exp(proximal - behaviour)    per token, or for the whole completion
//! ```
//!
//! The raw weight has unbounded variance. It is either capped at C (truncated importance sampling),
//! or set to 0 outside [1/C, C] (masking, as in IcePop and MIS, which treat such outliers as
//! errors).

use serde::{Deserialize, Serialize};
use tina_config::{AlgorithmSection, ImportanceMode};

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Importance {
    /// If true, every token's weight is the product of the completion's ratios, which is unbiased
    /// but has high variance for long completions. If false, each token uses its own ratio.
    pub sequence: bool,
    /// The cap C on importance weights. It is at least 1.
    pub cap: f64,
    /// Selects between truncation, `min(w, C)`, and masking, which gives 0 outside `[1/C, C]`.
    #[serde(with = "SerializedMode")]
    pub mode: ImportanceMode,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ImportanceMode")]
enum SerializedMode {
    Truncate,
    Mask,
}

/// Log-ratios are clamped to this magnitude, so that their exponential stays finite.
const LOG_CEILING: f64 = 50.0;

impl Importance {
    /// Returns the configured correction, or `None` if importance sampling is off.
    pub(super) fn from_config(config: &AlgorithmSection) -> Option<Self> {
        let sequence = match config.importance() {
            tina_config::Importance::None => return None,
            tina_config::Importance::Token => false,
            tina_config::Importance::Sequence => true,
        };
        Some(Self {
            sequence,
            cap: config.importance_cap,
            mode: config.importance_mode,
        })
    }

    /// Computes each token's weight from `proximal - behaviour`, and counts the truncated or masked
    /// weights.
    pub(super) fn weights(&self, diffs: &[f64]) -> (Vec<f64>, u64) {
        let log_ratios: Vec<f64> = if self.sequence {
            vec![diffs.iter().sum(); diffs.len()]
        } else {
            diffs.to_vec()
        };
        let lowest = match self.mode {
            ImportanceMode::Truncate => 0.0,
            ImportanceMode::Mask => 1.0 / self.cap,
        };
        let replacement = match self.mode {
            ImportanceMode::Truncate => self.cap,
            ImportanceMode::Mask => 0.0,
        };
        let mut weights = Vec::with_capacity(log_ratios.len());
        let mut corrected = 0;
        for log_ratio in log_ratios {
            let weight = log_ratio.clamp(-LOG_CEILING, LOG_CEILING).exp();
            if (lowest..=self.cap).contains(&weight) {
                weights.push(weight);
            } else {
                weights.push(replacement);
                corrected += 1;
            }
        }
        (weights, corrected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weights(sequence: bool, mode: ImportanceMode, ratios: &[f64]) -> (Vec<f64>, u64) {
        let diffs: Vec<f64> = ratios.iter().map(|ratio| ratio.ln()).collect();
        let cap = 2.0;
        let (weights, cut) = Importance {
            sequence,
            cap,
            mode,
        }
        .weights(&diffs);
        let rounded = weights.iter().map(|w| (w * 1e9).round() / 1e9).collect();
        (rounded, cut)
    }

    #[test]
    fn weights_in_closed_form() {
        let ratios = [1.0, 1.5, 4.0, 0.25];
        let token = |mode| weights(false, mode, &ratios);
        assert_eq!(
            token(ImportanceMode::Truncate),
            (vec![1.0, 1.5, 2.0, 0.25], 1)
        );
        assert_eq!(token(ImportanceMode::Mask), (vec![1.0, 1.5, 0.0, 0.0], 2));
        // The product of the tokens' importance ratios is 1.5.
        for mode in [ImportanceMode::Truncate, ImportanceMode::Mask] {
            assert_eq!(weights(true, mode, &ratios), (vec![1.5; 4], 0));
        }
        let far = [3.0, 3.0];
        assert_eq!(
            weights(true, ImportanceMode::Truncate, &far),
            (vec![2.0; 2], 2)
        );
        assert_eq!(weights(true, ImportanceMode::Mask, &far), (vec![0.0; 2], 2));
    }

    #[test]
    fn a_token_that_can_no_longer_be_drawn_weighs_nothing() {
        let importance = |mode| Importance {
            sequence: false,
            cap: 2.0,
            mode,
        };
        let (weights, _) = importance(ImportanceMode::Truncate).weights(&[f64::NEG_INFINITY]);
        assert!(weights[0] < 1e-20);
        assert_eq!(
            importance(ImportanceMode::Mask)
                .weights(&[f64::NEG_INFINITY])
                .0,
            [0.0]
        );
    }
}
