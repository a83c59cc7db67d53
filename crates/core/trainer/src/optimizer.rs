//! The choice of the rule that turns a gradient into an update.

use crate::{AdamW, Muon};

/// An optimizer with the hyperparameters of one step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Optimizer {
    AdamW(AdamW),
    Muon(Muon),
}

impl Optimizer {
    pub fn lr(&self) -> f64 {
        match self {
            Self::AdamW(adamw) => adamw.lr,
            Self::Muon(muon) => muon.lr,
        }
    }

    pub(crate) fn max_grad_norm(&self) -> f64 {
        match self {
            Self::AdamW(adamw) => adamw.max_grad_norm,
            Self::Muon(muon) => muon.max_grad_norm,
        }
    }
}

impl From<&AdamW> for Optimizer {
    fn from(adamw: &AdamW) -> Self {
        Self::AdamW(*adamw)
    }
}
