//! The memory of a whole training step, and the budget that it leaves for activations. Layers that
//! exceed the budget use activation checkpointing.

use tina_model_files::{LoraConfig, MICRO_BATCH_TOKENS};

use crate::{Decoder, PassMemory, PassShape};

/// The memory that a training step needs on its device, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepMemory {
    /// The memory of the largest micro-batch.
    pub pass: PassMemory,
    /// The memory outside the micro-batches. On a CPU this is the process, the adapter, the
    /// optimizer state and the gradients. On a GPU it is only the gradients, since the optimizer's
    /// state is already allocated when a step measures the free memory.
    pub overhead: usize,
    /// Whether the reference model is also run, for the KL term.
    pub base: bool,
}

impl StepMemory {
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
pub fn gpu_gradient_bytes(parameters: usize, passes: usize) -> usize {
    (1 + reduction_depth(passes)) * parameters * size_of::<f32>()
}

/// Returns the default size of a micro-batch on a GPU whose weights leave `free` bytes: up to 16 times
/// the `fewest` tokens, as far as half of that memory holds all activations.
pub fn gpu_micro_batch_tokens(
    free: usize,
    fewest: usize,
    pass_of_rows: impl Fn(usize) -> Option<PassMemory>,
) -> usize {
    for factor in [16, 8, 4, 2] {
        let rows = factor * fewest;
        if let Some(pass) = pass_of_rows(rows)
            && pass.without_activations() - pass.weights + pass.activations(pass.layers) <= free / 2
        {
            return rows;
        }
    }
    fewest
}

impl Decoder {
    /// Returns the default micro-batch size in tokens. GPUs are faster with larger micro-batches. The
    /// size depends on total memory and not on free memory, so that runs are reproducible.
    pub fn default_micro_batch_tokens(&self, lora: &LoraConfig, longest: usize) -> usize {
        let fewest = MICRO_BATCH_TOKENS as usize;
        let Some(total) = self.gpu_bytes() else {
            return fewest;
        };
        let weights = self.pass_memory(&PassShape::default(), None).weights;
        gpu_micro_batch_tokens(total.saturating_sub(weights), fewest, |rows| {
            Some(self.pass_memory(&PassShape::at_most(rows, longest.min(rows)), Some(lora)))
        })
    }
}

/// Returns the depth of the binary tree in which the gradients of `passes` micro-batches are summed,
/// which is also the peak number of partial sums held at once.
pub fn reduction_depth(passes: usize) -> usize {
    passes.max(1).next_power_of_two().ilog2() as usize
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
