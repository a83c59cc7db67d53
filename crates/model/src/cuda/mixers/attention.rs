//! Paged attention on a GPU, with a flash attention kernel for prefill and a split-KV kernel for
//! decoding.

use crate::attention::Attention;
use crate::cuda::{
    CudaLayer,
    gpu::{Argument, address},
    sampling::{CudaPass, Operand},
    weights::QKV,
};
use tina_model_files::Result;

/// A kernel argument with the same layout as the CUDA struct `Cache` in `kernels.cuh`.
#[repr(C)]
struct Cache {
    pages: u64,
    tables: u64,
    rows: u64,
    table: i32,
    heads: i32,
    kv_heads: i32,
    window: i32,
}

/// A kernel argument with the same layout as the CUDA struct `Parts` in `kernels.cuh`.
#[repr(C)]
struct SplitPartials {
    mixed: u64,
    weights: u64,
    splits: i32,
    window: i32,
}

/// A kernel argument with the same layout as the CUDA struct `Gate` in `kernels.cuh`.
#[repr(C)]
pub(crate) struct Gate {
    x: u64,
    pitch: i32,
    width: i32,
}

impl Gate {
    /// Returns a view of the attention output gates that skips the first `rows` rows.
    fn skip(self, rows: usize) -> Self {
        let before = rows * self.pitch as usize * size_of::<f32>();
        let x = if self.x == 0 {
            0
        } else {
            self.x + before as u64
        };
        Self { x, ..self }
    }
}

/// A kernel argument with the same layout as the CUDA struct `Prefill` in `prefill.cu`.
#[repr(C)]
struct Prefill {
    q: u64,
    tiles: u64,
    x: u64,
    totals: u64,
    pitch: i32,
}

/// A kernel argument with the same layout as the CUDA struct `Heads` in `rotate.cuh`.
#[repr(C)]
pub(crate) struct HeadsOfRows {
    bias: u64,
    q_norm: u64,
    k_norm: u64,
    q_rope: u64,
    k_rope: u64,
    kv: u64,
    eps: f32,
    rows: i32,
    half: i32,
    gated: i32,
}

// SAFETY: `Cache` is `repr(C)`, with the same fields in the same order as `Cache` in `kernels.cuh`.
unsafe impl Argument for Cache {}
// SAFETY: `SplitPartials` is `repr(C)`, with the same fields in the same order as `Parts` in
// `kernels.cuh`.
unsafe impl Argument for SplitPartials {}
// SAFETY: `Gate` is `repr(C)`, with the same fields in the same order as `Gate` in `kernels.cuh`.
unsafe impl Argument for Gate {}
// SAFETY: `Prefill` is `repr(C)`, with the same fields in the same order as `Prefill` in
// `prefill.cu`.
unsafe impl Argument for Prefill {}
// SAFETY: `HeadsOfRows` is `repr(C)`, with the same fields in the same order as `Heads` in
// `rotate.cuh`.
unsafe impl Argument for HeadsOfRows {}

impl CudaPass<'_> {
    /// Applies RoPE and attention to the output of the QKV projection, and writes the input of
    /// `o_proj`.
    pub(crate) fn attention(
        &self,
        attention: &Attention,
        layer: &CudaLayer,
        out: Operand,
    ) -> Result<()> {
        let config = self.config;
        let (queries, keys, width) = (config.heads, config.kv_heads, config.head_dim);
        let (gpu, at, rows) = (self.gpu, &self.step.at, self.step.rows);
        let cache = Cache {
            pages: self.pages[0] + attention.index as u64 * self.pages[1],
            tables: at.tables,
            rows: at.places,
            table: self.step.table as i32,
            heads: queries as i32,
            kv_heads: keys as i32,
            window: i32::try_from(attention.window).unwrap_or(i32::MAX),
        };
        let (gate, prompts) = (self.gate(layer, attention), rows - self.step.decoding);
        let mut heads = self.heads_of(layer, attention);
        // A draft token attends to other rows of its pass, so their keys must be stored beforehand.
        let stored = if self.step.has_drafts { rows } else { prompts };
        if stored > 0 {
            heads.rows = stored as i32;
            let grid = [(stored * (queries + 2 * keys)).div_ceil(4), 1, 1];
            let arguments: [&dyn Argument; 4] = [&at.qkv, &heads, &at.q, &cache];
            gpu.launch(&format!("rotate_{width}"), grid, 128, &arguments)?;
        }
        if prompts > 0 {
            if self.step.forks > 0 {
                let arguments: [&dyn Argument; 3] = [&cache, &at.forks, &(width as i32)];
                gpu.launch("fork", [self.step.forks, keys, 1], 128, &arguments)?;
            }
            self.prefill_attention(&cache, &gate, out.part(0..prompts))?;
        }
        if prompts < rows {
            self.decode_attention(&heads, cache, &gate.skip(prompts), out.part(prompts..rows))?;
        }
        Ok(())
    }

    /// Computes attention for the prefill rows. A tile of tokens shares each key that is loaded.
    fn prefill_attention(&self, cache: &Cache, gate: &Gate, out: Operand) -> Result<()> {
        let (at, width) = (&self.step.at, self.config.head_dim);
        let pass = Prefill {
            q: at.q,
            tiles: at.tiles,
            x: at.ungated,
            totals: at.totals,
            pitch: out.inner + out.lora_cols,
        };
        let grid = [self.config.kv_heads, self.step.tiles, 1];
        let kernel = format!("prefill_{width}");
        self.gpu.launch(&kernel, grid, 256, &[&pass, cache])?;
        self.write("low_rank", out, &[&at.places, &at.ungated, gate])
    }

    /// Computes attention for the decode rows. Each sequence's keys are split across many thread
    /// blocks.
    fn decode_attention(
        &self,
        heads: &HeadsOfRows,
        mut cache: Cache,
        gate: &Gate,
        out: Operand,
    ) -> Result<()> {
        let (at, rows, width) = (&self.step.at, self.step.decoding, self.config.head_dim);
        let before = self.step.rows - rows;
        cache.rows += (before * size_of::<[i32; 2]>()) as u64;
        let qkv = at.qkv + (before * gate.pitch as usize * size_of::<f32>()) as u64;
        let parts = SplitPartials {
            mixed: at.mixed,
            weights: at.weights,
            splits: self.step.splits as i32,
            window: cache.window,
        };
        let grid = [rows, self.config.kv_heads, self.step.splits];
        let (gpu, kernel) = (self.gpu, format!("attend_{width}"));
        let stores_keys = i32::from(!self.step.has_drafts);
        gpu.launch(
            &kernel,
            grid,
            128,
            &[&qkv, heads, &cache, &parts, &stores_keys],
        )?;
        self.write("join", out, &[&parts, &cache.rows, gate])
    }

    /// Describes the attention output gate (Qwen3.5). Its address is null if the layer has none.
    pub(crate) fn gate(&self, layer: &CudaLayer, attention: &Attention) -> Gate {
        Gate {
            x: if attention.gated { self.step.at.qkv } else { 0 },
            pitch: layer.linears[QKV].outer as i32,
            width: self.config.head_dim as i32,
        }
    }

    /// Builds the kernel arguments for a layer's QKV bias, QK-norm and RoPE.
    pub(crate) fn heads_of(&self, layer: &CudaLayer, attention: &Attention) -> HeadsOfRows {
        HeadsOfRows {
            bias: address(&layer.bias),
            q_norm: address(&layer.q_norm),
            k_norm: address(&layer.k_norm),
            q_rope: self.step.at.rope.queries(attention.rotation),
            k_rope: self.step.at.rope.keys(attention.rotation),
            kv: self.step.at.kv,
            eps: self.config.rms_eps,
            rows: self.step.rows as i32,
            half: self.step.at.rope.half as i32,
            gated: i32::from(attention.gated),
        }
    }
}
