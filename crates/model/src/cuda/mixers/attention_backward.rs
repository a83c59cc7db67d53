//! The backward pass of attention on a GPU. As in flash attention, the scores are recomputed tile
//! by tile.

use super::attention::OutputGate;
use crate::attention::Attention;
use crate::cuda::{
    CudaLayer,
    backward::Backward,
    gpu::Argument,
    training::{Activations, BackwardBuffers},
};
use tina_model_files::Result;

/// A kernel argument with the same layout as the CUDA struct `AttentionBackwardArgs` in `attention_backward.cu`.
#[repr(C)]
struct AttentionBackwardArgs {
    q: u64,
    kv: u64,
    d_out: u64,
    lse_delta: u64,
    positions: u64,
    stride: i32,
    heads: i32,
    kv_heads: i32,
    window: i32,
}

/// The gradients of q, k and v after RoPE. It mirrors the struct `AttentionGradients` in `rope.cu`.
#[repr(C)]
struct AttentionGradients([u64; 3]);

// SAFETY: `AttentionBackwardArgs` is `repr(C)`, with the same fields in the same order as `AttentionBackwardArgs` in
// `attention_backward.cu`.
unsafe impl Argument for AttentionBackwardArgs {}
// SAFETY: `AttentionGradients` is `repr(C)`, and has the layout of the three pointers of `AttentionGradients` in
// `rope.cu`.
unsafe impl Argument for AttentionGradients {}

impl Backward<'_, '_> {
    /// Backpropagates `dx` in place through the attention output gate, and computes the gate's
    /// gradient.
    fn gates(
        &self,
        gate: &OutputGate,
        own: &Activations,
        in_features: usize,
        stride: i32,
    ) -> Result<()> {
        let BackwardBuffers { dx, qkv, .. } = self.at;
        let arguments: [&dyn Argument; 6] = [
            gate,
            &own.ungated,
            &dx,
            &stride,
            &qkv,
            &(in_features as i32),
        ];
        let grid = [self.pass.step.rows, in_features.div_ceil(1024), 1];
        self.pass
            .gpu
            .launch("attention_gate_backward", grid, 128, &arguments)
    }

    /// Backpropagates through attention. `dx` holds the gradient of the attention output, and the
    /// result is the gradient of the QKV projection's output.
    pub(crate) fn attention(
        &self,
        attention: &Attention,
        layer: &CudaLayer,
        own: &Activations,
        lora_cols: usize,
    ) -> Result<()> {
        let config = self.pass.config;
        let (query_heads, kv_heads, head_dim) = (config.heads, config.kv_heads, config.head_dim);
        let BackwardBuffers { dx, lse_delta, .. } = self.at;
        let (gpu, rows) = (self.pass.gpu, self.pass.step.rows);
        let [query_heads_i, kv_heads_i, head_dim_i] =
            [query_heads, kv_heads, head_dim].map(|n| n as i32);
        let stride = (query_heads * head_dim + lora_cols) as i32;
        if attention.gated {
            let gate = self.pass.gate(layer, attention);
            self.gates(&gate, own, query_heads * head_dim, stride)?;
        }
        let arguments: [&dyn Argument; 8] = [
            &own.lse,
            &own.ungated,
            &dx,
            &lse_delta,
            &stride,
            &query_heads_i,
            &head_dim_i,
            &(rows as i32),
        ];
        let grid = [(rows * query_heads).div_ceil(4), 1, 1];
        gpu.launch("attention_backward_preprocess", grid, 128, &arguments)?;

        let packed = AttentionBackwardArgs {
            q: own.q,
            kv: own.kv,
            d_out: dx,
            lse_delta,
            positions: self.pass.step.at.positions,
            stride,
            heads: query_heads_i,
            kv_heads: kv_heads_i,
            window: i32::try_from(attention.window).unwrap_or(0),
        };
        let chunks = head_dim.div_ceil(128);
        let [(key_tiles, key_count), (query_tiles, query_count)] = self.saved.plan.backward_tiles;
        let [dq, dk, dv] = self.at.heads;
        let arguments: [&dyn Argument; 4] = [&packed, &key_tiles, &dk, &dv];
        let kernel = format!("attention_backward_dkv_{head_dim}");
        gpu.launch(&kernel, [query_heads, key_count, chunks], 256, &arguments)?;
        let arguments: [&dyn Argument; 3] = [&packed, &query_tiles, &dq];
        let kernel = format!("attention_backward_dq_{head_dim}");
        gpu.launch(&kernel, [query_heads, query_count, chunks], 256, &arguments)?;

        self.rope(attention, layer)
    }

    /// Backpropagates dQ, dK and dV through RoPE and QK-norm.
    fn rope(&self, attention: &Attention, layer: &CudaLayer) -> Result<()> {
        let config = self.pass.config;
        let at = &self.pass.step.at;
        let arguments: [&dyn Argument; 7] = [
            &AttentionGradients(self.at.heads),
            &at.qkv,
            &self.pass.rope_args(layer, attention),
            &at.positions,
            &self.at.qkv,
            &(config.heads as i32),
            &(config.kv_heads as i32),
        ];

        let heads = self.pass.step.rows * (config.heads + 2 * config.kv_heads);
        let kernel = format!("rope_backward_{}", config.head_dim);
        self.pass
            .gpu
            .launch(&kernel, [heads.div_ceil(4), 1, 1], 128, &arguments)
    }
}
