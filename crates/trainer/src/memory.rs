//! Estimates the memory of a training step, and the budget for activations. Layers that exceed the
//! budget use activation checkpointing (gradient checkpointing). See `docs/performance.md`.

use tina_config::MICRO_BATCH_TOKENS;
use tina_model::{
    Adapter, Decoder, Distribution, ForwardOptions, LoraConfig, ModelError, PackedRows, PassMemory,
    PassShape, SavePolicy,
};

use crate::{loss::Loss, tree};

/// The overhead of the process in bytes: its code, its threads and memory that the allocator
/// retains.
const PROCESS: usize = 24 << 20;

/// The number of f32 buffers of the adapter's size that exist at the end of a step:
/// - the old adapter, and its repacked copies for the forward and the backward pass
/// - the new adapter, and its repacked copy for the log-probs that verify weight sync
/// - the old and the new Adam moments
/// - two serialized files, and either the gradients or a write buffer
const ADAPTER_COPIES: usize = 13;

/// The number of f32 buffers of the adapter's size that exist while micro-batches run: the old
/// adapter, its two copies repacked for matmuls, two Adam moments, the serialized file, and one
/// gradient. Partial gradient sums need additional memory ([`tree::depth`]).
const PASS_COPIES: usize = 7;

/// A GPU's available memory is divided by this number to get the amount that is left free for small
/// buffers.
const LEFT_FREE: usize = 32;

/// The memory that a training step needs on its device, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepMemory {
    /// The memory of the largest micro-batch.
    pub pass: PassMemory,
    /// The memory outside the micro-batches. On a CPU this is the process, the adapter, the
    /// optimizer state and the gradients. On a GPU it is only the gradients.
    pub overhead: usize,
    /// Whether the reference model is also run, for the KL term.
    pub base: bool,
}

impl StepMemory {
    /// Estimates a step whose largest micro-batch has this `shape`.
    pub fn new(decoder: &Decoder, adapter: &Adapter, loss: &Loss, shape: &PassShape) -> Self {
        Self {
            pass: decoder.pass_memory(shape, Some(adapter.config())),
            overhead: 0,
            base: loss.kl.in_loss(),
        }
        .with_passes(decoder, adapter, 1)
    }

    /// Adjusts the estimate for gradient accumulation over `passes` micro-batches.
    #[must_use]
    pub(crate) fn with_passes(self, decoder: &Decoder, adapter: &Adapter, passes: usize) -> Self {
        let parameters = adapter.parameter_count() as usize;
        let beside = match decoder.gpu_bytes() {
            None => {
                let copies = ADAPTER_COPIES.max(PASS_COPIES + tree::depth(passes));
                PROCESS + copies * parameters * size_of::<f32>()
            }
            Some(_) => gpu_gradient_bytes(parameters, passes),
        };
        Self {
            overhead: beside,
            ..self
        }
    }

    fn rest(&self) -> usize {
        self.overhead + self.pass.without_activations()
    }

    /// Returns the peak memory of the process if the last `kept` layers keep their activations.
    pub fn peak(&self, kept: usize) -> usize {
        // The reference model's forward pass needs the working memory of one layer. If any layer
        // uses activation checkpointing, that memory is already counted.
        let base = self.base && kept >= self.pass.layers;
        self.rest() + self.pass.activations(kept) + if base { self.pass.layer } else { 0 }
    }

    /// Returns the activation budget that keeps the process within `limit`. `None` means no limit.
    pub fn for_activations(&self, limit: Option<usize>) -> usize {
        let Some(limit) = limit else {
            return usize::MAX;
        };
        let bytes = limit.saturating_sub(self.rest());
        let all = self.pass.activations(self.pass.layers);
        if self.base && bytes < all + self.pass.layer {
            return bytes.min(all.saturating_sub(1));
        }
        bytes
    }

    /// Returns how many layers can keep their activations within `limit`. The others are
    /// checkpointed.
    pub fn layers_kept(&self, limit: Option<usize>) -> usize {
        self.pass.layers_saved(self.for_activations(limit))
    }
}

/// Returns the GPU memory for gradients: one for the running micro-batch, plus the partial sums.
pub(crate) fn gpu_gradient_bytes(parameters: usize, passes: usize) -> usize {
    (1 + tree::depth(passes)) * parameters * size_of::<f32>()
}

/// Returns the default memory limit on a CPU: the model's weights plus half of the available
/// memory, because other processes may need the rest. Returns `None` on a GPU, or if the available
/// memory is unknown.
pub fn default_limit(decoder: &Decoder) -> Option<usize> {
    match decoder.gpu_bytes() {
        None => Some(weights(decoder) + decoder.available_bytes()? / 2),
        Some(_) => None,
    }
}

/// Returns the memory limit for the next training step. On a GPU the default is nearly all memory
/// that is free now, because rollout workers on that GPU have already freed their memory or left
/// room for training.
pub fn step_limit(decoder: &Decoder, given: Option<usize>) -> Option<usize> {
    match decoder.gpu_bytes() {
        Some(_) if given.is_none() => {
            let available = decoder.available_bytes()?;
            Some(weights(decoder) + available - available / LEFT_FREE)
        }
        _ => given,
    }
}

/// Returns the default micro-batch size in tokens. GPUs are faster with larger micro-batches. The
/// size depends on total memory and not on free memory, so that runs are reproducible.
pub fn default_pass_tokens(decoder: &Decoder, lora: &LoraConfig, longest: usize) -> usize {
    let fewest = MICRO_BATCH_TOKENS as usize;
    let Some(total) = decoder.gpu_bytes() else {
        return fewest;
    };
    let room = total.saturating_sub(weights(decoder)) / 2;
    for factor in [16, 8, 4, 2] {
        let rows = factor * fewest;
        let pass = decoder.pass_memory(&PassShape::at_most(rows, longest.min(rows)), Some(lora));
        if pass.without_activations() - pass.weights + pass.activations(pass.layers) <= room {
            return rows;
        }
    }
    fewest
}

/// Warms up a GPU with a tiny gradient computation. Drivers load kernels on first use, and that
/// memory must be allocated before a step measures how much is free.
///
/// # Errors
/// Fails on a GPU error. Out-of-memory errors are left to the first step, which can report how much
/// is missing.
pub fn load_kernels(decoder: &Decoder, adapter: &Adapter) -> Result<(), ModelError> {
    if decoder.gpu_bytes().is_none() {
        return Ok(());
    }
    let _buffers = TrainingBuffers(decoder);
    match run_tiny_pass(decoder, adapter) {
        Err(error) if error.is_out_of_memory() => Ok(()),
        result => result,
    }
}

/// Runs a forward and a backward pass on a single token.
fn run_tiny_pass(decoder: &Decoder, adapter: &Adapter) -> Result<(), ModelError> {
    let mut rows = PackedRows::new();
    let targets = rows.push_group(&[0], &[&[0]]).concat();
    let options = ForwardOptions {
        save: SavePolicy::ALL,
        dropout: None,
    };
    let mut tape = decoder.forward(&rows, Some(adapter), &options)?;
    decoder.log_probs(&mut tape, &targets, &Distribution::FULL)?;
    decoder.backward(tape, &[1.0], adapter, &mut decoder.gradients())
}

fn weights(decoder: &Decoder) -> usize {
    decoder.pass_memory(&PassShape::default(), None).weights
}

/// A guard that frees the GPU buffers for training when it is dropped.
pub(crate) struct TrainingBuffers<'a>(pub(crate) &'a Decoder);

impl Drop for TrainingBuffers<'_> {
    fn drop(&mut self) {
        self.0.free_training_memory();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(base: bool) -> StepMemory {
        StepMemory {
            pass: PassMemory {
                weights: 1000,
                layers: 4,
                layer: 100,
                input: 10,
                working: 20,
                vocabulary: 30,
            },
            overhead: 50,
            base,
        }
    }

    #[test]
    fn the_layers_that_keep_activations_fit_the_memory_limit() {
        for base in [false, true] {
            let memory = memory(base);
            assert_eq!(memory.layers_kept(None), 4);
            assert_eq!(memory.layers_kept(Some(0)), 0);
            let mut before = 0;
            for limit in (memory.peak(0)..memory.peak(0) + 600).step_by(7) {
                let kept = memory.layers_kept(Some(limit));
                assert!(memory.peak(kept) <= limit, "{kept} layers in {limit}");
                assert!(kept >= before, "less in {limit} than in a smaller limit");
                before = kept;
            }
            assert_eq!(before, 4);
        }
    }
}
