//! The buffers of passes. They are allocated once, and the next pass uses them again.

use std::sync::{Arc, Mutex, MutexGuard};

use half::bf16;

use super::sampled_rows::ReusedRows;
use crate::kernels::matmul::Frozen;

/// The results of a layer's forward pass that its backward pass reads, in row-major f32.
#[derive(Debug, Default)]
pub(crate) struct Activations {
    /// `[rows, hidden]`
    pub(crate) input: Vec<f32>,
    /// Queries before the norm of each head, if the model has one: `[rows, queries * width]`.
    pub(crate) raw_q: Vec<f32>,
    /// Keys before the norm of each head, `[rows, keys * width]`.
    pub(crate) raw_k: Vec<f32>,
    /// Values before a convolution.
    pub(crate) raw_v: Vec<f32>,
    /// Rotated queries, `[rows, queries * width]`.
    pub(crate) q: Vec<f32>,
    /// Rotated keys, `[rows, keys * width]`.
    pub(crate) k: Vec<f32>,
    /// `[rows, keys * width]`
    pub(crate) v: Vec<f32>,
    /// The result of attention or a delta net, `[rows, queries * width]`.
    pub(crate) attn_output: Vec<f32>,
    /// The same result before its gate, if it has one.
    pub(crate) ungated: Vec<f32>,
    /// The input of that gate's activation.
    pub(crate) output_gate: Vec<f32>,
    /// The inputs for a delta net's decays and rates, `[rows, 2 * value heads]`.
    pub(crate) gate_inputs: Vec<f32>,
    /// The decays and rates of a delta net.
    pub(crate) gates: Vec<f32>,
    /// The softmax statistics for the backward pass of attention.
    pub(crate) stats: Vec<f32>,
    /// The results of attention and MLP before a norm, if they have one: `[rows, hidden]`.
    pub(crate) results: [Vec<f32>; 2],
    /// The residual stream after attention, `[rows, hidden]`.
    pub(crate) post_attn_residual: Vec<f32>,
    /// `[rows, intermediate]`
    pub(crate) gate: Vec<f32>,
    /// `[rows, intermediate]`
    pub(crate) up: Vec<f32>,
    /// s x Aᵀ of each module, `[rows, rank]`.
    pub(crate) lora_hidden: [Vec<f32>; 7],
}

/// Lists all buffers of `&Activations` or `&mut Activations`, in the same order.
macro_rules! buffers {
    ($activations:expr) => {
        buffers!(
            $activations,
            input raw_q raw_k raw_v q k v attn_output ungated output_gate gate_inputs gates stats post_attn_residual gate up
        )
    };
    ($activations:expr, $($buffer:ident)+) => {{
        let Activations { $($buffer,)+ results, lora_hidden } = $activations;
        [$($buffer),+].into_iter().chain(results).chain(lora_hidden).collect()
    }};
}

impl Activations {
    pub(crate) fn buffers(&self) -> Vec<&Vec<f32>> {
        buffers!(self)
    }

    pub(crate) fn buffers_mut(&mut self) -> Vec<&mut Vec<f32>> {
        buffers!(self)
    }

    pub(crate) fn bytes(&self) -> usize {
        let floats: usize = self.buffers().into_iter().map(Vec::capacity).sum();
        floats * size_of::<f32>()
    }
}

/// The buffers that a pass needs only while it runs.
#[derive(Debug, Default)]
pub(crate) struct Workspace {
    /// Normed rows, `[rows, hidden]`.
    pub(crate) normed: Vec<f32>,
    /// silu(gate) * up, `[rows, intermediate]`. Before that it has the results of heads.
    pub(crate) inner: Vec<f32>,
    pub(crate) scratch: Scratch,
    /// The activations of a layer that no tape stores.
    pub(crate) layer: Activations,
    /// The next layer's input.
    pub(crate) next: Vec<f32>,
    /// The logits of a slice of rows.
    pub(crate) logits: Vec<f32>,
    /// The probabilities of a pass's targets, `[targets, vocab]`.
    pub(crate) probabilities: Vec<bf16>,
    pub(crate) back: BackwardBuffers,
}

/// The gradients inside of a layer. Each has the name of the activation that it belongs to.
#[derive(Debug, Default)]
pub(crate) struct BackwardBuffers {
    pub(crate) post_attn_residual: Vec<f32>,
    pub(crate) inner: Vec<f32>,
    pub(crate) gate: Vec<f32>,
    pub(crate) up: Vec<f32>,
    pub(crate) normed: Vec<f32>,
    pub(crate) attn_output: Vec<f32>,
    pub(crate) q: Vec<f32>,
    pub(crate) k: Vec<f32>,
    pub(crate) v: Vec<f32>,
    /// The gradients of a delta net's decays and rates.
    pub(crate) gates: Vec<f32>,
    /// The gradient of a value before it was rotated or normed.
    pub(crate) temp: Vec<f32>,
}

/// The buffers that all linear layers share.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    /// The rows of a product, rounded to bf16.
    pub(crate) half: Vec<bf16>,
    /// s dY B, `[rows, rank]`.
    pub(crate) lora_hidden_grad: Vec<f32>,
    /// The weight that is packed again for gradients, if the model doesn't have it in that form.
    pub(crate) weight: Option<Frozen>,
}

/// The part of a layer that a tape stores.
#[derive(Debug)]
pub(crate) enum SavedLayer {
    Full(Box<Activations>),
    /// Only the input, `[rows, hidden]`. The rest is computed again.
    Checkpoint(Vec<f32>),
    /// The rows that sampling has computed, and the activations of the others.
    Sampled(Arc<ReusedRows>, Box<Activations>),
}

/// Activations that no tape uses at present, without their inputs. Later passes use this memory again.
///
/// The pool never holds more than the largest pass so far has needed, whatever the order of small and large passes.
#[derive(Debug, Default)]
pub(crate) struct ActivationPool(Mutex<FreeLayers>);

#[derive(Debug, Default)]
struct FreeLayers {
    free: Vec<Activations>,
    /// The size of the largest pass so far in bytes.
    limit: usize,
}

impl ActivationPool {
    /// Prepares for a pass with `count` layers of `need` bytes. Memory is freed until the pool and the pass together
    /// take no more than the largest pass so far.
    pub(crate) fn prepare(&self, count: usize, need: usize) {
        let mut store = lock(&self.0);
        store.limit = store.limit.max(count * need);
        // The largest activations are taken first, from the end.
        store.free.sort_by_key(Activations::bytes);
        while !store.free.is_empty() {
            let taken = store.free.len().saturating_sub(count);
            let sizes = store.free.iter().map(Activations::bytes).enumerate();
            let held: usize = sizes
                .map(|(i, size)| if i < taken { size } else { size.max(need) })
                .sum();
            let fresh = count.saturating_sub(store.free.len()) * need;
            if held + fresh <= store.limit {
                break;
            }
            // Removes activations that the pass doesn't need, or the largest ones.
            let last = store.free.len() - 1;
            store.free.remove(if taken > 0 { 0 } else { last });
        }
    }

    /// Takes the activations of a layer, or creates empty ones.
    pub(crate) fn take(&self) -> Activations {
        lock(&self.0).free.pop().unwrap_or_default()
    }

    fn give_back(&self, layers: impl Iterator<Item = Activations>) {
        let mut store = lock(&self.0);
        let mut held: usize = store.free.iter().map(Activations::bytes).sum();
        for mut layer in layers {
            // Layers pass their inputs on, so inputs have different sizes.
            layer.input = Vec::new();
            held += layer.bytes();
            if held <= store.limit {
                store.free.push(layer);
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        lock(&self.0).free.iter().map(Activations::bytes).sum()
    }
}

/// The layers of a tape. Dropping them returns their memory to the pool, even if the pass has failed.
#[derive(Debug, Default)]
pub(crate) struct SavedLayers {
    pub(crate) layers: Vec<SavedLayer>,
    pool: Arc<ActivationPool>,
}

impl SavedLayers {
    pub(crate) fn new(pool: &Arc<ActivationPool>) -> Self {
        Self {
            layers: Vec::new(),
            pool: pool.clone(),
        }
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        let bytes = |saved_layer: &SavedLayer| match saved_layer {
            SavedLayer::Full(a) | SavedLayer::Sampled(_, a) => a.bytes(),
            SavedLayer::Checkpoint(input) => size_of::<f32>() * input.capacity(),
        };
        self.layers.iter().map(bytes).sum()
    }
}

impl Drop for SavedLayers {
    fn drop(&mut self) {
        let full = |saved_layer| match saved_layer {
            SavedLayer::Full(activations) => Some(*activations),
            SavedLayer::Checkpoint(_) | SavedLayer::Sampled(..) => None,
        };
        self.pool.give_back(self.layers.drain(..).filter_map(full));
    }
}

/// Locks a mutex even if it is poisoned. It guards only memory, which has no invalid state.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
