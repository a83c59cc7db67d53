//! Corrections for tokens that another policy sampled than the one that is trained: an older one
//! (`algorithm.max_staleness`), or the same one computed by other arithmetic.
//!
//! The objective is decoupled (Hilton et al., arXiv 2110.00641, section 3.2; AReaL, arXiv 2505.24298,
//! equation 5): the loss's ratio, and so its clip, is taken against the *proximal* policy, the
//! learner's own at the start of the step; how far that is from the *behaviour* policy, which
//! sampled, is a constant weight on the token,
//!
//! ```text
//! w = exp(proximal - behaviour)    of each token, or of the completion's tokens together
//! ```
//!
//! Raw, it has unbounded variance: it is cut at C (truncated importance sampling), or what lies
//! outside of [1/C, C] is left out (masking, as IcePop and MIS do: what is that far off is rather an
//! error than a sample).

use tina_config::{AlgorithmSection, ImportanceMode};

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Importance {
    /// The weight is the product of a completion's ratios, for all of its tokens: unbiased, and of high
    /// variance in long ones. Else each token has its own.
    pub sequence: bool,
    /// C, 1 or more.
    pub cap: f64,
    /// What becomes of a weight w that is too far off: `min(w, C)`, or 0 outside of `[1/C, C]`.
    pub mode: ImportanceMode,
}

/// Log-ratios beyond this say no more.
const LOG_CEILING: f64 = 50.0;

impl Importance {
    /// The config's; `None`: there is none.
    pub(super) fn of(config: &AlgorithmSection) -> Option<Self> {
        let sequence = match config.importance {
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

    /// The weight of each token, from `proximal - behaviour`, and how many were cut or left out.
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
        // The product is 1.5.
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
