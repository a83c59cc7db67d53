//! The memory that a training step takes on its device, and how much of it activations may use. `docs/performance.md`
//! describes it in words.

use tina_config::MICRO_BATCH_TOKENS;
use tina_model::{
    Adapter, Decoder, Device, Distribution, ForwardOptions, Keep, LoraConfig, ModelError,
    PackedRows, PassMemory, PassShape,
};

use crate::{loss::Loss, tree};

/// The program itself, its threads, and what the allocator holds back.
const PROCESS: usize = 24 << 20;

/// Copies of the adapter's parameters, in f32, at the end of a step: the old adapter, packed for
/// both passes; the new one, packed for the probe; two moments, old and new; two files; and, at
/// different times, the gradients and what is written into a file.
const ADAPTER_COPIES: usize = 13;

/// Those that stand while passes are computed: the old adapter, packed for both passes; two moments
/// and the file; and the gradient of a pass. Sums of passes that wait for others come on top
/// ([`tree::depth`]).
const PASS_COPIES: usize = 7;

/// A GPU keeps a part of its memory free for small buffers: the whole divided by this number.
const LEFT_FREE: usize = 32;

/// Bytes that a learning step takes on its device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepMemory {
    /// Of its largest pass.
    pub pass: PassMemory,
    /// Everything beside the passes: on a CPU the process itself, adapter, optimiser and gradients, and on a GPU only
    /// gradients.
    pub beside: usize,
    /// Whether the base model is computed as well, for the KL term.
    pub base: bool,
}

impl StepMemory {
    /// A step with this loss whose largest pass has this shape.
    pub fn new(decoder: &Decoder, adapter: &Adapter, loss: &Loss, shape: &PassShape) -> Self {
        Self {
            pass: decoder.pass_memory(shape, Some(adapter.config())),
            beside: 0,
            base: loss.kl.in_loss(),
        }
        .with_passes(decoder, adapter, 1)
    }

    /// The same of a step of so many passes, whose sums of gradients wait for each other.
    #[must_use]
    pub(crate) fn with_passes(self, decoder: &Decoder, adapter: &Adapter, passes: usize) -> Self {
        let parameters = adapter.parameter_count() as usize;
        let beside = match decoder.device() {
            Device::Cpu => {
                let copies = ADAPTER_COPIES.max(PASS_COPIES + tree::depth(passes));
                PROCESS + copies * parameters * size_of::<f32>()
            }
            Device::Cuda(_) => gpu_gradient_bytes(parameters, passes),
        };
        Self { beside, ..self }
    }

    fn rest(&self) -> usize {
        self.beside + self.pass.rest()
    }

    /// The most that the process takes when the last `kept` layers keep their activations.
    pub fn peak(&self, kept: usize) -> usize {
        // The base model is computed in the memory of one layer, as are layers that weren't kept.
        let base = self.base && kept >= self.pass.layers;
        self.rest() + self.pass.activations(kept) + if base { self.pass.layer } else { 0 }
    }

    /// Room for activations if the process is to take no more than `limit`; `None`: no limit.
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

    /// Layers that keep their activations under `limit`.
    pub fn layers_kept(&self, limit: Option<usize>) -> usize {
        self.pass.layers_kept(self.for_activations(limit))
    }
}

/// The gradients of a step on a GPU: that of a pass, and the sums that wait for others.
pub(crate) fn gpu_gradient_bytes(parameters: usize, passes: usize) -> usize {
    (1 + tree::depth(passes)) * parameters * size_of::<f32>()
}

/// What a trainer on a CPU may take where nobody said: what it holds, and half of what is available when the model is
/// loaded, since it may not be alone. `None` on a GPU, and where the system does not tell.
pub fn default_limit(decoder: &Decoder) -> Option<usize> {
    match decoder.device() {
        Device::Cpu => Some(weights(decoder) + decoder.available_bytes()? / 2),
        Device::Cuda(_) => None,
    }
}

/// The limit of the next step. Without a `given` one it is nearly all that is free on a GPU now: workers there have given
/// back what they don't need, or left enough free.
pub fn step_limit(decoder: &Decoder, given: Option<usize>) -> Option<usize> {
    match decoder.device() {
        Device::Cuda(_) if given.is_none() => {
            let available = decoder.available_bytes()?;
            Some(weights(decoder) + available - available / LEFT_FREE)
        }
        _ => given,
    }
}

/// The tokens of a pass where the config doesn't set them. A GPU is faster with larger passes. The size of its memory counts and
/// not what is free, so that a config gives the same adapter each time.
pub fn default_pass_tokens(decoder: &Decoder, lora: &LoraConfig, longest: usize) -> usize {
    let fewest = MICRO_BATCH_TOKENS as usize;
    let Device::Cuda(gpu) = decoder.device() else {
        return fewest;
    };
    let room = gpu
        .total_bytes()
        .unwrap_or(0)
        .saturating_sub(weights(decoder))
        / 2;
    for factor in [16, 8, 4, 2] {
        let rows = factor * fewest;
        let pass = decoder.pass_memory(&PassShape::at_most(rows, longest.min(rows)), Some(lora));
        if pass.rest() - pass.weights + pass.activations(pass.layers) <= room {
            return rows;
        }
    }
    fewest
}

/// Computes a small gradient on a GPU. Drivers load kernels at their first use, which takes memory: it has to be gone before
/// a step measures what is free.
///
/// # Errors
/// When the GPU fails. A lack of memory is left to the first step, which can say how much is missing.
pub fn load_kernels(decoder: &Decoder, adapter: &Adapter) -> Result<(), ModelError> {
    if matches!(decoder.device(), Device::Cpu) {
        return Ok(());
    }
    let _buffers = LearningBuffers(decoder);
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
        keep: Keep::ALL,
        dropout: None,
    };
    let mut tape = decoder.forward(&rows, Some(adapter), &options)?;
    decoder.log_probs(&mut tape, &targets, &Distribution::FULL)?;
    decoder.backward(tape, &[1.0], adapter, &mut decoder.gradients())
}

fn weights(decoder: &Decoder) -> usize {
    decoder.pass_memory(&PassShape::default(), None).weights
}

/// Gives the buffers of learning passes back to the GPU when it is dropped.
pub(crate) struct LearningBuffers<'a>(pub(crate) &'a Decoder);

impl Drop for LearningBuffers<'_> {
    fn drop(&mut self) {
        self.0.free_learning_memory();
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
            beside: 50,
            base,
        }
    }

    #[test]
    fn a_limit_is_kept_to_where_it_can_be() {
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
