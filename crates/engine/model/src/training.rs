//! Training passes. The forward pass over packed sequences returns [`SavedActivations`], from which
//! the log-probs of targets are computed. The backward pass then gives the adapter's gradients.

use std::{any::Any, time::Duration};

use crate::{
    adapter::Adapter,
    decoder::Decoder,
    dropout::Dropout,
    gradients::Gradients,
    kernels::distribution::{AllowedTokens, Distribution, TokenLogProb},
    memory::PassShape,
    packed_rows::{PackedRows, Target},
};
use tina_model_files::{ModelError, Result};

/// What a forward pass saves for the backward pass. This controls activation checkpointing
/// (gradient checkpointing).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SavePolicy {
    /// The pass saves nothing, and can't have a backward pass, as with `torch.no_grad()`.
    #[default]
    Nothing,
    /// As many layers as fit into the memory budget save all their activations. The others use
    /// activation checkpointing: they save only their input, and are recomputed. The gradient is
    /// bit-identical either way.
    ///
    /// The last layers are the ones that save everything. The backward pass starts with them, so
    /// their memory is free before any layer is recomputed.
    Activations {
        /// The memory budget for the activations of all layers.
        bytes: usize,
    },
}

impl SavePolicy {
    /// Saves the activations of all layers, without activation checkpointing.
    pub const ALL: Self = Self::Activations { bytes: usize::MAX };
    /// Uses activation checkpointing in every layer, so only each layer's input is saved.
    pub const INPUTS: Self = Self::Activations { bytes: 0 };
}

/// The layers that save all their activations in a pass.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LayersToSave {
    /// The number of layers that save all their activations, counted back from the model's last
    /// layer.
    pub(crate) layers: usize,
    /// The size of one layer's activations in bytes, without its input.
    pub(crate) bytes: usize,
}

/// Given the results for the first targets of a pass, predicts the derivative of the loss with
/// respect to the log-prob of every target. It must return one value for each target of the pass.
pub type PredictGrads<'a> = &'a dyn Fn(&[TokenLogProb]) -> Vec<f32>;

#[derive(Clone, Copy, Debug, Default)]
pub struct ForwardOptions {
    pub save: SavePolicy,
    /// The LoRA dropout, or `None` if log-probs must equal those of sampling.
    pub dropout: Option<Dropout>,
}

/// The output of a forward pass, with the activations that its backward pass needs.
#[derive(Debug)]
pub struct SavedActivations {
    rows: usize,
    requires_grad: bool,
    /// The number of log-probs that were last computed, each of which needs a derivative.
    pub(crate) logprobs: Option<usize>,
    pub(crate) backend: Box<dyn Any + Send>,
}

impl Decoder {
    /// Runs the forward pass over packed sequences.
    ///
    /// # Errors
    /// Fails if there are no rows, an id is unknown, or a sequence is longer than the model's
    /// context.
    pub fn forward(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
        options: &ForwardOptions,
    ) -> Result<SavedActivations> {
        if rows.is_empty() {
            return Err(ModelError::OutOfRange(
                "the training pass has no tokens".into(),
            ));
        }
        self.check_tokens(&rows.tokens, &rows.positions)?;
        let keep = match options.save {
            SavePolicy::Nothing => None,
            SavePolicy::Activations { bytes } => {
                let lora = adapter.map(Adapter::config);
                let memory = self.pass_memory(&PassShape::for_rows(rows, 0), lora);
                Some(LayersToSave {
                    layers: memory.layers_saved(bytes),
                    bytes: memory.layer - memory.input,
                })
            }
        };
        Ok(SavedActivations {
            rows: rows.len(),
            requires_grad: keep.is_some() && adapter.is_some(),
            logprobs: None,
            backend: self.backend.forward(rows, adapter, options.dropout, keep)?,
        })
    }

    /// Computes the log-prob of each target, and the entropy at its row. [`Decoder::backward`] uses
    /// the targets of the last call.
    ///
    /// # Errors
    /// Fails if a target's row or token does not exist.
    pub fn log_probs(
        &self,
        saved: &mut SavedActivations,
        targets: &[Target],
        dist: &Distribution,
    ) -> Result<Vec<TokenLogProb>> {
        self.constrained_log_probs(saved, targets, &[], dist)
    }

    /// Like [`Decoder::log_probs`], but normalizes over the tokens that constrained decoding
    /// allowed for each target. An empty list allows all tokens.
    pub fn constrained_log_probs(
        &self,
        saved: &mut SavedActivations,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
    ) -> Result<Vec<TokenLogProb>> {
        self.log_probs_before_backward(saved, targets, allowed, dist, None)
    }

    /// Like [`Decoder::constrained_log_probs`]. With `predict`, the CPU backend can backpropagate
    /// through the LM head while it has the logits, instead of computing them a second time. A
    /// wrong prediction only costs time: the gradient is bit-identical with any prediction or none.
    pub fn log_probs_before_backward(
        &self,
        saved: &mut SavedActivations,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
        predict: Option<PredictGrads<'_>>,
    ) -> Result<Vec<TokenLogProb>> {
        self.check_targets(saved, targets)?;
        let found = self
            .backend
            .log_probs(&mut *saved.backend, targets, allowed, dist, predict)?;
        saved.logprobs = Some(targets.len());
        Ok(found)
    }

    pub(crate) fn check_targets(&self, saved: &SavedActivations, targets: &[Target]) -> Result<()> {
        if let Some(target) = targets.iter().find(|t| t.row as usize >= saved.rows) {
            return Err(ModelError::OutOfRange(format!(
                "a target refers to row {}, but the pass has {} rows",
                target.row, saved.rows
            )));
        }
        let tokens: Vec<u32> = targets.iter().map(|t| t.token).collect();
        self.check_tokens(&tokens, &[])
    }

    /// The part of the last [`Decoder::log_probs_before_backward`] that belongs to the backward pass.
    pub fn early_backward_time(&self, saved: &SavedActivations) -> Duration {
        self.backend.early_backward_time(&*saved.backend)
    }

    /// Creates empty gradients for one step.
    pub fn gradients(&self) -> Gradients {
        Gradients::default()
    }

    /// The length of the vector that [`Gradients::to_values`] returns for this adapter.
    pub fn gradient_count(&self, adapter: &Adapter) -> usize {
        self.backend.gradient_count(adapter)
    }

    /// Restores gradients from the flat vector that [`Gradients::to_values`] returned. The vector
    /// must come from a decoder with the same backend and dtype.
    ///
    /// # Errors
    /// Fails if the number of values doesn't fit `adapter`.
    pub fn gradients_from_values(&self, adapter: &Adapter, values: &[f32]) -> Result<Gradients> {
        let parameters = self.gradient_count(adapter);
        if values.len() != parameters {
            return Err(ModelError::OutOfRange(format!(
                "the gradient has {} values, but the adapter has {parameters} parameters",
                values.len()
            )));
        }
        self.backend.gradients_from_values(adapter, values)
    }

    /// Runs the backward pass, and accumulates the adapter's gradients in `gradients`.
    /// `logprob_grads[i]` is the derivative of the loss with respect to the log-prob of target `i`
    /// in the last [`Decoder::log_probs`] call on `saved`.
    ///
    /// # Errors
    /// Fails if the forward pass used [`SavePolicy::Nothing`], no log-probs were computed, or
    /// `logprob_grads` doesn't have one value for each target.
    pub fn backward(
        &self,
        saved: SavedActivations,
        logprob_grads: &[f32],
        adapter: &Adapter,
        gradients: &mut Gradients,
    ) -> Result<()> {
        self.filtered_backward(saved, logprob_grads, adapter, 0.0, gradients)
    }

    /// Like [`Decoder::backward`], but with gradient filtering. Each linear layer skips the tokens
    /// with the smallest output gradients, as many as together have at most the fraction
    /// `gradient_filter` of that gradient's squared norm. Only the CPU backend filters;
    /// the others compute the exact gradient.
    pub fn filtered_backward(
        &self,
        saved: SavedActivations,
        logprob_grads: &[f32],
        adapter: &Adapter,
        gradient_filter: f32,
        gradients: &mut Gradients,
    ) -> Result<()> {
        saved.check_scored(logprob_grads)?;
        self.backend.backward(
            saved.backend,
            logprob_grads,
            adapter,
            gradient_filter,
            gradients,
        )
    }

    /// Returns the log-prob of each token in a sequence given the tokens before it, starting with
    /// the second token.
    ///
    /// # Errors
    /// Fails if the sequence is longer than the context, or has an unknown id.
    pub fn sequence_log_probs(
        &self,
        tokens: &[u32],
        adapter: Option<&Adapter>,
        dist: &Distribution,
    ) -> Result<Vec<f32>> {
        if tokens.len() < 2 {
            return Ok(Vec::new());
        }
        self.check_tokens(tokens, &[])?;
        self.backend.sequence_log_probs(self, tokens, adapter, dist)
    }

    /// Computes [`Decoder::sequence_log_probs`] with a training pass.
    pub(crate) fn packed_log_probs(
        &self,
        tokens: &[u32],
        adapter: Option<&Adapter>,
        dist: &Distribution,
    ) -> Result<Vec<f32>> {
        let mut rows = PackedRows::new();
        rows.push_sequence(&tokens[..tokens.len() - 1]);
        let mut saved = self.forward(&rows, adapter, &ForwardOptions::default())?;
        let target = |(row, &token)| Target { row, token };
        let targets: Vec<Target> = (0..).zip(&tokens[1..]).map(target).collect();
        let found = self.log_probs(&mut saved, &targets, dist)?;
        Ok(found.into_iter().map(|t| t.logprob).collect())
    }
}

impl SavedActivations {
    fn check_scored(&self, logprob_grads: &[f32]) -> Result<()> {
        let problem = match self.logprobs {
            _ if !self.requires_grad => {
                "a backward pass needs a forward pass that saved its activations".to_owned()
            }
            None => "log-probs must be computed before the backward pass".to_owned(),
            Some(count) if count != logprob_grads.len() => {
                format!(
                    "{} log-prob gradients were given for {count} targets",
                    logprob_grads.len()
                )
            }
            Some(_) => return Ok(()),
        };
        Err(ModelError::OutOfRange(problem))
    }
}

#[cfg(test)]
mod tests;
