//! What is computed for each micro-batch. All ranks run this code, so it doesn't matter which of them
//! gets a micro-batch.

use serde::{Deserialize, Serialize};
use tina_grammar::GrammarCompiler;
use tina_model::{Adapter, Decoder, Dropout, Gradients, Updates};

use super::{AdapterRole, JobError, Node, join};
use crate::{
    Loss, TrainError,
    memory::{TrainingBuffers, step_limit},
    pass::{Pass, PassComputer, PassOutcome, log_probs, teacher_top_k, within_memory},
    tree::fold,
};

/// The passes to run on each micro-batch. It has every setting that affects the result, so the other
/// ranks can also help to replay a step whose settings differ from the run's current ones.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Computation {
    /// The forward and backward pass of the policy.
    Gradient(LossSettings),
    /// The forward pass of the policy with its loss, and no backward pass.
    Loss(LossSettings),
    /// The log-probs under an adapter, or under the base model if there is none.
    LogProbs(Option<AdapterRole>),
    /// The same, and a teacher's top tokens at each target.
    TopK(TopKSettings),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct TopKSettings {
    pub adapter_role: Option<AdapterRole>,
    pub k: usize,
    /// The policy's vocabulary size. The teacher's further tokens are masked.
    pub vocab_size: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LossSettings {
    pub loss: Loss,
    /// The probability of LoRA dropout, which is off at 0.
    pub dropout: f32,
    pub dropout_seed: u64,
    /// See [`TrainerOptions::gradient_filter`](crate::TrainerOptions::gradient_filter).
    pub gradient_filter: f32,
}

impl LossSettings {
    /// Selects the exact gradient of `loss`, without dropout.
    pub fn new(loss: Loss) -> Self {
        Self {
            loss,
            dropout: 0.0,
            dropout_seed: 0,
            gradient_filter: 0.0,
        }
    }

    fn check(&self) -> Result<(), JobError> {
        for (name, value) in [
            ("dropout", self.dropout),
            ("gradient filter", self.gradient_filter),
        ] {
            if !(0.0..1.0).contains(&value) {
                return Err(JobError::Fraction { name, value });
            }
        }
        if !self.loss.is_valid() {
            return Err(JobError::Loss(Box::new(self.loss)));
        }
        Ok(())
    }
}

impl Computation {
    /// Returns the adapter that the passes use, or `None` for the base model.
    pub fn adapter_role(&self) -> Option<AdapterRole> {
        match self {
            Self::Gradient(_) | Self::Loss(_) => Some(AdapterRole::Policy),
            Self::LogProbs(role) => *role,
            Self::TopK(settings) => settings.adapter_role,
        }
    }

    pub fn has_gradient(&self) -> bool {
        matches!(self, Self::Gradient(_))
    }

    pub(super) fn loss(&self) -> Option<&Loss> {
        match self {
            Self::Gradient(settings) | Self::Loss(settings) => Some(&settings.loss),
            Self::LogProbs(_) | Self::TopK(_) => None,
        }
    }

    /// Validates settings that were received from another process.
    pub(super) fn check(&self) -> Result<(), JobError> {
        match self {
            Self::Gradient(settings) | Self::Loss(settings) => settings.check(),
            Self::LogProbs(_) | Self::TopK(_) => Ok(()),
        }
    }
}

/// The model with which one rank computes, and its memory limit.
#[derive(Clone, Copy, Debug)]
pub struct RankModel<'a> {
    pub decoder: &'a Decoder,
    /// The adapter of [`Computation::adapter_role`].
    pub adapter: Option<&'a Adapter>,
    /// See [`TrainerOptions::memory`](crate::TrainerOptions::memory).
    pub memory: Option<usize>,
    /// See [`TrainerOptions::grammars`](crate::TrainerOptions::grammars).
    pub grammars: Option<&'a GrammarCompiler>,
    /// See [`TrainerOptions::updates`](crate::TrainerOptions::updates).
    pub updates: &'a Updates,
}

/// Runs a computation on this rank's micro-batches.
#[derive(Clone, Copy)]
pub(crate) struct PassRunner<'a> {
    pub(super) computation: Computation,
    model: RankModel<'a>,
    /// The token count of this rank's largest micro-batch.
    max_rows: usize,
    /// The number of micro-batches on all ranks.
    all_passes: usize,
}

impl<'a> PassRunner<'a> {
    /// `own_passes` are the micro-batches that this rank may have to compute.
    pub(crate) fn new<'p>(
        computation: Computation,
        model: RankModel<'a>,
        own_passes: impl Iterator<Item = &'p Pass>,
        all_passes: usize,
    ) -> Self {
        Self {
            computation,
            model,
            max_rows: own_passes.map(Pass::rows).max().unwrap_or(0),
            all_passes,
        }
    }

    /// Sums the gradients of a node's micro-batches. `leaf` computes one with the runner that it gets.
    ///
    /// This is the only part of an update that occupies the device, so sampling pauses just for it.
    pub(crate) fn sum(
        mut self,
        node: Node,
        leaf: &mut dyn FnMut(&Self, usize) -> Result<Gradients, TrainError>,
    ) -> Result<Gradients, TrainError> {
        let RankModel {
            decoder, updates, ..
        } = self.model;
        // The KV cache must not grow from when free memory is measured until the buffers are freed.
        let _pause = updates.pause_sampling();
        let _buffers = TrainingBuffers(decoder);
        if let Computation::Gradient(settings) = self.computation {
            self.model.memory = step_limit(decoder, self.model.memory);
            if node.passes().len() > 1 {
                self.computer(&settings)?.reserve_memory()?;
            }
        }
        fold(node, &mut |pass| leaf(&self, pass), &mut join)
    }

    /// Computes one micro-batch. Without a backward pass, the gradient is empty.
    pub(crate) fn run(&self, pass: &Pass) -> Result<(Gradients, PassOutcome), TrainError> {
        let (gradients, mut outcome) = self.compute(pass)?;
        outcome.gpu_bytes = self.model.decoder.used_gpu_bytes();
        Ok((gradients, outcome))
    }

    fn compute(&self, pass: &Pass) -> Result<(Gradients, PassOutcome), TrainError> {
        let model = &self.model;
        let outcome = match &self.computation {
            Computation::Gradient(settings) => return self.computer(settings)?.run(pass),
            Computation::Loss(settings) => self.computer(settings)?.evaluate(pass)?,
            Computation::LogProbs(_) => {
                let forward =
                    |pass: &Pass| log_probs(model.decoder, model.adapter, pass, model.grammars);
                within_memory(model.decoder, pass, &forward)?
            }
            Computation::TopK(settings) => within_memory(model.decoder, pass, &|pass| {
                teacher_top_k(model, settings, pass)
            })?,
        };
        Ok((Gradients::default(), outcome))
    }

    /// Returns the number of values in the gradient of a micro-batch.
    pub(super) fn gradient_count(&self) -> usize {
        match self.trained_adapter() {
            Some(adapter) => self.model.decoder.gradient_count(adapter),
            None => 0,
        }
    }

    /// Copies a gradient that another rank has sent to this rank's device.
    pub(super) fn gradients_from_values(&self, values: &[f32]) -> Result<Gradients, TrainError> {
        match self.trained_adapter() {
            Some(adapter) => Ok(self.model.decoder.gradients_from_values(adapter, values)?),
            None => Ok(Gradients::default()),
        }
    }

    fn trained_adapter(&self) -> Option<&Adapter> {
        if self.computation.has_gradient() {
            self.model.adapter
        } else {
            None
        }
    }

    fn computer<'s>(&'s self, settings: &'s LossSettings) -> Result<PassComputer<'s>, TrainError> {
        let Some(adapter) = self.model.adapter else {
            return Err(TrainError::NoPolicyAdapter);
        };
        let dropout = Dropout {
            p: settings.dropout,
            seed: settings.dropout_seed,
        };
        Ok(PassComputer {
            decoder: self.model.decoder,
            adapter,
            loss: &settings.loss,
            dropout: (dropout.p > 0.0).then_some(dropout),
            gradient_filter: settings.gradient_filter,
            memory: self.model.memory,
            max_rows: self.max_rows,
            passes: self.all_passes,
            grammars: self.model.grammars,
        })
    }
}
