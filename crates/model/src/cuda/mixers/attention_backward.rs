//! The backward pass of attention on a GPU. As in flash attention, the scores are recomputed tile
//! by tile.

use super::attention::Gate;
use crate::attention::Attention;
use crate::cuda::{
    CudaLayer,
    backward::Backward,
    gpu::Argument,
    training::{Activations, BackwardBuffers},
};
use tina_model_files::Result;

/// A kernel argument with the same layout as the CUDA struct `Packed` in `attend_back.cu`.
#[repr(C)]
struct Packed {
    q: u64,
    kv: u64,
    d: u64,
    sums: u64,
    places: u64,
    pitch: i32,
    heads: i32,
    kv_heads: i32,
    window: i32,
}

/// The gradients of q, k and v after RoPE. It mirrors the struct `Turned` in `rotate_back.cu`.
#[repr(C)]
struct RotatedGradients([u64; 3]);

// SAFETY: `Packed` is `repr(C)`, with the same fields in the same order as `Packed` in
// `attend_back.cu`.
unsafe impl Argument for Packed {}
// SAFETY: `RotatedGradients` is `repr(C)`, and has the layout of the three pointers of `Turned` in
// `rotate_back.cu`.
unsafe impl Argument for RotatedGradients {}

impl Backward<'_, '_> {
    /// Backpropagates `dx` in place through the attention output gate, and computes the gate's
    /// gradient.
    fn gates(&self, gate: &Gate, own: &Activations, inner: usize, pitch: i32) -> Result<()> {
        let BackwardBuffers { dx, qkv, .. } = self.at;
        let arguments: [&dyn Argument; 6] =
            [gate, &own.ungated, &dx, &pitch, &qkv, &(inner as i32)];
        let grid = [self.pass.step.rows, inner.div_ceil(1024), 1];
        self.pass.gpu.launch("gate_back", grid, 128, &arguments)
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
        let (queries, keys, width) = (config.heads, config.kv_heads, config.head_dim);
        let (BackwardBuffers { dx, sums, qkv, .. }, heads) = (self.at, self.at.heads);
        let (gpu, rows) = (self.pass.gpu, self.pass.step.rows);
        let [queries_i, keys_i, width_i] = [queries, keys, width].map(|n| n as i32);
        let pitch = (queries * width + lora_cols) as i32;
        if attention.gated {
            let gate = self.pass.gate(layer, attention);
            self.gates(&gate, own, queries * width, pitch)?;
        }
        let arguments: [&dyn Argument; 8] = [
            &own.totals,
            &own.ungated,
            &dx,
            &sums,
            &pitch,
            &queries_i,
            &width_i,
            &(rows as i32),
        ];
        let grid = [(rows * queries).div_ceil(4), 1, 1];
        gpu.launch("attend_sums", grid, 128, &arguments)?;

        let packed = Packed {
            q: own.q,
            kv: own.kv,
            d: dx,
            sums,
            places: self.pass.step.at.places,
            pitch,
            heads: queries_i,
            kv_heads: keys_i,
            window: i32::try_from(attention.window).unwrap_or(0),
        };
        let parts = width.div_ceil(128);
        let [(key_tiles, key_count), (query_tiles, query_count)] = self.saved.plan.back;
        let [dq, dk, dv] = heads;
        let arguments: [&dyn Argument; 4] = [&packed, &key_tiles, &dk, &dv];
        let kernel = format!("attend_keys_back_{width}");
        gpu.launch(&kernel, [queries, key_count, parts], 256, &arguments)?;
        let arguments: [&dyn Argument; 3] = [&packed, &query_tiles, &dq];
        let kernel = format!("attend_queries_back_{width}");
        gpu.launch(&kernel, [queries, query_count, parts], 256, &arguments)?;

        let at = &self.pass.step.at;
        let model = self.pass.heads_of(layer, attention);
        let rotated = RotatedGradients(heads);
        let arguments: [&dyn Argument; 7] = [
            &rotated, &at.qkv, &model, &at.places, &qkv, &queries_i, &keys_i,
        ];
        let grid = [(rows * (queries + 2 * keys)).div_ceil(4), 1, 1];
        gpu.launch(&format!("rotate_back_{width}"), grid, 128, &arguments)
    }
}
