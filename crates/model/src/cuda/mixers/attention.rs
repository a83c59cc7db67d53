//! Paged attention on a GPU, with a flash attention kernel for prefill and a split-KV kernel for
//! decoding.

use crate::attention::Attention;
use crate::cuda::{
    CudaLayer,
    gpu::{Argument, address},
    sampling::{CudaPass, LinearInput},
    weights::QKV,
};
use tina_model_files::Result;

/// A kernel argument with the same layout as the CUDA struct `KvCache` in `kv_cache.cuh`.
#[repr(C)]
struct KvCacheArgs {
    pages: u64,
    page_tables: u64,
    positions: u64,
    max_pages: i32,
    heads: i32,
    kv_heads: i32,
    window: i32,
}

/// A kernel argument with the same layout as the CUDA struct `SplitPartials` in `attention.cuh`.
#[repr(C)]
struct SplitPartials {
    out: u64,
    softmax: u64,
    splits: i32,
    window: i32,
}

/// A kernel argument with the same layout as the CUDA struct `OutputGate` in `attention_output.cu`.
#[repr(C)]
pub(crate) struct OutputGate {
    x: u64,
    stride: i32,
    head_dim: i32,
}

impl OutputGate {
    /// Returns a view of the attention output gates that skips the first `rows` rows.
    fn skip(self, rows: usize) -> Self {
        let before = rows * self.stride as usize * size_of::<f32>();
        let x = if self.x == 0 {
            0
        } else {
            self.x + before as u64
        };
        Self { x, ..self }
    }
}

/// A kernel argument with the same layout as the CUDA struct `FlashAttentionArgs` in `flash_attention.cu`.
#[repr(C)]
struct FlashAttentionArgs {
    q: u64,
    tiles: u64,
    out: u64,
    lse: u64,
    stride: i32,
}

/// A kernel argument with the same layout as the CUDA struct `RopeArgs` in `rope.cuh`.
#[repr(C)]
pub(crate) struct RopeArgs {
    bias: u64,
    q_norm: u64,
    k_norm: u64,
    q_cos_sin: u64,
    k_cos_sin: u64,
    kv: u64,
    eps: f32,
    rows: i32,
    rotary_pairs: i32,
    gated: i32,
}

// SAFETY: `KvCacheArgs` is `repr(C)`, with the same fields in the same order as `KvCache` in `kv_cache.cuh`.
unsafe impl Argument for KvCacheArgs {}
// SAFETY: `SplitPartials` is `repr(C)`, with the same fields in the same order as `SplitPartials` in
// `attention.cuh`.
unsafe impl Argument for SplitPartials {}
// SAFETY: `OutputGate` is `repr(C)`, with the same fields in the same order as `OutputGate` in `attention_output.cu`.
unsafe impl Argument for OutputGate {}
// SAFETY: `FlashAttentionArgs` is `repr(C)`, with the same fields in the same order as `FlashAttentionArgs` in
// `flash_attention.cu`.
unsafe impl Argument for FlashAttentionArgs {}
// SAFETY: `RopeArgs` is `repr(C)`, with the same fields in the same order as `RopeArgs` in
// `rope.cuh`.
unsafe impl Argument for RopeArgs {}

impl CudaPass<'_> {
    /// Applies RoPE and attention to the output of the QKV projection, and writes the input of
    /// `o_proj`.
    pub(crate) fn attention(
        &self,
        attention: &Attention,
        layer: &CudaLayer,
        out: LinearInput,
    ) -> Result<()> {
        let config = self.config;
        let (query_heads, kv_heads, head_dim) = (config.heads, config.kv_heads, config.head_dim);
        let (gpu, at, rows) = (self.gpu, &self.step.at, self.step.rows);
        let cache = KvCacheArgs {
            pages: self.pages[0] + attention.index as u64 * self.pages[1],
            page_tables: at.tables,
            positions: at.positions,
            max_pages: self.step.max_pages as i32,
            heads: query_heads as i32,
            kv_heads: kv_heads as i32,
            window: i32::try_from(attention.window).unwrap_or(i32::MAX),
        };
        let (gate, prefill_rows) = (self.gate(layer, attention), rows - self.step.decoding);
        let mut rope = self.rope_args(layer, attention);
        // A draft token attends to other rows of its pass, so their keys must be stored beforehand.
        let stored = if self.step.has_drafts {
            rows
        } else {
            prefill_rows
        };
        if stored > 0 {
            rope.rows = stored as i32;
            let grid = [(stored * (query_heads + 2 * kv_heads)).div_ceil(4), 1, 1];
            let arguments: [&dyn Argument; 4] = [&at.qkv, &rope, &at.q, &cache];
            gpu.launch(&format!("rope_and_cache_{head_dim}"), grid, 128, &arguments)?;
        }
        if prefill_rows > 0 {
            if self.step.page_copies > 0 {
                let arguments: [&dyn Argument; 3] = [&cache, &at.page_copies, &(head_dim as i32)];
                gpu.launch(
                    "copy_partial_pages",
                    [self.step.page_copies, kv_heads, 1],
                    128,
                    &arguments,
                )?;
            }
            self.prefill_attention(&cache, &gate, out.part(0..prefill_rows))?;
        }
        if prefill_rows < rows {
            self.decode_attention(
                &rope,
                cache,
                &gate.skip(prefill_rows),
                out.part(prefill_rows..rows),
            )?;
        }
        Ok(())
    }

    /// Computes attention for the prefill rows. A tile of tokens shares each key that is loaded.
    fn prefill_attention(
        &self,
        cache: &KvCacheArgs,
        gate: &OutputGate,
        out: LinearInput,
    ) -> Result<()> {
        let (at, head_dim) = (&self.step.at, self.config.head_dim);
        let args = FlashAttentionArgs {
            q: at.q,
            tiles: at.tiles,
            out: at.ungated,
            lse: at.lse,
            stride: out.in_features + out.lora_cols,
        };
        let grid = [self.config.kv_heads, self.step.tiles, 1];
        let kernel = format!("flash_attention_{head_dim}");
        self.gpu.launch(&kernel, grid, 256, &[&args, cache])?;
        self.write_linear_input(
            "attention_epilogue",
            out,
            &[&at.positions, &at.ungated, gate],
        )
    }

    /// Computes attention for the decode rows. Each sequence's keys are split across many thread
    /// blocks.
    fn decode_attention(
        &self,
        rope: &RopeArgs,
        mut cache: KvCacheArgs,
        gate: &OutputGate,
        out: LinearInput,
    ) -> Result<()> {
        let (at, rows, head_dim) = (&self.step.at, self.step.decoding, self.config.head_dim);
        let before = self.step.rows - rows;
        cache.positions += (before * size_of::<[i32; 2]>()) as u64;
        let qkv = at.qkv + (before * gate.stride as usize * size_of::<f32>()) as u64;
        let partials = SplitPartials {
            out: at.split_outputs,
            softmax: at.split_softmax,
            splits: self.step.splits as i32,
            window: cache.window,
        };
        let grid = [rows, self.config.kv_heads, self.step.splits];
        let (gpu, kernel) = (self.gpu, format!("decode_attention_{head_dim}"));
        let stores_keys = i32::from(!self.step.has_drafts);
        gpu.launch(
            &kernel,
            grid,
            128,
            &[&qkv, rope, &cache, &partials, &stores_keys],
        )?;
        self.write_linear_input(
            "merge_attention_splits",
            out,
            &[&partials, &cache.positions, gate],
        )
    }

    /// Describes the attention output gate (Qwen3.5). Its address is null if the layer has none.
    pub(crate) fn gate(&self, layer: &CudaLayer, attention: &Attention) -> OutputGate {
        OutputGate {
            x: if attention.gated { self.step.at.qkv } else { 0 },
            stride: layer.linears[QKV].out_features as i32,
            head_dim: self.config.head_dim as i32,
        }
    }

    /// Builds the kernel arguments for a layer's QKV bias, QK-norm and RoPE.
    pub(crate) fn rope_args(&self, layer: &CudaLayer, attention: &Attention) -> RopeArgs {
        RopeArgs {
            bias: address(&layer.bias),
            q_norm: address(&layer.q_norm),
            k_norm: address(&layer.k_norm),
            q_cos_sin: self.step.at.rope.queries(attention.rotation),
            k_cos_sin: self.step.at.rope.keys(attention.rotation),
            kv: self.step.at.kv,
            eps: self.config.rms_eps,
            rows: self.step.rows as i32,
            rotary_pairs: self.step.at.rope.rotary_pairs as i32,
            gated: i32::from(attention.gated),
        }
    }
}
