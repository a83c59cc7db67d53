//! The inputs and scratch buffers of sampling passes on a GPU.

use std::sync::Arc;

use half::bf16;

use crate::cuda::{
    CudaModel, CudaPages, PassRows,
    driver::{Buffer, Gpu, address, resize_buffer},
    ops::{
        decode_attention::SPLIT_KEYS,
        flash_attention::QUERIES,
        linear_input::{BLOCK_COLUMNS, BLOCK_ROWS},
        linear_output::SQUARE_COLUMNS,
        sampling::ApplyTokenBitmask,
    },
    passes::token_sampling::{self, PassOutput},
    passes::{
        inputs::{self, Inputs},
        sliced::slice_floats,
        training::Widths,
    },
};
use crate::{
    cuda::passes::mixers::recurrent::{GpuSequenceState, RecurrentRows, encode_sequence},
    kernels::{
        attention::{Heads, PAGE, Span},
        distribution::AllowedTokens,
    },
    rotary::CosSin,
};
use tina_model_files::{ModelError, Result, config::MAX_ROPE_VARIANTS};

/// The buffers of sampling passes. They are allocated once and reused by later passes.
#[derive(Debug, Default)]
pub(crate) struct Workspace {
    /// The inputs of a pass: positions, attention tiles, sampling parameters, token IDs, the rows
    /// that need logits, and page tables.
    inputs: Option<Inputs>,
    /// The token masks of constrained decoding, which are uploaded while a queued pass runs.
    masks: Option<Inputs>,
    /// The per-layer embeddings, which start as the rows of their table, and the projection that is added
    /// to these. Both are `[rows, layers, per_layer_input_size]`.
    per_layer_inputs: Option<Inputs>,
    per_layer_projection: Option<Buffer<f32>>,
    /// The last pass. Its inputs and logits are intact for as long as this is kept.
    last: Option<Arc<Step>>,
    /// The RoPE cosines and sines of all tables, each `[positions, rotary_dim / 2, 2]`.
    rope: Option<Buffer<f32>>,
    rope_at: RopeTables,
    /// The residual stream, `[rows, hidden]`.
    h: Option<Buffer<f32>>,
    /// The input of a matmul, `[rows, in_features + lora_cols]`.
    x: Option<Buffer<bf16>>,
    qkv: Option<Buffer<f32>>,
    q: Option<Buffer<bf16>>,
    /// The partial outputs of split-KV decode attention (as in Flash-Decoding), `[decoding rows,
    /// heads, splits, head_dim]`. `split_softmax` has their softmax statistics, `[decoding rows, heads,
    /// splits, 2]`.
    split_outputs: Option<Buffer<f32>>,
    split_softmax: Option<Buffer<f32>>,
    /// The output of the MLP's fused gate and up projection, `[rows, 2 * intermediate]`.
    gate_up: Option<Buffer<bf16>>,
    /// The output of attention or the MLP before its output norm, `[rows, hidden]`.
    result: Option<Buffer<f32>>,
    /// The buffers of recurrent layers.
    convolved: Option<Buffer<f32>>,
    head_results: Option<Buffer<f32>>,
    /// Partial sums of the LoRA down-projection x Aᵀ, one for each split of x's columns, `[splits,
    /// rows, lora_cols]`. `counters` counts the finished splits of each tile of rows.
    lora_partials: Option<Buffer<f32>>,
    counters: Option<Buffer<u32>>,
    /// The output of `sliced_matmul`, and the partial sums of h² for the norm before it.
    slices: Option<Buffer<f32>>,
    squares: Option<Buffer<f32>>,
    /// The logits of the rows that need them, `[rows, vocab]`. `sampled` has the tokens and
    /// log-probs of those rows, `[rows, 2]`.
    logits: Option<Buffer<f32>>,
    sampled: Option<Buffer<i32>>,
}

/// All launch parameters of a pass, except for the weights and the KV cache. Passes with equal
/// `Step` values launch the same kernels, so they can share a CUDA graph.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Step {
    pub(crate) rows: usize,
    /// The number of decode rows, which come last in the pass. It includes the padding rows after
    /// them.
    pub(crate) decoding: usize,
    /// Whether a sequence has several decode rows.
    pub(crate) has_drafts: bool,
    /// The number of attention tiles for the prefill rows.
    pub(crate) tiles: usize,
    /// The number of KV splits of the longest decoding sequence.
    pub(crate) splits: usize,
    /// The length of each sequence's page table.
    pub(crate) max_pages: usize,
    /// The number of rows for which logits are computed.
    pub(crate) wanted: usize,
    /// The number of KV pages that must be copied from a shared prompt.
    pub(crate) page_copies: usize,
    /// The number of tiles for `packed_attention`, which is 0 when sampling.
    pub(crate) query_tiles: usize,
    /// The number of sequences, if the model has recurrent layers.
    pub(crate) sequences: usize,
    /// The address and size of the prompts' recurrent states in a training pass.
    pub(crate) prompt_states: (u64, usize),
    pub(crate) at: Addresses,
}

impl Step {
    pub(crate) fn is_training(&self) -> bool {
        self.query_tiles > 0
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Addresses {
    pub(crate) positions: u64,
    pub(crate) tiles: u64,
    pub(crate) requests: u64,
    pub(crate) tokens: u64,
    pub(crate) tables: u64,
    pub(crate) wanted: u64,
    pub(crate) rope: RopeTables,
    /// The first KV page. In training, it is that of the current layer.
    pub(crate) pages: u64,
    /// The residual stream before a layer. The next fields are the residual stream after attention,
    /// after the MLP if a per-layer embedding follows, and after the whole layer.
    pub(crate) h: u64,
    pub(crate) post_attn_residual: u64,
    pub(crate) post_mlp_residual: u64,
    pub(crate) next: u64,
    pub(crate) x: u64,
    /// The attention output after the output gate. `ungated` is the output before it, and may be
    /// the same buffer.
    pub(crate) attn_output: u64,
    pub(crate) ungated: u64,
    pub(crate) qkv: u64,
    pub(crate) q: u64,
    pub(crate) split_outputs: u64,
    pub(crate) split_softmax: u64,
    pub(crate) gate_up: u64,
    /// Where the LoRA columns of `down_proj`'s input are saved, or 0 without a backward pass.
    pub(crate) down_lora: u64,
    /// The outputs of attention, the MLP and the per-layer embedding before their output norms.
    pub(crate) results: [u64; 3],
    /// See [`Workspace::per_layer_inputs`].
    pub(crate) per_layer_inputs: u64,
    pub(crate) per_layer_projection: u64,
    /// The gate of the current layer's embedding before GELU, in f32.
    pub(crate) per_layer_gate: u64,
    pub(crate) lora_partials: u64,
    pub(crate) counters: u64,
    pub(crate) slices: u64,
    pub(crate) squares: u64,
    pub(crate) logits: u64,
    pub(crate) sampled: u64,
    /// Only training uses `kv`, `lse`, `page_copies` and `query_tiles`, which are 0 when sampling.
    pub(crate) kv: u64,
    pub(crate) lse: u64,
    pub(crate) page_copies: u64,
    pub(crate) query_tiles: u64,
    /// The sequences for the recurrent kernels, encoded as in `recurrent.cuh`.
    pub(crate) sequences: u64,
    pub(crate) recurrent: RecurrentRows,
}

/// The GPU addresses of the RoPE cosine and sine tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RopeTables {
    variants: [RopeTable; MAX_ROPE_VARIANTS],
    positions: usize,
}

/// The tables of one RoPE configuration. Those of keys and queries are mostly the same one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RopeTable {
    pub(crate) keys: u64,
    pub(crate) queries: u64,
    /// The number of rotated pairs in a head.
    pub(crate) rotary_pairs: usize,
}

impl RopeTables {
    pub(crate) fn of(&self, rotation: usize) -> RopeTable {
        self.variants[rotation]
    }
}

/// Pads a batch size, so that few distinct CUDA graphs are needed. Padding rows have no token.
pub(crate) fn padded(rows: usize) -> usize {
    if rows <= 8 {
        rows.next_power_of_two()
    } else {
        rows.next_multiple_of(16)
    }
}

/// The number of tokens that a thread block of `flash_attention.cu` handles. With grouped-query attention
/// (GQA) each token has several queries for one KV head.
fn tokens_of_tile(heads: Heads) -> usize {
    QUERIES / (heads.queries / heads.keys)
}

/// Builds the tiles of `flash_attention.cu`, each as its first row and number of tokens. `sequences` gives each
/// sequence's first row, its number of new tokens, and its number of earlier tokens. Tiles with the
/// most keys come first, because a long tile that starts last would leave the rest of the GPU idle.
pub(crate) fn prefill_tiles(sequences: impl Iterator<Item = [usize; 3]>, heads: Heads) -> Vec<i32> {
    let limit = tokens_of_tile(heads);
    let mut tiles: Vec<[usize; 3]> = Vec::new();
    for [start, len, before] in sequences {
        let tiles_of_sequence = (0..len).step_by(limit).map(|first| {
            let count = limit.min(len - first);
            [before + first + count, start + first, count]
        });
        tiles.extend(tiles_of_sequence);
    }
    tiles.sort_by_key(|[keys, ..]| std::cmp::Reverse(*keys));
    let words = tiles
        .iter()
        .flat_map(|[_, first, count]| [*first as i32, *count as i32]);
    words.collect()
}

/// Returns the position and sequence index of each row.
fn row_positions(spans: &[Span<'_>]) -> Vec<i32> {
    let mut positions = Vec::with_capacity(2 * spans.len());
    for (sequence, span) in spans.iter().enumerate() {
        for position in span.first..span.first + span.len {
            positions.extend_from_slice(&[position as i32, sequence as i32]);
        }
    }
    positions
}

/// Appends each sequence's page table, padded to `table` entries.
fn append_page_tables(spans: &[Span<'_>], table: usize, inputs: &mut Vec<i32>) {
    inputs.reserve_exact(spans.len() * table);
    for span in spans {
        let end = inputs.len() + table;
        inputs.extend(span.table.iter().map(|page| *page as i32));
        inputs.resize(end, 0);
    }
}

/// Collects `words`, and fills them up to `len` with `padding`.
fn padded_words(words: impl Iterator<Item = i32>, len: usize, padding: i32) -> Vec<i32> {
    words.chain(std::iter::repeat(padding)).take(len).collect()
}

/// The size of the struct `SequenceRows` in `recurrent.cuh`, in 32-bit words.
const SEQUENCE_WORDS: usize = 8;

/// Encodes the sequences of a pass for the recurrent kernels. `states` is empty if the model has no
/// recurrent layers.
fn encode_sequences(spans: &[Span<'_>], states: &[GpuSequenceState]) -> Vec<i32> {
    let encode = |(span, state): (&Span<'_>, &GpuSequenceState)| {
        encode_sequence([span.start, span.len, 0, 0], *state)
    };
    let mut words: Vec<i32> = spans.iter().zip(states).flat_map(encode).collect();
    // Padding with empty sequences keeps the number of distinct CUDA graphs low.
    words.resize(padded(states.len()) * SEQUENCE_WORDS, 0);
    words
}

/// Returns the index of the first sequence that decodes. The last `drafting` ones do so despite having several
/// rows, so that draft tokens get the same bits as without drafts.
fn first_decoding(spans: &[Span<'_>], drafting: usize) -> usize {
    let others = &spans[..spans.len() - drafting];
    let last_prefill = others.iter().rposition(|span| span.len != 1);
    last_prefill.map_or(0, |index| index + 1)
}

/// The number of tokens in the longest sequence.
fn longest(spans: &[Span<'_>]) -> usize {
    let lengths = spans.iter().map(|span| span.first + span.len);
    lengths.max().unwrap_or(0)
}

/// The length of each page table. It is a power of two, so that consecutive decode steps can share
/// a CUDA graph.
fn table_pages(spans: &[Span<'_>]) -> usize {
    longest(spans).div_ceil(PAGE).next_power_of_two()
}

/// The number of KV splits of the longest decoding sequence, or 0 if no sequence decodes.
fn split_count(decoding: &[Span<'_>]) -> usize {
    if decoding.is_empty() {
        return 0;
    }
    (table_pages(decoding) * PAGE).div_ceil(SPLIT_KEYS)
}

impl Workspace {
    /// Copies the inputs of a pass to the GPU, and allocates its buffers.
    pub(crate) fn step(
        &mut self,
        model: &CudaModel,
        pages: &CudaPages,
        spans: &[Span<'_>],
        pass_rows: &PassRows<'_>,
        lora_cols: usize,
    ) -> Result<Step> {
        self.last = None;
        let (gpu, config) = (&*model.gpu, &model.config);
        let PassRows { tokens, wanted, .. } = pass_rows;
        let (rows, count) = (padded(tokens.len()), padded(wanted.len()));
        let (several, single) = spans.split_at(first_decoding(spans, pass_rows.drafting));
        let table = table_pages(spans);
        let decoding = single.first().map_or(0, |first| rows - first.start);
        let splits = split_count(single);
        let sequences = several
            .iter()
            .map(|span| [span.start, span.len, span.first]);
        let tiles = prefill_tiles(sequences, config.shape_of_heads());
        let mut inputs = row_positions(spans);
        inputs.resize(2 * rows, -1);
        let mut add = |values: Vec<i32>| {
            let start = inputs.len();
            inputs.extend(values);
            start
        };
        let tile_count = tiles.len() / 2;
        let ids = padded_words(tokens.iter().map(|token| *token as i32), rows, -1);
        let which = padded_words(wanted.iter().map(|row| *row as i32), count, 0);
        let at = self.addresses(model, rows, count, decoding * splits, lora_cols)?;
        let sampling_params = token_sampling::words(pass_rows, count, at.logits, config.vocab_size);
        // Sampling parameters contain 64-bit addresses and must be 8-byte aligned, so an even
        // number of 32-bit words must precede them.
        let sequences = encode_sequences(spans, pass_rows.states);
        let sequence_count = sequences.len() / SEQUENCE_WORDS;
        let starts = [tiles, sequences, sampling_params, ids, which].map(&mut add);
        let tables_start = inputs.len();
        append_page_tables(spans, table, &mut inputs);
        let inputs_at = inputs::upload(gpu, &mut self.inputs, inputs, tables_start)?;
        let address_of = |start: usize| inputs_at + (start * size_of::<i32>()) as u64;
        let [tiles, sequences, requests, tokens, which] = starts.map(address_of);
        let tables = address_of(tables_start);
        let step = Step {
            rows,
            decoding,
            has_drafts: pass_rows.drafting > 0,
            tiles: tile_count,
            splits,
            max_pages: table,
            wanted: count,
            sequences: sequence_count,
            at: Addresses {
                positions: inputs_at,
                tiles,
                sequences,
                requests,
                tokens,
                tables,
                wanted: which,
                pages: pages.start(),
                rope: self.rope_tables(model, longest(spans))?,
                ..at
            },
            ..Step::default()
        };
        self.last = Some(Arc::new(step));
        Ok(step)
    }

    /// Starts uploading the rows of the per-layer table, and returns their address.
    pub(crate) fn upload_per_layer(&mut self, gpu: &Gpu, words: Vec<i32>) -> Result<u64> {
        let len = words.len();
        inputs::upload(gpu, &mut self.per_layer_inputs, words, len)
    }

    /// Masks the last pass's logits from row `first` on and samples again, if any row uses constrained
    /// decoding. The pass itself applies no mask, because its launches must stay the same for CUDA graphs.
    pub(crate) fn constrain(
        &mut self,
        gpu: &Gpu,
        first: usize,
        allowed: &[&AllowedTokens],
        vocab: usize,
    ) -> Result<()> {
        if allowed.iter().all(|one| **one == AllowedTokens::ALL) {
            return Ok(());
        }
        let words = token_sampling::mask_words(allowed, vocab);
        let len = words.len();
        let masks = inputs::upload(gpu, &mut self.masks, words, len)?;

        let output = self.output(vocab)?;
        let logits = output.logits.at(first * vocab);
        ApplyTokenBitmask::new(logits, masks, vocab).launch(gpu, allowed.len())?;
        let at = [output.step.at.requests, output.step.at.sampled];
        token_sampling::launch(gpu, first + allowed.len(), at, vocab)
    }

    /// Returns the logits and sampled tokens of the last pass.
    pub(crate) fn output(&self, vocab: usize) -> Result<PassOutput<'_>> {
        let none = || ModelError::OutOfRange("no sampling pass has run yet".into());
        Ok(PassOutput {
            step: self.last.as_ref().ok_or_else(none)?,
            logits: self.logits.as_ref().ok_or_else(none)?,
            sampled: self.sampled.as_ref().ok_or_else(none)?,
            vocab,
        })
    }

    /// Allocates buffers, and returns their addresses. `parts` is the total number of KV splits of
    /// the decode rows.
    fn addresses(
        &mut self,
        model: &CudaModel,
        rows: usize,
        wanted: usize,
        parts: usize,
        lora_cols: usize,
    ) -> Result<Addresses> {
        let (gpu, config) = (&*model.gpu, &model.config);
        let widths = Widths::new(config, None);
        let (hidden, recurrent, widest) = (widths.hidden, widths.recurrent, widths.widest());
        let q = widths.heads.query_row();
        let (tiles, k_splits) = (
            rows.max(wanted).div_ceil(BLOCK_ROWS),
            widest.div_ceil(BLOCK_COLUMNS),
        );
        if self.counters.as_ref().is_none_or(|held| held.len() < tiles) {
            self.counters = Some(Buffer::zeros(gpu, tiles)?);
        }
        let h = resize_buffer(gpu, &mut self.h, rows * hidden)?;
        let x = resize_buffer(gpu, &mut self.x, rows.max(wanted) * (widest + lora_cols))?;
        let slices = if model.is_sliced {
            slice_floats(config, lora_cols)
        } else {
            0
        };
        let results = if widths.has_output_norms() { hidden } else { 0 };
        let qkv = resize_buffer(gpu, &mut self.qkv, rows * widths.qkv)?;
        Ok(Addresses {
            h,
            post_attn_residual: h,
            post_mlp_residual: h,
            next: h,
            x,
            attn_output: x,
            ungated: x,
            qkv,
            per_layer_gate: qkv,
            per_layer_projection: match widths.per_layer_row {
                0 => 0,
                row => resize_buffer(gpu, &mut self.per_layer_projection, rows * row)?,
            },
            recurrent: RecurrentRows {
                convolved: resize_buffer(gpu, &mut self.convolved, rows * recurrent.convolved)?,
                results: resize_buffer(gpu, &mut self.head_results, rows * recurrent.results)?,
            },
            q: resize_buffer(gpu, &mut self.q, rows * q)?,
            split_outputs: resize_buffer(gpu, &mut self.split_outputs, parts * q)?,
            split_softmax: resize_buffer(gpu, &mut self.split_softmax, parts * config.heads * 2)?,
            gate_up: resize_buffer(gpu, &mut self.gate_up, rows * 2 * widths.intermediate)?,
            results: [resize_buffer(gpu, &mut self.result, rows * results)?; 3],
            lora_partials: resize_buffer(
                gpu,
                &mut self.lora_partials,
                k_splits * rows * lora_cols,
            )?,
            counters: address(&self.counters),
            slices: resize_buffer(gpu, &mut self.slices, rows * slices)?,
            squares: resize_buffer(gpu, &mut self.squares, rows * hidden / SQUARE_COLUMNS)?,
            logits: resize_buffer(gpu, &mut self.logits, wanted * config.vocab_size)?,
            sampled: resize_buffer(gpu, &mut self.sampled, 2 * wanted)?,
            ..Addresses::default()
        })
    }

    /// Returns the RoPE tables, after extending them if they cover fewer than `longest` positions.
    pub(crate) fn rope_tables(&mut self, model: &CudaModel, longest: usize) -> Result<RopeTables> {
        if self.rope_at.positions >= longest {
            return Ok(self.rope_at);
        }
        let positions: Vec<u32> = (0..longest.next_power_of_two() as u32).collect();
        let rope = model.rotary.angles(&positions);
        let mut values = Vec::new();
        let mut append = |table: &CosSin| {
            let start = values.len();
            let both = table.cos.iter().zip(&table.sin);
            values.extend(both.flat_map(|(cos, sin)| [*cos, *sin]));
            start
        };
        let mut starts = Vec::new();
        for angles in &rope {
            let keys = append(&angles.keys);
            starts.push([keys, angles.queries.as_ref().map_or(keys, &mut append)]);
        }

        let buffer = Buffer::from_slice(&model.gpu, &values)?;
        self.rope_at.positions = positions.len();
        for (index, [keys, queries]) in starts.into_iter().enumerate() {
            self.rope_at.variants[index] = RopeTable {
                keys: buffer.at(keys),
                queries: buffer.at(queries),
                rotary_pairs: rope[index].keys.cos.len() / positions.len(),
            };
        }
        self.rope = Some(buffer);
        Ok(self.rope_at)
    }
}
