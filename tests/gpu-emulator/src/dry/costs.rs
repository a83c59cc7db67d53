//! The bytes and FLOPs of each kernel, from its grid and parameters. A kernel without a formula
//! takes only the time of its launch.
//!
//! A launch reads each input from device memory once, and writes each output once. What its thread
//! blocks read again or hand to each other is assumed to stay in the L2 cache, except for the KV cache
//! in decoding. Nothing stays there from one launch to the next. Elementwise FLOPs are left out.

use super::arguments::{Arguments, CACHE_ROWS, read_int, read_structs};
use crate::fault::Result;
use crate::memory::Memory;

/// The byte offsets of fields in the struct that describes the KV cache.
const CACHE_HEADS: usize = 28;
const CACHE_KV_HEADS: usize = 32;
const CACHE_WINDOW: usize = 36;
/// The number of keys in a split of decode attention.
const SPLIT_KEYS: f64 = 256.0;
const MMA_ROWS: f64 = 16.0;
const PAGE_TOKENS: f64 = 16.0;
/// The head dimension of Gated DeltaNet, and the tokens from one of its saved states to the next.
const DELTA_HEAD_DIM: f64 = 128.0;
const DELTA_STATE_INTERVAL: f64 = 16.0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Cost {
    pub(super) bytes: f64,
    pub(super) flops: f64,
}

impl Cost {
    pub(super) fn from_bytes(bytes: f64) -> Self {
        Self { bytes, flops: 0.0 }
    }
}

/// Returns `None` for an unknown kernel. Parameters are numbered as in the kernel's signature.
pub(super) fn kernel_cost(args: &Arguments<'_>, memory: &mut Memory) -> Result<Option<Cost>> {
    let [grid_x, grid_y, _] = args.grid;
    let head_dim = args.variant;
    let bytes = Cost::from_bytes;
    let int = |index| args.int(index);
    let is_set = |index| f64::from(args.pointer(index) != 0);
    let channels = || args.int_field(0, 36);

    Ok(Some(match args.name {
        // The forward pass.
        "embedding" => bytes(6.0 * grid_x * int(3)),
        "rms_norm" | "silu_and_mul" | "gelu_and_mul" => matmul_input(args, 4.0),
        "rms_norm_residual" => bytes(12.0 * int(5) * int(6)),

        // Per-layer embeddings, layer scalars and softcapping.
        "per_layer_inputs" => bytes(8.0 * int(5) * int(6)),
        "round_residual" => matmul_input(args, 4.0),
        "round_residual_backward" => bytes(12.0 * grid_x * int(4)),
        "per_layer_gate" => matmul_input(args, 6.0),
        "per_layer_gate_backward" => bytes(10.0 * grid_x * int(6)),
        "scale_residual" => bytes((8.0 + 2.0 * is_set(1)) * int(3)),
        "softcap" => bytes((8.0 + 2.0 * is_set(2)) * grid_y * int(3)),
        "softcap_backward" => bytes(6.0 * grid_y * int(2)),

        "sliced_matmul" => sliced_matmul(args),
        "linear_output"
        | "linear_output_residual"
        | "linear_output_silu"
        | "linear_output_gelu" => {
            // The slices are still in the L2 cache, so only LoRA's B is read from memory.
            bytes(2.0 * args.int_field(0, 36) * args.int_field(0, 40))
        }

        // Attention. A thread block of the RoPE kernels handles four heads.
        "rope_and_cache" => bytes(6.0 * 4.0 * grid_x * head_dim),
        "copy_partial_pages" => bytes(8.0 * grid_x * grid_y * PAGE_TOKENS * int(2)),
        "flash_attention" => prefill_attention(args, memory)?,
        "packed_attention" => packed_attention(args, memory)?,
        "attention_epilogue" => matmul_input(args, 2.0 + gate_bytes(args)),
        "decode_attention" => decode_attention(args, memory)?,
        "merge_attention_splits" => merge_splits(args, memory)?,

        // The vocabulary.
        "sample_tokens" => bytes(4.0 * grid_x * int(2)),
        "apply_token_bitmask" => bytes(4.0 * grid_y * (int(2) + int(3))),
        "token_logprobs" => bytes((4.0 + 2.0 * is_set(7)) * grid_x * int(8)),
        "select_top_k" => bytes(4.0 * grid_x * (int(3) + int(2))),
        "top_k_logprobs" => bytes(4.0 * grid_x * (int(5) + 2.0 * int(4))),

        // The backward pass.
        "top_k_logprobs_backward" => bytes(grid_x * (6.0 * int(7) + 8.0 * int(6))),
        "token_logprobs_backward" => bytes(6.0 * grid_x * int(4)),
        "silu_and_mul_backward" | "gelu_and_mul_backward" => lora_backward(args, 10.0),
        "lora_dropout_backward" => lora_backward(args, 6.0),
        "rms_norm_backward" => bytes(16.0 * int(7) * int(8)),
        "rms_norm_residual_backward" => bytes(10.0 * int(5) * int(6)),
        "attention_gate_backward" => bytes(12.0 * grid_x * int(5)),
        "attention_backward_preprocess" => bytes(4.0 * int(5) * int(6) * int(7)),
        "attention_backward_dkv" => attention_backward(args, memory, 2.0)?,
        "attention_backward_dq" => attention_backward(args, memory, 1.0)?,
        "rope_backward" => rope_backward(args),

        // Adapters and their gradients.
        "add_gradients" => bytes(12.0 * int(2)),
        "sum_squares" => bytes(4.0 * int(2)),
        "adamw" => bytes(30.0 * int(5) * int(6)),
        "copy_columns" => bytes(32.0 * int(4) * int(5)),

        // Quantized weights. A thread block dequantizes 16 rows.
        "embedding_q" => bytes((4.0 + weight_bytes(args)) * grid_x * args.int_field(1, 20)),
        "dequantize_q" => bytes((2.0 + weight_bytes(args)) * 16.0 * grid_y * args.int_field(0, 20)),
        "quantized_matmul_m16_q" | "quantized_matmul_m64_q" => quantized_matmul(args),

        // Short convolutions.
        "conv_state_update" => bytes(8.0 * grid_y * channels() * (args.int_field(0, 40) - 1.0)),
        "short_conv_input" => bytes(12.0 * grid_x * int(3)),
        "short_conv_output" => matmul_input(args, 8.0),
        "short_conv_output_backward" | "short_conv_input_backward" => {
            bytes(16.0 * grid_x * channels())
        }

        // Gated DeltaNet.
        "delta_net_conv" => bytes(8.0 * int(3) * channels()),
        "gated_delta_rule" => delta_rule(args, memory)?,
        "delta_net_save_inputs" => bytes(8.0 * grid_x * grid_y * DELTA_HEAD_DIM),
        "gated_rms_norm" => matmul_input(args, 8.0),
        "gated_rms_norm_backward" => bytes(16.0 * int(9) * int(10) * DELTA_HEAD_DIM),
        "gated_delta_rule_backward" => delta_rule_backward(args, memory)?,
        "delta_net_conv_backward" => delta_convolution_backward(args),
        "causal_conv1d_backward" => bytes(6.0 * grid_x * channels()),
        "delta_net_gates_backward" => bytes(140.0 * int(3) * args.int_field(0, 40)),

        _ => return Ok(None),
    }))
}

/// Prices a kernel whose last parameter is the input of a matmul. It reads `bytes_read` for each
/// element of x, and LoRA's A. It writes x and x Aᵀ in bf16.
fn matmul_input(args: &Arguments<'_>, bytes_read: f64) -> Cost {
    let [rows, columns, lora_columns] =
        [32, 36, 40].map(|offset| args.int_field(args.last(), offset));
    Cost {
        bytes: (bytes_read + 2.0) * rows * columns + 2.0 * lora_columns * (rows + columns),
        flops: 2.0 * rows * columns * lora_columns,
    }
}

fn sliced_matmul(args: &Arguments<'_>) -> Cost {
    let [rows, inputs, outputs, lora_columns] =
        [32, 36, 40, 44].map(|offset| args.int_field(0, offset));
    let outputs = outputs + lora_columns;
    Cost {
        bytes: 2.0 * inputs * (rows + outputs) + 4.0 * rows * outputs,
        flops: 2.0 * rows * inputs * outputs,
    }
}

/// Prices a kernel that adds LoRA's term to an input gradient. Besides its `own_bytes` for each element,
/// it writes a masked input for each module.
fn lora_backward(args: &Arguments<'_>, own_bytes: f64) -> Cost {
    let [rows, columns, lora_columns, modules] =
        [24, 28, 32, 84].map(|offset| args.int_field(1, offset));
    Cost {
        bytes: (own_bytes + 2.0 * modules) * rows * columns + 2.0 * lora_columns * (rows + columns),
        flops: 2.0 * rows * columns * lora_columns,
    }
}

/// Returns the bytes per element of attention's output gate, which few models have.
fn gate_bytes(args: &Arguments<'_>) -> f64 {
    if args.pointer(2) == 0 { 0.0 } else { 4.0 }
}

/// Returns the number of keys that a row attends to. A padding row has the position -1.
fn visible_keys(position: i32, window: f64) -> f64 {
    f64::from(position + 1).min(window)
}

/// Every sequence reads its keys and values, even those of a shared prompt. Draft tokens share that
/// read as far as their queries fit into the MMA, and otherwise read them again.
fn decode_attention(args: &Arguments<'_>, memory: &mut Memory) -> Result<Cost> {
    let [heads, kv_heads, window] =
        [CACHE_HEADS, CACHE_KV_HEADS, CACHE_WINDOW].map(|offset| args.int_field(2, offset));
    let rows = args.grid[0];
    let positions: Vec<[i32; 2]> = read_structs(memory, args.pointer_field(2, CACHE_ROWS), rows)?;
    let tokens_per_block = (MMA_ROWS * kv_heads / heads) as usize;

    let mut keys = 0.0;
    let mut splits = 0.0;
    for sequence in positions.chunk_by(|[_, one], [_, other]| one == other) {
        for block in sequence.chunks(tokens_per_block) {
            let [last_position, _] = block[block.len() - 1];
            let visible = visible_keys(last_position, window);
            keys += visible;
            splits += block.len() as f64 * (visible / SPLIT_KEYS).ceil();
        }
    }

    let head_dim = args.variant;
    let qkv_heads = rows * (heads + 2.0 * kv_heads);
    Ok(Cost {
        bytes: 4.0 * head_dim * (qkv_heads + kv_heads * keys + heads * splits),
        // The MMA computes all rows, however few queries a KV head has.
        flops: 4.0 * head_dim * MMA_ROWS * kv_heads * keys,
    })
}

fn merge_splits(args: &Arguments<'_>, memory: &mut Memory) -> Result<Cost> {
    let window = args.int_field(0, 20);
    let rows = args.int_field(args.last(), 32);
    let mut splits = 0.0;
    for [position, _sequence] in read_structs(memory, args.pointer(1), rows)? {
        splits += (visible_keys(position, window) / SPLIT_KEYS).ceil();
    }
    Ok(matmul_input(args, 4.0 * splits / rows + gate_bytes(args)))
}

/// A tile multiplies all of its rows with the keys that its last row attends to.
fn prefill_attention(args: &Arguments<'_>, memory: &mut Memory) -> Result<Cost> {
    let [heads, kv_heads, window] =
        [CACHE_HEADS, CACHE_KV_HEADS, CACHE_WINDOW].map(|offset| args.int_field(1, offset));
    let mut rows = 0.0;
    let mut pairs = 0.0;
    for [first_row, count] in read_structs(memory, args.pointer_field(0, 8), args.grid[1])? {
        let last_row = first_row + count - 1;
        let position = read_int(memory, args.pointer_field(1, CACHE_ROWS), 2 * last_row)?;
        rows += f64::from(count);
        pairs += f64::from(count) * visible_keys(position, window);
    }

    let head_dim = args.variant;
    Ok(Cost {
        bytes: 4.0 * head_dim * rows * (heads + kv_heads),
        flops: 4.0 * head_dim * heads * pairs,
    })
}

/// Returns the rows of the tiles at `address`, and the pairs of rows that they multiply.
fn packed_tiles(memory: &mut Memory, address: u64, tiles: f64) -> Result<(f64, f64)> {
    let mut rows = 0.0;
    let mut pairs = 0.0;
    for [_, count, _, _, first_len, second_len] in read_structs(memory, address, tiles)? {
        rows += f64::from(count);
        pairs += f64::from(count) * f64::from(first_len + second_len);
    }
    Ok((rows, pairs))
}

fn packed_attention(args: &Arguments<'_>, memory: &mut Memory) -> Result<Cost> {
    let [heads, tiles, _] = args.grid;
    let (rows, pairs) = packed_tiles(memory, args.pointer_field(0, 16), tiles)?;
    Ok(Cost {
        bytes: 4.0 * args.variant * rows * (heads + args.int_field(0, 48)),
        flops: 4.0 * args.variant * heads * pairs,
    })
}

/// Each part of a head recomputes the scores and their gradient. Each of the `outputs`, dQ or dK and
/// dV, takes one more matmul and is written in bf16.
fn attention_backward(args: &Arguments<'_>, memory: &mut Memory, outputs: f64) -> Result<Cost> {
    let [heads, tiles, parts] = args.grid;
    let kv_heads = args.int_field(0, 48);
    let (rows, pairs) = packed_tiles(memory, args.pointer(1), tiles)?;

    let head_dim = args.variant;
    Ok(Cost {
        bytes: 2.0 * head_dim * rows * ((2.0 + outputs) * heads + 2.0 * kv_heads),
        flops: 2.0 * (2.0 * parts + outputs) * head_dim * heads * pairs,
    })
}

/// Reads dQ, dK and dV of each query head, and writes the gradient of QKV.
fn rope_backward(args: &Arguments<'_>) -> Cost {
    let heads = args.int(5);
    let kv_heads = args.int(6);
    let rows = args.int_field(2, 52);
    let mut bytes = 6.0 * heads + 2.0 * (heads + 2.0 * kv_heads);
    let has_qk_norm = args.pointer_field(2, 8) != 0;
    if has_qk_norm {
        bytes += 4.0 * (heads + kv_heads);
    }
    Cost::from_bytes(bytes * rows * args.variant)
}

/// Returns the bytes per quantized weight. A block of 32 has a scale, and with 4 bits an offset too.
fn weight_bytes(args: &Arguments<'_>) -> f64 {
    let bits = args.variant;
    let block_header = if bits == 4.0 { 4.0 } else { 2.0 };
    bits / 8.0 + block_header / 32.0
}

fn quantized_matmul(args: &Arguments<'_>) -> Cost {
    let [outputs, inputs] = [16, 20].map(|offset| args.int_field(0, offset));
    let [rows, lora_columns, is_f32] = [32, 36, 40].map(|offset| args.int_field(1, offset));
    let has_residual = f64::from(args.pointer_field(1, 16) != 0);

    let weights = outputs * (weight_bytes(args) * inputs + 2.0 * lora_columns);
    let x = 2.0 * rows * (inputs + lora_columns);
    let y = (2.0 + 2.0 * is_f32 + 4.0 * has_residual) * rows * outputs;
    Cost {
        bytes: weights + x + y,
        flops: 2.0 * rows * outputs * (inputs + lora_columns),
    }
}

/// The size of a launch of the delta rule. Both numbers are multiplied by the value heads.
struct DeltaWork {
    sequences: f64,
    rows: f64,
}

impl DeltaWork {
    const STATE_ELEMENTS: f64 = DELTA_HEAD_DIM * DELTA_HEAD_DIM;

    /// A launch handles either the completions of a training pass, or all other sequences.
    fn read(args: &Arguments<'_>, memory: &mut Memory) -> Result<Self> {
        let heads = args.int_field(0, 40);
        let wants_completions = args.int(args.last()) != 0.0;
        let sequences = read_structs(memory, args.pointer_field(0, 24), args.grid[1])?;

        let mut work = Self {
            sequences: 0.0,
            rows: 0.0,
        };
        for [_, count, _, prompt_len, _, _, _, _] in sequences {
            if count > 0 && (prompt_len > 0) == wants_completions {
                work.sequences += heads;
                work.rows += heads * f64::from(count);
            }
        }
        Ok(work)
    }
}

fn delta_rule(args: &Arguments<'_>, memory: &mut Memory) -> Result<Cost> {
    let work = DeltaWork::read(args, memory)?;
    let mut states = 2.0 * work.sequences;
    if args.pointer(2) != 0 {
        states += work.rows / DELTA_STATE_INTERVAL;
    }
    Ok(Cost {
        bytes: 4.0 * DeltaWork::STATE_ELEMENTS * states + 16.0 * DELTA_HEAD_DIM * work.rows,
        flops: 6.0 * DeltaWork::STATE_ELEMENTS * work.rows,
    })
}

fn delta_rule_backward(args: &Arguments<'_>, memory: &mut Memory) -> Result<Cost> {
    let work = DeltaWork::read(args, memory)?;
    let states = work.sequences + work.rows / DELTA_STATE_INTERVAL;
    Ok(Cost {
        bytes: 4.0 * DeltaWork::STATE_ELEMENTS * states + 56.0 * DELTA_HEAD_DIM * work.rows,
        flops: 60.0 * DeltaWork::STATE_ELEMENTS * work.rows,
    })
}

/// Each value head has a gradient of its value, and four partial ones of its query and its key.
fn delta_convolution_backward(args: &Arguments<'_>) -> Cost {
    let channels = args.int_field(0, 36);
    let value_channels = channels - 2.0 * args.int(1) * DELTA_HEAD_DIM;
    Cost::from_bytes(args.int(4) * (8.0 * channels + 36.0 * value_channels))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Launch, Module};

    const PTX: &str =
        include_str!("../../../../crates/engine/model/src/cuda/ptx/sm_80/decode_attention.ptx");

    fn has_cost(module: &Module, name: &str) -> bool {
        let kernel = module.kernel(name).unwrap();
        let launch = Launch {
            grid: [1; 3],
            block: [1; 3],
            shared: 0,
            parameters: vec![0; kernel.parameter_bytes()],
        };
        // A formula that follows a pointer fails here, because all pointers are null.
        let cost = kernel_cost(&Arguments::new(kernel, &launch), &mut Memory::default());
        !matches!(cost, Ok(None))
    }

    #[test]
    fn drafts_read_the_kv_cache_again_once_the_mma_is_full() {
        let module = Module::new(PTX).unwrap();
        let kernel = module.kernel("decode_attention_128").unwrap();
        let mut memory = Memory::default();
        let stream = memory.streams.create();
        memory.begin(stream, 1, &"upload".into());
        let positions = [4000_i32, 0, 4001, 0, 4002, 0, 4000, 1, -1, -1].map(i32::to_le_bytes);
        let address = memory.allocate(40);
        memory
            .write(address, 40)
            .unwrap()
            .copy_from_slice(positions.as_flattened());

        // With 12 query heads for 2 KV heads, the MMA has room for two tokens.
        let mut parameters = vec![0; kernel.parameter_bytes()];
        let cache = &mut parameters[kernel.parameters[2].0..];
        cache[CACHE_ROWS..][..8].copy_from_slice(&address.to_le_bytes());
        cache[CACHE_HEADS..][..12]
            .copy_from_slice([12, 2, i32::MAX].map(i32::to_le_bytes).as_flattened());

        for (rows, reads) in [(1, 1.0), (2, 1.0), (3, 2.0), (4, 3.0), (5, 3.0)] {
            let launch = Launch {
                grid: [rows, 2, 16],
                block: [128, 1, 1],
                shared: 0,
                parameters: parameters.clone(),
            };
            let cost = decode_attention(&Arguments::new(kernel, &launch), &mut memory).unwrap();
            assert_eq!((cost.bytes / (4000.0 * 1024.0)).round(), reads);
        }
    }

    #[test]
    fn a_known_kernel_has_a_cost_and_an_unknown_one_has_none() {
        let module = Module::new(PTX).unwrap();
        assert!(has_cost(&module, "decode_attention_64"));
        let unknown = Module::new(".visible .entry unknown(.param .u32 n)\n{\nret;\n}").unwrap();
        assert!(!has_cost(&unknown, "unknown"));
    }
}
