//! Estimates the memory of a training pass on a CPU.

use super::CpuModel;
use crate::{
    kernels::{
        attention::{CHUNK, PAGE},
        matmul::WeightFormat,
        thread_pool,
    },
    memory::{PassMemory, PassShape},
};
use tina_model_files::{LoraConfig, ModelConfig, weights::blocks::BLOCK};

const F32: usize = size_of::<f32>();
const BF16: usize = size_of::<half::bf16>();

/// The number of LoRA hidden activations (x Aᵀ) for one token, over all modules of a layer.
fn lora_hidden_floats(config: &ModelConfig, lora: Option<&LoraConfig>) -> usize {
    let modules = |lora: &LoraConfig| {
        config
            .modules_of(0)
            .filter(|module| lora.adapts(*module))
            .count()
    };
    lora.map_or(0, |lora| lora.rank * modules(lora))
}

/// The floats per token that a pass holds for all layers: the per-layer embeddings with the projection
/// that they come from, and the shared keys and values with their gradients.
fn shared_floats(config: &ModelConfig) -> usize {
    let sources = config.kv_sources().into_iter();
    let keys: usize = sources.map(|layer| config.heads_of(layer).key_row()).sum();
    let row = config.per_layer_input_row();
    4 * keys + row + row.saturating_sub(config.max_intermediate_size())
}

/// Adds up the CPU memory of the saved activations, the scratch buffers and the kernels.
pub(super) fn pass_memory(
    config: &ModelConfig,
    model: &CpuModel,
    lora: Option<&LoraConfig>,
    shape: &PassShape,
) -> PassMemory {
    let (heads, widths, rows) = (config.shape_of_heads(), Widths::new(config), shape.rows);
    let Widths {
        q, k, v, result, ..
    } = widths;
    let (hidden, inner) = (config.hidden_size, config.max_intermediate_size());
    // A layer also saves its input, the residual after attention, the softmax statistics, gate, up,
    // and the LoRA hidden activations.
    let rest = 2 * hidden + heads.stats_row() + 2 * inner + lora_hidden_floats(config, lora);
    let layer = q + k + v + result + widths.raw + widths.gates + rest;
    // For each token the scratch buffers hold eight hidden-size vectors, four MLP-size vectors, the
    // attention output, q, k, v, the RoPE angles, and one LoRA vector.
    let temp = if config.post_norms {
        q.max(hidden)
    } else if config.qk_norm {
        q.max(v)
    } else {
        0
    };
    let widest_matmul = if config.attention_gate {
        inner.max(2 * q).max(v)
    } else {
        inner
    };
    let rank = lora.map_or(0, |lora| lora.rank);
    let (weights, packed_again) = model.weight_bytes();
    let floats = 8 * hidden + 4 * widest_matmul + q + result + k + v + temp + heads.width + rank;
    let mut working = packed_again + rows * F32 * (floats + shared_floats(config));
    let widest = hidden.max(inner).max(q).max(v);
    let (vocab, targets) = (config.vocab_size, shape.targets);
    let kept = CpuModel::probability_bytes(model.format, targets, vocab).unwrap_or(0);
    let slice = model.logit_rows().min(targets) * vocab;
    working += converted_bytes(model.format, rows * widest, slice, kept);
    if lora.is_some_and(|lora| lora.dropout > 0.0) {
        working += 3 * rows * widest * F32;
    }
    // Attention needs one layer's KV pages, and the partial gradients of the queries.
    let pages = (rows.div_ceil(PAGE) + 1).next_power_of_two() * PAGE * 2 * heads.key_row();
    working += F32 * (pages + (rows + shape.seen.div_ceil(CHUNK)) * heads.query_row());
    if let Some(net) = &config.recurrent {
        let scratch = net.heads.map_or(0, |heads| heads.backward_scratch(rows));
        working += F32 * thread_pool::max_threads() * scratch;
    }
    // Each thread has buffers for one row's exponentials and for the token IDs that survive top-k
    // and top-p.
    let mut scratch = thread_pool::max_threads() * vocab * (F32 + size_of::<u32>());
    if config.logit_softcap.is_some() {
        scratch += thread_pool::max_threads() * vocab * F32;
    }
    PassMemory {
        weights,
        layers: config.layers,
        layer: rows * F32 * layer,
        input: rows * F32 * hidden,
        working,
        vocabulary: slice * F32 + kept + scratch,
    }
}

/// The memory that matmuls need to convert their inputs and one chunk of logits to the weights'
/// format. `rows` and `logits` count values, and `kept` is the size of the saved probabilities.
fn converted_bytes(format: WeightFormat, rows: usize, logits: usize, kept: usize) -> usize {
    match format {
        WeightFormat::F32 => 0,
        // Saved probabilities are already bf16, so the logits need no conversion.
        WeightFormat::Bf16 if kept > 0 => BF16 * rows,
        WeightFormat::Bf16 => BF16 * rows.max(logits),
        // Saved probabilities are tiled in a buffer of their own.
        WeightFormat::Amx => BF16 * (rows.max(logits) + logits),
        // Inputs are quantized in blocks, and saved probabilities are converted to f32 first.
        WeightFormat::Blocks | WeightFormat::Int8 => {
            let levels = rows.max(logits).div_ceil(BLOCK) * (BLOCK * BF16 + 3 * F32);
            levels + if kept > 0 { F32 * logits } else { 0 }
        }
    }
}

/// The number of floats per token in a layer's buffers. Attention and recurrent layers use the same
/// buffers.
struct Widths {
    q: usize,
    k: usize,
    v: usize,
    /// The output of attention or DeltaNet.
    result: usize,
    /// Queries, keys and values before a norm or a convolution.
    raw: usize,
    /// The gates, the ungated output, the inputs of the output norms, and what a per-layer embedding needs.
    gates: usize,
}

impl Widths {
    fn new(config: &ModelConfig) -> Self {
        let heads = config.shape_of_heads();
        let (q, k) = (heads.query_row(), heads.key_row());
        let normed = |width: usize| if config.qk_norm { width } else { 0 };
        let gated = if config.attention_gate { q } else { 0 };
        let mut results = if config.post_norms {
            2 * config.hidden_size
        } else {
            0
        };
        if config.per_layer_input_size > 0 {
            results += 2 * (config.hidden_size + config.per_layer_input_size);
        }
        let Some(net) = &config.recurrent else {
            return Self {
                q,
                k,
                v: k,
                result: q,
                raw: normed(q) + normed(k) + usize::from(config.value_norm) * k,
                gates: 2 * gated + results,
            };
        };
        let (key, value) = net.widths(config.hidden_size);
        let gates = net.heads.map_or(0, |heads| 4 * heads.values);
        Self {
            q: q.max(key),
            k: k.max(key),
            v: k.max(value),
            result: q.max(value),
            raw: normed(q).max(key) + normed(k).max(key) + value,
            gates: 2 * gated.max(value) + gates,
        }
    }
}
