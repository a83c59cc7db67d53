//! Paged attention on a GPU, with a flash attention kernel for prefill and a split-KV kernel for
//! decoding.

use tina_model_files::Result;

use crate::{
    attention::Attention,
    cuda::{
        CudaLayer,
        driver::address,
        ops::{
            attention_output::{
                AttentionEpilogue, MergeAttentionRows, MergeAttentionSplits, OutputGate,
            },
            bf16_at,
            copy::CopyPartialPages,
            decode_attention::{DecodeAttention, SplitPartials},
            flash_attention::{FlashAttention, FlashAttentionArgs},
            kv_cache::{AttentionShape, KvCache, MAX_OUTPUT_DIMS},
            linear_input::LinearInput,
            packed_attention::{MAX_PACKED_HEAD_DIM, PackedAttention, PackedAttentionArgs},
            rope::{RopeAndCache, RopeArgs},
        },
        passes::forward::CudaPass,
        weights::QKV,
    },
    kernels::attention::PAGE,
};

/// What `decode_attention` does about the keys and values of its own rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NewKeys {
    Store,
    AreStored,
}

impl CudaPass<'_> {
    /// Applies RoPE and attention to the output of the QKV projection, and writes the input of
    /// `o_proj`.
    pub(crate) fn attention(
        &self,
        attention: &Attention,
        layer: &CudaLayer,
        out: LinearInput,
    ) -> Result<()> {
        let head_dim = attention.heads.width;
        let (gpu, at, rows) = (self.gpu, &self.step.at, self.step.rows);
        let cache = self.kv_cache(attention);
        let (gate, prefill_rows) = (self.gate(layer, attention), rows - self.step.decoding);
        let mut rope = self.rope_args(layer, attention);
        if self.is_packed && head_dim <= MAX_PACKED_HEAD_DIM {
            return self.packed_attention(rope, cache, gate, out);
        }

        // A draft token attends to other rows of its pass, and the blocks for the parts of a wide head to
        // the same new key. Such keys must be stored beforehand.
        let is_reader = attention.kv_sharing.is_reader();
        let stores_first = !is_reader && (self.step.has_drafts || head_dim > MAX_OUTPUT_DIMS);
        let stored = if stores_first { rows } else { prefill_rows };
        if stored > 0 {
            rope.rows = stored as i32;
            RopeAndCache {
                qkv: at.qkv,
                rope,
                q: at.q,
                cache,
            }
            .launch(gpu, head_dim)?;
        }
        if prefill_rows > 0 {
            if self.step.page_copies > 0 && !is_reader {
                CopyPartialPages {
                    cache,
                    copies: at.page_copies,
                    head_dim: head_dim as i32,
                }
                .launch(gpu, self.step.page_copies)?;
            }
            self.prefill_attention(&cache, &gate, out.part(0..prefill_rows))?;
        }
        if prefill_rows < rows {
            let new_keys = if is_reader || stores_first {
                NewKeys::AreStored
            } else {
                NewKeys::Store
            };
            self.decode_attention(
                &rope,
                cache,
                new_keys,
                &gate.skip(prefill_rows),
                out.part(prefill_rows..rows),
            )?;
        }
        Ok(())
    }

    /// Describes the pages that a layer attends to. Those of training belong to one layer at a time.
    fn kv_cache(&self, attention: &Attention) -> KvCache {
        let (config, at) = (self.config, &self.step.at);
        let (offset, elements_per_token) = if self.step.is_training() {
            (0, 2 * attention.heads.key_row())
        } else {
            let earlier = config.cached_layers().take(attention.cache_layer);
            let offset = earlier.map(|layer| 2 * config.heads_of(layer).key_row());
            (offset.sum(), config.kv_elements_per_token())
        };
        KvCache {
            pages: bf16_at(at.pages, PAGE * offset),
            page_tables: at.tables,
            positions: at.positions,
            max_pages: self.step.max_pages as i32,
            heads: attention.heads.queries as i32,
            kv_heads: attention.heads.keys as i32,
            window: i32::try_from(attention.window).unwrap_or(i32::MAX),
            page_stride: (PAGE * elements_per_token) as i32,
        }
    }

    /// Computes attention for a training pass, whose keys and values need no pages.
    fn packed_attention(
        &self,
        rope: RopeArgs,
        cache: KvCache,
        gate: OutputGate,
        out: LinearInput,
    ) -> Result<()> {
        let (at, head_dim) = (&self.step.at, gate.head_dim as usize);
        let cache = KvCache { pages: 0, ..cache };
        RopeAndCache {
            qkv: at.qkv,
            rope,
            q: at.q,
            cache,
        }
        .launch(self.gpu, head_dim)?;

        let args = PackedAttentionArgs {
            q: at.q,
            kv: at.kv,
            tiles: at.query_tiles,
            out: at.ungated,
            lse: at.lse,
            stride: out.in_features + out.lora_cols,
            heads: cache.heads,
            kv_heads: cache.kv_heads,
            window: cache.window,
        };
        let shape = AttentionShape {
            rows: self.step.rows,
            head_dim,
            attended: self.attended.prefill,
        };
        PackedAttention { args }.launch(self.gpu, shape, self.step.query_tiles)?;
        if out.lora_cols == 0 && gate.x == 0 {
            return Ok(());
        }
        AttentionEpilogue {
            positions: at.positions,
            src: at.ungated,
            gate,
            out,
        }
        .launch(self.gpu)
    }

    /// Computes attention for the prefill rows. A tile of tokens shares each key that is loaded.
    fn prefill_attention(
        &self,
        cache: &KvCache,
        gate: &OutputGate,
        out: LinearInput,
    ) -> Result<()> {
        let (at, head_dim) = (&self.step.at, gate.head_dim as usize);
        let args = FlashAttentionArgs {
            q: at.q,
            tiles: at.tiles,
            out: at.ungated,
            lse: at.lse,
            stride: out.in_features + out.lora_cols,
        };
        let shape = AttentionShape {
            rows: out.rows as usize,
            head_dim,
            attended: self.attended.prefill,
        };
        FlashAttention {
            args,
            cache: *cache,
        }
        .launch(self.gpu, shape, self.step.tiles)?;
        AttentionEpilogue {
            positions: at.positions,
            src: at.ungated,
            gate: *gate,
            out,
        }
        .launch(self.gpu)
    }

    /// Computes attention for the decode rows. Each sequence's keys are split across many thread
    /// blocks.
    fn decode_attention(
        &self,
        rope: &RopeArgs,
        mut cache: KvCache,
        new_keys: NewKeys,
        gate: &OutputGate,
        out: LinearInput,
    ) -> Result<()> {
        let (at, rows, head_dim) = (&self.step.at, self.step.decoding, gate.head_dim as usize);
        let before = self.step.rows - rows;
        cache.positions += (before * size_of::<[i32; 2]>()) as u64;
        let qkv = at.qkv + (before * gate.stride as usize * size_of::<f32>()) as u64;
        let partials = SplitPartials {
            out: at.split_outputs,
            softmax: at.split_softmax,
            splits: self.step.splits as i32,
            window: cache.window,
        };
        let shape = AttentionShape {
            rows,
            head_dim,
            attended: self.attended.decoding,
        };
        DecodeAttention {
            qkv,
            rope: *rope,
            cache,
            partials,
            stores_keys: i32::from(new_keys == NewKeys::Store),
        }
        .launch(self.gpu, shape)?;

        if self.is_sliced && out.lora_cols == 0 {
            let merge = MergeAttentionRows {
                partials,
                positions: cache.positions,
                gate: *gate,
                x: out.x,
                in_features: out.in_features,
            };
            return merge.launch(self.gpu, shape);
        }
        MergeAttentionSplits {
            partials,
            positions: cache.positions,
            gate: *gate,
            out,
        }
        .launch(self.gpu, shape)
    }

    /// Describes the attention output gate (Qwen3.5). Its address is null if the layer has none.
    pub(crate) fn gate(&self, layer: &CudaLayer, attention: &Attention) -> OutputGate {
        OutputGate {
            x: if attention.gated { self.step.at.qkv } else { 0 },
            stride: layer.linears[QKV].out_features as i32,
            head_dim: attention.heads.width as i32,
        }
    }

    /// Builds the kernel arguments for a layer's QKV bias, QK-norm and RoPE.
    pub(crate) fn rope_args(&self, layer: &CudaLayer, attention: &Attention) -> RopeArgs {
        let table = self.step.at.rope.of(attention.rotation);
        RopeArgs {
            bias: address(&layer.bias),
            q_norm: address(&layer.q_norm),
            k_norm: address(&layer.k_norm),
            q_cos_sin: table.queries,
            k_cos_sin: table.keys,
            kv: self.step.at.kv,
            eps: self.config.rms_eps,
            rows: self.step.rows as i32,
            rotary_pairs: table.rotary_pairs as i32,
            gated: i32::from(attention.gated),
            shares_kv: i32::from(attention.kv_sharing.is_reader()),
            norms_values: i32::from(self.config.value_norm),
        }
    }
}
