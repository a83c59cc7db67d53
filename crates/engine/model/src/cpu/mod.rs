//! The CPU backend. Activations are f32, and the backward pass is written by hand, without
//! autograd.
//!
//! - `layer`: the forward pass of one layer, for both sampling and training
//! - `backward`: the backward pass of one layer, from its saved activations; `mlp_backward` and
//!   `linear_backward`: its parts that gradient filtering shortens
//! - `sampling`: prefill and decode passes
//! - `sampled_rows`: sampling's stored activations; `slabs`: their memory; `reuse`: the training
//!   pass that reads them
//! - `training`: training passes with activation checkpointing; `vocabulary`: log-probs and their
//!   gradient
//! - `buffers`: activation and scratch buffers, which are allocated once
//! - `per_layer`: per-layer embeddings, forward and backward
//! - `operand`: the conversion of matmul inputs
//! - `mixers`: attention and the recurrent layers; `kv`: the pages of the KV cache
//! - `backend`: the implementation of the trait; `load`: packs the weights; `memory`: its estimates
//!
//! A row is the activation vector of one token. `wide` rows are f32. `lora_hidden` is the LoRA
//! down-projection x Aᵀ.

mod backend;
pub(crate) mod backward;
mod buffers;
pub(crate) mod kv;
pub(crate) mod layer;
mod linear_backward;
mod load;
mod memory;
mod mixers;
mod mlp_backward;
mod operand;
mod per_layer;
mod reuse;
mod sampled_rows;
mod sampling;
mod slabs;
mod top_k;
mod training;
mod vocabulary;

use std::sync::{Arc, Mutex};

use crate::{
    adapter::{Adapter, LayerPairs, LoraPair},
    attention::Attention,
    dropout::{DropMask, Dropout},
    kernels::{
        attention::KvDtype,
        matmul::{Epilogue, FrozenMatrix, WeightFormat, matmul, matmul_scaled},
        memory::resize_buffer,
        row_selection::RowSelection,
        rows,
        softcap::Softcap,
        thread_pool,
    },
    load::{LayerLinears, LayerNorms, PerLayerEmbedding, RmsNorm},
    lock,
    rotary::{RopeAngles, RotaryEmbedding},
};
use tina_model_files::{Result, config::Activation, lora::LoraModule, weights::blocks::Blocks};

pub(crate) use backend::{load, prepare_adapter};
pub(crate) use buffers::{
    ActivationPool, Activations, KeysAndValues, LoraHidden, Scratch, Workspace,
};
pub(crate) use layer::{Attend, PassInputs};
use mixers::{CpuConvolution, CpuMixer};
pub(crate) use operand::{Operand, OperandBuffer};
pub(crate) use sampled_rows::SampledRows;
pub(crate) use training::CpuActivations;

/// A model's frozen weights, packed for the CPU's kernels.
#[derive(Debug)]
pub(crate) struct CpuModel {
    pub(crate) format: WeightFormat,
    pub(crate) embedding: CpuLinear,
    pub(crate) lm_head: Option<CpuLinear>,
    pub(crate) softcap: Option<Softcap>,
    pub(crate) per_layer: Option<PerLayerEmbedding<CpuLinear>>,
    /// The number of layers whose keys and values other layers attend to.
    pub(crate) kv_sources: usize,
    pub(crate) layers: Vec<CpuLayer>,
    pub(crate) norm: RmsNorm,
    pub(crate) rotary: RotaryEmbedding,
    /// Token embeddings are multiplied by this factor.
    pub(crate) embedding_scale: f32,
    pub(crate) activation: Activation,
    pub(crate) pool: Arc<ActivationPool>,
    pub(crate) sampled: Mutex<Option<Arc<SampledRows>>>,
    pub(crate) work: Mutex<Vec<Workspace>>,
}

/// The frozen weights of one layer.
#[derive(Debug)]
pub(crate) struct CpuLayer {
    pub(crate) norms: LayerNorms,
    pub(crate) linears: LayerLinears<CpuLinear>,
    pub(crate) mixer: CpuMixer,
}

/// A frozen linear layer.
#[derive(Debug)]
pub(crate) struct CpuLinear {
    /// The weight matrix W, packed for the forward matmul `x Wᵀ`.
    pub(crate) forward: FrozenMatrix,
    /// The weight matrix W, packed for the backward matmul `dY W`, or `None` if the layer stores
    /// only the forward layout.
    backward: Option<FrozenMatrix>,
    pub(crate) bias: Option<Vec<f32>>,
}

/// A weight matrix before it is packed for the matmul kernels.
pub(crate) struct Matrix<'a> {
    /// The weights, `[outer, inner]` (output features by input features).
    pub(crate) values: &'a [f32],
    pub(crate) outer: usize,
    pub(crate) inner: usize,
    /// The block-quantized matrix, if the weights stay quantized.
    pub(crate) blocks: Option<&'a Blocks>,
    /// Whether to keep a second, transposed copy for the backward pass.
    pub(crate) pack_twice: bool,
}

impl CpuLinear {
    pub(crate) fn new(weight: &Matrix<'_>, bias: Option<Vec<f32>>, format: WeightFormat) -> Self {
        let (values, outer, inner) = (weight.values, weight.outer, weight.inner);
        Self {
            forward: match weight.blocks {
                Some(blocks) => FrozenMatrix::from_blocks(blocks),
                None => FrozenMatrix::transposed(values, outer, inner, format),
            },
            backward: (weight.pack_twice)
                .then(|| FrozenMatrix::direct(values, outer, inner, format)),
            bias,
        }
    }

    /// Returns W, packed for the backward matmul `dY W`. If the layer doesn't keep that layout, W
    /// is transposed into `room`.
    pub(crate) fn for_gradients<'a>(
        &'a self,
        room: &'a mut Option<FrozenMatrix>,
    ) -> &'a FrozenMatrix {
        match &self.backward {
            Some(packed) => packed,
            None => self.forward.transpose(room),
        }
    }

    /// Computes x Wᵀ without an adapter.
    pub(crate) fn project(&self, x: Operand<'_>, out: &mut Vec<f32>) {
        let rows = x.wide.len() / self.forward.inner();
        resize_buffer(out, rows * self.forward.columns());
        matmul(x.rows, &self.forward, out, Epilogue::default());
    }

    /// Looks up the rows `ids` of an embedding, `[ids, inner]`.
    fn gather(&self, ids: &[u32], out: &mut Vec<f32>) {
        let inner = self.forward.inner();
        resize_buffer(out, ids.len() * inner);
        // Each weight lies in another cache line, so even one row is worth a task.
        thread_pool::for_each_chunk(out, inner, |index, row| {
            self.forward.column(ids[index] as usize, row);
        });
    }
}

/// The LoRA weights that one layer uses during a pass.
pub(crate) struct LayerLora<'a> {
    pairs: &'a LayerPairs,
    scale: f32,
    dropout: Option<(Dropout, &'a [u64])>,
    layer: usize,
}

impl<'a> LayerLora<'a> {
    /// Borrows one layer's LoRA weights. `dropout` includes a hash for each row in the pass, from
    /// which the row's dropout mask is derived.
    pub(crate) fn new(
        adapter: &'a Adapter,
        layer: usize,
        dropout: Option<(Dropout, &'a [u64])>,
    ) -> Self {
        Self {
            pairs: &adapter.layers[layer],
            scale: adapter.config.scale(),
            dropout,
            layer,
        }
    }

    fn pair(&self, module: LoraModule) -> Option<&'a LoraPair> {
        self.pairs[module as usize].as_ref()
    }

    /// Returns the dropout hashes of the selected rows, which must get the masks that they had in
    /// the forward pass.
    fn selected_keys(&self, selection: &RowSelection) -> Vec<u64> {
        let mut keys = self.dropout.map_or(&[][..], |(_, keys)| keys).to_vec();
        selection.retain(&mut keys);
        keys
    }

    /// Returns the same weights for the rows that have these dropout hashes.
    fn with_keys(&self, keys: &'a [u64]) -> Self {
        Self {
            dropout: self.dropout.map(|(dropout, _)| (dropout, keys)),
            ..*self
        }
    }

    fn mask(&self, module: LoraModule) -> Option<DropMask<'a>> {
        self.dropout
            .map(|(dropout, keys)| DropMask::new(dropout, keys, self.layer, module as usize))
    }

    /// Computes the LoRA down-projection s · dropout(x) · Aᵀ, `[rows, rank]`, of each of `modules`
    /// that has LoRA weights.
    fn project_down(
        &self,
        modules: &[LoraModule],
        x: Operand<'_>,
        lora_hidden: &mut LoraHidden,
    ) -> Result<()> {
        let mut factors = Vec::with_capacity(modules.len());
        for (module, out) in LoraModule::IN_LAYER.into_iter().zip(lora_hidden) {
            if !modules.contains(&module) {
                continue;
            }
            let Some(pair) = self.pair(module) else {
                continue;
            };
            let a = &pair.packed()?.a;
            resize_buffer(out, x.wide.len() / a.inner() * a.columns());
            match self.mask(module) {
                None => factors.push((a, &mut out[..])),
                Some(mask) => matmul_scaled(&mask.apply(x.wide, a.inner()), a, out, self.scale),
            }
        }
        x.multiply_by(factors, self.scale);
        Ok(())
    }
}

impl CpuModel {
    /// Returns two sizes in bytes: that of all frozen matrices, and that of the largest matrix that
    /// has no stored transposed copy and so is transposed in every backward pass.
    pub(crate) fn weight_bytes(&self) -> (usize, usize) {
        let layers = self.layers.iter().flat_map(|layer| {
            let gates = match &layer.mixer {
                CpuMixer::DeltaNet(net) => Some([&net.output_gate, &net.gates]),
                _ => None,
            };
            layer.linears.iter().chain(gates.into_iter().flatten())
        });
        // No gradient flows through these. With an untied LM head, the embedding is one of them.
        let look_up = self.lm_head.as_ref().map(|_| &self.embedding);
        let per_layer = self
            .per_layer
            .as_ref()
            .map(|embedding| &embedding.projection);
        let forward_only = look_up.into_iter().chain(per_layer);
        let mut all = forward_only.map(|linear| linear.forward.bytes()).sum();
        let mut packed_again = 0;
        for linear in layers.chain([self.output()]) {
            all += linear.forward.bytes();
            match &linear.backward {
                Some(packed) => all += packed.bytes(),
                None => packed_again = packed_again.max(linear.forward.bytes_of_transpose()),
            }
        }
        (all, packed_again)
    }

    /// The type of keys and values. Only a model that is computed in f32 needs more than 16 bits.
    pub(crate) fn kv_dtype(&self) -> KvDtype {
        match self.format {
            WeightFormat::F32 => KvDtype::F32,
            WeightFormat::Bf16 | WeightFormat::Blocks | WeightFormat::Int8 | WeightFormat::Amx => {
                KvDtype::F16
            }
        }
    }

    /// The LM head, `[vocab, hidden]`, which is the embedding if the weights are tied.
    pub(crate) fn output(&self) -> &CpuLinear {
        self.lm_head.as_ref().unwrap_or(&self.embedding)
    }

    pub(crate) fn embed(&self, tokens: &[u32], out: &mut Vec<f32>) {
        self.embedding.gather(tokens, out);
        if self.embedding_scale != 1.0 {
            out.iter_mut().for_each(|x| *x *= self.embedding_scale);
        }
    }

    /// Converts `wide`, `[rows, width]`, to a matmul input.
    pub(crate) fn operand<'a>(
        &self,
        wide: &'a [f32],
        width: usize,
        buffer: &'a mut OperandBuffer,
    ) -> Operand<'a> {
        buffer.convert(self.format, wide, width)
    }

    /// Applies RMSNorm to x, `[rows, hidden]`, and returns the result as a matmul input.
    fn normed<'a>(
        &self,
        norm: &RmsNorm,
        x: &[f32],
        wide: &'a mut Vec<f32>,
        buffer: &'a mut OperandBuffer,
    ) -> Operand<'a> {
        resize_buffer(wide, x.len());
        let rounded = buffer.bf16_rows(self.format, x.len());
        rows::rms_norm(x, &norm.weight, norm.eps, wide, rounded);
        buffer.finish(self.format, wide, norm.weight.len())
    }

    /// Computes the logits `[rows, vocab]` from hidden states after the final norm, `[rows,
    /// hidden]`.
    pub(crate) fn logits(&self, hidden: &[f32], buffer: &mut OperandBuffer, logits: &mut Vec<f32>) {
        let lm_head = self.output();
        let x = self.operand(hidden, lm_head.forward.inner(), buffer);
        lm_head.project(x, logits);
        if let Some(softcap) = self.softcap {
            softcap.apply(logits);
        }
    }

    /// Calls `f` with a workspace that no other thread uses at the same time.
    pub(crate) fn with_workspace<R>(&self, f: impl FnOnce(&mut Workspace) -> R) -> R {
        let mut work = lock(&self.work).pop().unwrap_or_default();
        let done = f(&mut work);
        lock(&self.work).push(work);
        done
    }
}
