//! Training passes. The forward pass over packed sequences returns [`SavedActivations`], from which
//! the log-probs of targets are computed. The backward pass then gives the adapter's gradients.

use candle_core::Tensor;

use crate::{
    adapter::Adapter,
    cpu::{CpuActivations, LayerGradients},
    cuda::{CudaActivations, CudaGradients},
    decoder::{Backend, Decoder},
    dropout::Dropout,
    kernels::{
        distribution::{AllowedTokens, Distribution, TokenLogProb},
        elementwise::add,
    },
    memory::PassShape,
    packed_rows::{PackedRows, Target},
};
use tina_model_files::{ModelError, Result, tensors::cpu_tensor};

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
    pub(crate) backend: DeviceActivations,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a learner holds few at a time")]
pub(crate) enum DeviceActivations {
    Cpu(CpuActivations),
    Cuda(CudaActivations),
}

/// The gradients of an adapter's parameters in f32, for gradient accumulation over micro-batches.
///
/// Floating-point sums depend on their order. [`Decoder::backward`] accumulates in the order of its
/// calls. For another order, give each pass its own [`Gradients`], and combine them with
/// [`Gradients::add`].
#[derive(Debug, Default)]
pub struct Gradients(Option<Sums>);

/// The accumulated gradients, which stay on the device that computes them.
#[derive(Debug)]
enum Sums {
    Cpu(Vec<LayerGradients>),
    Cuda(CudaGradients),
}

impl Gradients {
    /// Adds `other` element by element. `a.add(b)` and `b.add(a)` give the same bits.
    ///
    /// # Errors
    /// Fails if `other` belongs to another adapter or kind of device.
    pub fn add(&mut self, other: Self) -> Result<()> {
        match (&mut self.0, other.0) {
            (None, other) => self.0 = other,
            (Some(Sums::Cpu(own)), Some(Sums::Cpu(other))) => LayerGradients::add(own, &other)?,
            (Some(Sums::Cuda(own)), Some(Sums::Cuda(other))) => own.add(&other)?,
            _ => return Err(another_adapter()),
        }
        Ok(())
    }

    /// Whether no backward pass has been accumulated yet.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the gradients as one flat vector, which is empty if no pass has been added yet.
    ///
    /// # Errors
    /// Fails if copying the gradients from a GPU fails.
    pub fn to_values(&self) -> Result<Vec<f32>> {
        match &self.0 {
            None => Ok(Vec::new()),
            Some(Sums::Cpu(layers)) => Ok(LayerGradients::to_values(layers)),
            Some(Sums::Cuda(sums)) => sums.to_values(),
        }
    }

    /// The gradients in the order of [`Adapter::parameters`], or `None` if no pass was added yet.
    ///
    /// # Errors
    /// Fails if the gradients belong to another adapter, or a GPU fails.
    pub fn into_tensors(self, adapter: &Adapter) -> Result<Option<Vec<Tensor>>> {
        let layers = match self.0 {
            None => return Ok(None),
            Some(Sums::Cpu(layers)) => layers,
            Some(Sums::Cuda(sums)) => layers_of(adapter, &sums.to_values()?)?,
        };
        let rank = adapter.config.rank;
        let mut tensors = Vec::new();
        for (layer, matrices) in layers.into_iter().zip(adapter.matrices.iter()) {
            let mut pairs = layer.pairs;
            for matrix in matrices {
                // Fused modules share one A, which gets the sum of their gradients.
                let (mut a, mut b) = (Vec::new(), Vec::new());
                for module in &matrix.modules {
                    let own = pairs[*module as usize].take().ok_or_else(another_adapter)?;
                    b.extend(transposed(&own.b, own.b.len() / rank));
                    if a.is_empty() {
                        a = own.a;
                    } else {
                        add(&mut a, &own.a);
                    }
                }
                let (inner, outer) = (a.len() / rank, b.len() / rank);
                tensors.push(cpu_tensor(a, (rank, inner))?);
                tensors.push(cpu_tensor(b, (outer, rank))?);
            }
        }
        Ok(Some(tensors))
    }
}

/// Transposes a matrix whose rows have `width` values.
fn transposed(values: &[f32], width: usize) -> Vec<f32> {
    let rows = values.len() / width;
    let mut out = vec![0f32; values.len()];
    for (r, row) in values.chunks_exact(width).enumerate() {
        for (column, value) in row.iter().enumerate() {
            out[column * rows + r] = *value;
        }
    }
    out
}

pub(crate) fn another_adapter() -> ModelError {
    ModelError::Adapter("the gradients belong to another adapter".into())
}

/// Splits a flat gradient into the gradients of each layer's LoRA matrices, with the shapes of
/// `adapter`.
fn layers_of(adapter: &Adapter, values: &[f32]) -> Result<Vec<LayerGradients>> {
    check_count(adapter, values)?;
    let mut layers = LayerGradients::zeros(adapter);
    LayerGradients::fill(&mut layers, values);
    Ok(layers)
}

/// Rejects a flat gradient whose length doesn't match the adapter.
fn check_count(adapter: &Adapter, values: &[f32]) -> Result<()> {
    let parameters = adapter.gradient_count();
    if values.len() as u64 == parameters {
        return Ok(());
    }
    Err(ModelError::OutOfRange(format!(
        "the gradient has {} values, but the adapter has {parameters} parameters",
        values.len()
    )))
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
        let dropout = options.dropout;
        let backend = match &self.backend {
            Backend::Cpu(model) => {
                DeviceActivations::Cpu(model.forward(rows, adapter, dropout, keep)?)
            }
            Backend::Cuda(model) => {
                DeviceActivations::Cuda(model.forward(rows, adapter, dropout, keep)?)
            }
        };
        Ok(SavedActivations {
            rows: rows.len(),
            backend,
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
        if let Some(target) = targets.iter().find(|t| t.row as usize >= saved.rows) {
            return Err(ModelError::OutOfRange(format!(
                "a target refers to row {}, but the pass has {} rows",
                target.row, saved.rows
            )));
        }
        let tokens: Vec<u32> = targets.iter().map(|t| t.token).collect();
        self.check_tokens(&tokens, &[])?;
        match (&self.backend, &mut saved.backend) {
            (Backend::Cpu(model), DeviceActivations::Cpu(saved)) => {
                model.log_probs(saved, targets, allowed, dist)
            }
            (Backend::Cuda(model), DeviceActivations::Cuda(saved)) => {
                model.log_probs(saved, targets, allowed, dist)
            }
            _ => Err(another_decoder()),
        }
    }

    /// Creates empty gradients for one step.
    pub fn gradients(&self) -> Gradients {
        Gradients::default()
    }

    /// Restores gradients from the flat vector that [`Gradients::to_values`] returned. The vector
    /// must come from a decoder with the same backend and dtype.
    ///
    /// # Errors
    /// Fails if the number of values doesn't fit `adapter`.
    pub fn gradients_from_values(&self, adapter: &Adapter, values: &[f32]) -> Result<Gradients> {
        let sums = match &self.backend {
            Backend::Cpu(_) => Sums::Cpu(layers_of(adapter, values)?),
            Backend::Cuda(model) => {
                check_count(adapter, values)?;
                Sums::Cuda(CudaGradients::from_values(&model.gpu, values)?)
            }
        };
        Ok(Gradients(Some(sums)))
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
    /// `gradient_filter` of that gradient's squared norm. A GPU computes the exact gradient.
    pub fn filtered_backward(
        &self,
        saved: SavedActivations,
        logprob_grads: &[f32],
        adapter: &Adapter,
        gradient_filter: f32,
        gradients: &mut Gradients,
    ) -> Result<()> {
        match (&self.backend, saved.backend) {
            (Backend::Cpu(model), DeviceActivations::Cpu(mut saved)) => {
                let mut scored = check_scored(
                    saved.requires_grad,
                    saved.scored.take(),
                    |s| &s.targets,
                    logprob_grads,
                )?;
                let mut logprob_grads = logprob_grads.to_vec();
                if gradient_filter > 0.0 {
                    scored.filter(&mut logprob_grads, gradient_filter);
                }
                let d = model.log_probs_backward(&saved.hidden, scored, &logprob_grads);
                let zeros = || Sums::Cpu(LayerGradients::zeros(adapter));
                match gradients.0.get_or_insert_with(zeros) {
                    Sums::Cpu(sums) => model.backward(saved, &d, adapter, gradient_filter, sums),
                    Sums::Cuda(_) => Err(another_decoder()),
                }
            }
            (Backend::Cuda(model), DeviceActivations::Cuda(mut saved)) => {
                let scored = check_scored(
                    saved.requires_grad,
                    saved.scored.take(),
                    |s| &s.targets,
                    logprob_grads,
                )?;
                let found = model.backward(saved, &scored, logprob_grads, adapter)?;
                gradients.add(Gradients(Some(Sums::Cuda(found))))
            }
            _ => Err(another_decoder()),
        }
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
        if let Backend::Cuda(model) = &self.backend {
            return self.sampling_log_probs(model, tokens, adapter, dist);
        }
        let mut rows = PackedRows::new();
        rows.push_sequence(&tokens[..tokens.len() - 1]);
        let mut saved = self.forward(&rows, adapter, &ForwardOptions::default())?;
        let target = |(row, &token)| Target { row, token };
        let targets: Vec<Target> = (0..).zip(&tokens[1..]).map(target).collect();
        let found = self.log_probs(&mut saved, &targets, dist)?;
        Ok(found.into_iter().map(|t| t.logprob).collect())
    }
}

fn check_scored<S>(
    requires_grad: bool,
    scored: Option<S>,
    targets: fn(&S) -> &Vec<Target>,
    logprob_grads: &[f32],
) -> Result<S> {
    if !requires_grad {
        return Err(ModelError::OutOfRange(
            "a backward pass needs a forward pass that saved its activations".into(),
        ));
    }
    let scored = scored.ok_or_else(|| {
        ModelError::OutOfRange("log-probs must be computed before the backward pass".into())
    })?;
    let count = targets(&scored).len();
    if count != logprob_grads.len() {
        return Err(ModelError::OutOfRange(format!(
            "{} log-prob gradients were given for {count} targets",
            logprob_grads.len()
        )));
    }
    Ok(scored)
}

fn another_decoder() -> ModelError {
    ModelError::OutOfRange("the saved activations or gradients belong to another decoder".into())
}

#[cfg(test)]
mod tests;
