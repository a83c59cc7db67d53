//! Estimates the memory of a training step, and the budget for activations. Layers that exceed the
//! budget use activation checkpointing (gradient checkpointing). See `docs/configuration.md`.

use tina_model::{
    Adapter, Decoder, Distribution, ForwardOptions, ModelError, PackedRows, PassShape, SavePolicy,
    StepMemory, gpu_gradient_bytes, reduction_depth,
};

use crate::{loss::Loss, micro_batch::MAX_PREFIX_MULTIPLE};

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
/// gradient. Partial gradient sums need additional memory ([`reduction_depth`]).
const PASS_COPIES: usize = 7;

/// A GPU's available memory is divided by this number to get the amount that is left free for small
/// buffers.
const LEFT_FREE: usize = 32;

/// Estimates a step of `passes` micro-batches, the largest of which has this `shape`.
pub fn estimate_step(
    decoder: &Decoder,
    adapter: &Adapter,
    loss: &Loss,
    shape: &PassShape,
    passes: usize,
) -> StepMemory {
    let pass = decoder.pass_memory(shape, Some(adapter.config()));
    let parameters = adapter.parameter_count() as usize;
    let overhead = match decoder.gpu_bytes() {
        None => {
            let copies = ADAPTER_COPIES.max(PASS_COPIES + reduction_depth(passes));
            PROCESS + copies * parameters * size_of::<f32>()
        }
        Some(_) => gpu_gradient_bytes(parameters, passes),
    };
    StepMemory {
        pass,
        overhead,
        base: loss.kl.in_loss(),
    }
}

/// Returns the most rows that a micro-batch can have. It exceeds the token budget if one sequence
/// does, or if splitting it would repeat a long prompt.
pub fn max_pass_rows(budget: usize, longest_sequence: usize, longest_prompt: usize) -> usize {
    budget
        .max(longest_sequence)
        .max(MAX_PREFIX_MULTIPLE * longest_prompt)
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
