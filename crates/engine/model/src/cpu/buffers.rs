//! Activation and scratch buffers on a CPU. They are allocated once and reused by later passes.

use std::sync::{Arc, Mutex};

use half::bf16;
use tina_model_files::LoraModule;

use super::{OperandBuffer, linear_backward::SelectedRows, mlp_backward::SelectedMlpRows};
use crate::kernels::{matmul::FrozenMatrix, memory::temporary_zeros};
use crate::lock;

/// The LoRA down-projection s x Aᵀ of each module, `[rows, rank]`.
pub(crate) type LoraHidden = [Vec<f32>; LoraModule::COUNT];

/// The keys after RoPE and the values that several layers attend to, or their gradients.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeysAndValues {
    pub(crate) k: Vec<f32>,
    pub(crate) v: Vec<f32>,
}

impl KeysAndValues {
    pub(crate) fn zeros_like(&self) -> Self {
        Self {
            k: temporary_zeros(self.k.len()),
            v: temporary_zeros(self.v.len()),
        }
    }
}

/// The activations that a layer's forward pass saves for its backward pass, in row-major f32.
#[derive(Debug, Default)]
pub(crate) struct Activations {
    /// The layer's input, `[rows, hidden]`.
    pub(crate) input: Vec<f32>,
    /// Queries before `q_norm`, if the model has one, `[rows, queries * width]`.
    pub(crate) raw_q: Vec<f32>,
    /// Keys before `k_norm`, `[rows, keys * width]`.
    pub(crate) raw_k: Vec<f32>,
    /// Values before their norm, or before the short convolution of a recurrent layer.
    pub(crate) raw_v: Vec<f32>,
    /// Queries after RoPE, `[rows, queries * width]`.
    pub(crate) q: Vec<f32>,
    /// Keys after RoPE, `[rows, keys * width]`. Like `v`, this is empty if the layer has none of its own.
    pub(crate) k: Vec<f32>,
    /// The attention values, `[rows, keys * width]`.
    pub(crate) v: Vec<f32>,
    /// The output of attention or DeltaNet before `o_proj`, `[rows, queries * width]`.
    pub(crate) attn_output: Vec<f32>,
    /// The attention output before the output gate, if the layer has one.
    pub(crate) ungated: Vec<f32>,
    /// The output gate before its activation function.
    pub(crate) output_gate: Vec<f32>,
    /// The projections from which DeltaNet computes its decay and beta, `[rows, 2 * value heads]`.
    pub(crate) gate_inputs: Vec<f32>,
    /// DeltaNet's decay and beta (the update rate).
    pub(crate) gates: Vec<f32>,
    /// The softmax statistics for the backward pass of attention.
    pub(crate) stats: Vec<f32>,
    /// The outputs of attention, the MLP and the per-layer embedding before their output norms (Gemma),
    /// `[rows, hidden]`.
    pub(crate) results: [Vec<f32>; 3],
    /// The residual stream after attention, `[rows, hidden]`.
    pub(crate) post_attn_residual: Vec<f32>,
    /// The output of the MLP's `gate_proj`, `[rows, intermediate]`.
    pub(crate) gate: Vec<f32>,
    /// The output of the MLP's `up_proj`, `[rows, intermediate]`.
    pub(crate) up: Vec<f32>,
    /// The residual stream after the MLP, if a per-layer embedding is added to it.
    pub(crate) post_mlp_residual: Vec<f32>,
    /// That embedding and its gate before GELU, `[rows, per_layer_input_size]`.
    pub(crate) per_layer_input: Vec<f32>,
    pub(crate) per_layer_gate: Vec<f32>,
    pub(crate) lora_hidden: LoraHidden,
}

impl Activations {
    pub(crate) fn bytes(&self) -> usize {
        let Self {
            input,
            raw_q,
            raw_k,
            raw_v,
            q,
            k,
            v,
            attn_output,
            ungated,
            output_gate,
            gate_inputs,
            gates,
            stats,
            results,
            post_attn_residual,
            gate,
            up,
            post_mlp_residual,
            per_layer_input,
            per_layer_gate,
            lora_hidden,
        } = self;
        let buffers = [input, raw_q, raw_k, raw_v, q, k, v, attn_output]
            .into_iter()
            .chain([ungated, output_gate, gate_inputs, gates, stats])
            .chain([post_attn_residual, gate, up])
            .chain([post_mlp_residual, per_layer_input, per_layer_gate])
            .chain(results)
            .chain(lora_hidden);
        let floats: usize = buffers.map(Vec::capacity).sum();
        floats * size_of::<f32>()
    }
}

/// Scratch buffers that a forward or backward pass needs only while it runs.
#[derive(Debug, Default)]
pub(crate) struct Workspace {
    /// The output of an RMSNorm, `[rows, hidden]`.
    pub(crate) normed: Vec<f32>,
    /// The input of `down_proj`, silu(gate) * up, `[rows, intermediate]`. Attention uses this
    /// buffer as scratch space before the MLP runs.
    pub(crate) inner: Vec<f32>,
    pub(crate) scratch: Scratch,
    /// The activations of the current layer, if they aren't saved for the backward pass.
    pub(crate) layer: Activations,
    /// The next layer's input.
    pub(crate) next: Vec<f32>,
    /// The logits of one chunk of rows.
    pub(crate) logits: Vec<f32>,
    /// The softmax probabilities over the vocabulary for each target token, `[targets, vocab]`.
    pub(crate) probabilities: Vec<bf16>,
    pub(crate) back: BackwardBuffers,
}

/// The gradients within a layer. Each field is named after the activation that it belongs to.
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
    /// The gradients of shared keys and values, summed over the layers that the backward pass has left.
    pub(crate) shared_kv: Vec<KeysAndValues>,
    /// The gradients of DeltaNet's decay and beta.
    pub(crate) gates: Vec<f32>,
    /// Scratch space for an intermediate gradient, such as that of a norm's input.
    pub(crate) temp: Vec<f32>,
}

/// The buffers that all linear layers share.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    pub(crate) operand: OperandBuffer,
    /// The gradient of the LoRA hidden activations, s dY B, `[rows, rank]`.
    pub(crate) lora_hidden_grad: Vec<f32>,
    /// A weight transposed for the backward matmul, if the model doesn't keep a transposed copy.
    pub(crate) weight: Option<FrozenMatrix>,
    pub(super) selected: SelectedRows,
    pub(super) selected_mlp: SelectedMlpRows,
}

/// What the forward pass has saved of one layer for the backward pass.
#[derive(Debug)]
pub(crate) enum SavedLayer {
    Full(Box<Activations>),
    /// Activation checkpointing: only the input `[rows, hidden]` is saved, and the rest is
    /// recomputed.
    Checkpoint(Vec<f32>),
}

/// Activation buffers that are currently unused, and that later passes reuse instead of allocating.
///
/// The pool never holds more than the largest pass so far has needed, whatever the order of small
/// and large passes.
#[derive(Debug, Default)]
pub(crate) struct ActivationPool(Mutex<FreeLayers>);

#[derive(Debug, Default)]
struct FreeLayers {
    free: Vec<Activations>,
    /// The activation memory of the largest pass so far, in bytes.
    limit: usize,
}

impl ActivationPool {
    /// Prepares the pool for a pass that saves `count` layers of `need` bytes each. Pooled buffers
    /// are freed until the pool and the pass together take no more memory than the largest pass so
    /// far. Returns the bytes that the pass has yet to allocate.
    pub(crate) fn prepare(&self, count: usize, need: usize) -> usize {
        let mut store = lock(&self.0);
        store.limit = store.limit.max(count * need);
        // [`Self::take`] pops from the end, so the largest buffers are reused first.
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
            // Free a buffer that this pass won't use. If the pass would use every buffer, free the
            // largest.
            let last = store.free.len() - 1;
            store.free.remove(if taken > 0 { 0 } else { last });
        }

        let pooled: usize = store.free.iter().map(Activations::bytes).sum();
        (count * need).saturating_sub(pooled)
    }

    /// Takes buffers for one layer from the pool, or creates empty ones.
    pub(crate) fn take(&self) -> Activations {
        lock(&self.0).free.pop().unwrap_or_default()
    }

    fn give_back(&self, layers: impl Iterator<Item = Activations>) {
        let mut store = lock(&self.0);
        let mut held: usize = store.free.iter().map(Activations::bytes).sum();
        for mut layer in layers {
            // Input buffers are swapped between layers and vary in size, so they aren't pooled.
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

/// The saved layers of a forward pass. Dropping them returns their memory to the pool, even if the
/// pass has failed.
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
            SavedLayer::Full(a) => a.bytes(),
            SavedLayer::Checkpoint(input) => size_of::<f32>() * input.capacity(),
        };
        self.layers.iter().map(bytes).sum()
    }
}

impl Drop for SavedLayers {
    fn drop(&mut self) {
        let full = |saved_layer| match saved_layer {
            SavedLayer::Full(activations) => Some(*activations),
            SavedLayer::Checkpoint(_) => None,
        };
        self.pool.give_back(self.layers.drain(..).filter_map(full));
    }
}
