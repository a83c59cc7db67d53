//! Maps the Tinker API's loss names to the trainer's losses ([`tina_trainer::loss`]).

use std::collections::HashMap;

use tina_trainer::{
    Loss,
    loss::{Clip, Objective},
};

/// A loss, and the inputs that the client sends for it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct NamedLoss {
    pub(crate) loss: Loss,
    /// The required keys of `loss_fn_inputs`. Each has one value per target token.
    pub(crate) inputs: &'static [&'static str],
}

/// Why a request's `loss_fn` and `loss_fn_config` name no loss.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LossError {
    #[error(
        "unknown loss {0:?}; use cross_entropy, importance_sampling, ppo, cispo, gspo or dro, or \
         forward_backward_custom for a custom loss"
    )]
    Unknown(String),
    #[error(
        "stable_reinforce is not supported by Tina, as its formula isn't published: use \
         loss_fn=importance_sampling"
    )]
    StableReinforce,
    #[error("dro needs loss_fn_config={{\"beta\": ...}}")]
    NoBeta,
    #[error("the loss function {name} has no loss_fn_config key {key:?}; remove that key")]
    UnknownKey { name: String, key: String },
}

impl NamedLoss {
    pub(crate) fn new(name: &str, constants: &HashMap<String, f64>) -> Result<Self, LossError> {
        let mut left: Vec<&String> = constants.keys().collect();
        let mut constant = |name: &str| {
            left.retain(|other| *other != name);
            constants.get(name).copied()
        };
        let mut clip = |low, high| Clip {
            low: constant("clip_low_threshold").unwrap_or(low),
            high: constant("clip_high_threshold").unwrap_or(high),
        };
        let (objective, clip) = match name {
            "cross_entropy" => (Objective::LogProb, Clip::NONE),
            "importance_sampling" => (Objective::Clipped, Clip::NONE),
            "ppo" => (Objective::Clipped, clip(0.8, 1.2)),
            "cispo" => (Objective::WeightClipped, clip(0.0, 4.0)),
            "gspo" => (Objective::SequenceClipped, clip(1.0 - 3e-4, 1.0 + 4e-4)),
            "dro" => {
                let beta = constant("beta").ok_or(LossError::NoBeta)?;
                (Objective::Quadratic { beta }, Clip::NONE)
            }
            "stable_reinforce" => return Err(LossError::StableReinforce),
            _ => return Err(LossError::Unknown(name.to_owned())),
        };
        if let Some(unknown) = left.first() {
            return Err(LossError::UnknownKey {
                name: name.to_owned(),
                key: (*unknown).clone(),
            });
        }
        Ok(Self {
            loss: Loss::new(objective, clip),
            inputs: match objective {
                Objective::LogProb => &["weights"],
                Objective::SequenceClipped => &["logprobs", "advantages", "sequence_ratio_mask"],
                _ => &["logprobs", "advantages"],
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 6] = [
        "cross_entropy",
        "importance_sampling",
        "ppo",
        "cispo",
        "gspo",
        "dro",
    ];

    fn loss(name: &str, constants: &[(&str, f64)]) -> Result<NamedLoss, LossError> {
        let constants = constants
            .iter()
            .map(|(name, value)| ((*name).to_owned(), *value));
        NamedLoss::new(name, &constants.collect())
    }

    #[test]
    fn constants_are_the_client_s_or_the_api_s() {
        let clip = |name, constants: &[_]| {
            let Clip { low, high } = loss(name, constants).unwrap().loss.clip;
            (low, high)
        };
        assert_eq!(clip("ppo", &[]), (0.8, 1.2));
        assert_eq!(clip("cispo", &[("clip_high_threshold", 1.5)]), (0.0, 1.5));
        assert_eq!(clip("importance_sampling", &[]), (0.0, f64::INFINITY));
        let beta = loss("dro", &[("beta", 0.3)]).unwrap().loss.objective;
        assert_eq!(beta, Objective::Quadratic { beta: 0.3 });
    }

    #[test]
    fn an_unsupported_loss_suggests_an_alternative() {
        for name in NAMES {
            assert!(
                loss(name, &[("beta", 1.0)]).is_ok() == (name == "dro"),
                "{name}"
            );
        }
        let error = |name| loss(name, &[]).unwrap_err().to_string();
        assert!(error("stable_reinforce").contains("use loss_fn=importance_sampling"));
        assert!(error("mse").contains("forward_backward_custom"));
        assert!(error("dro").contains("beta"));
    }
}
