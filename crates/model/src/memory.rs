//! Estimates the memory of a training pass from the shapes of the model and the micro-batch, with
//! or without activation checkpointing. See also `docs/performance.md`.

use crate::{
    control_groups,
    cpu::CpuModel,
    cuda::CudaModel,
    decoder::{Backend, Decoder},
    kernels::{
        attention::{CHUNK, PAGE},
        matmul::WeightFormat,
        thread_pool,
    },
    load::{Device, LoadOptions},
    packed_rows::PackedRows,
};
use tina_model_files::{
    Dtype, ModelError, Result,
    config::ModelConfig,
    lora::LoraConfig,
    weights::blocks::{BLOCK, Bits},
};

const F32: usize = size_of::<f32>();
const BF16: usize = size_of::<half::bf16>();

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PassShape {
    /// The number of tokens that go through the model.
    pub rows: usize,
    /// The number of tokens whose log-probs are computed.
    pub targets: usize,
    /// The number of keys that each token attends to, summed over all tokens.
    pub seen: usize,
}

impl PassShape {
    /// Returns the worst-case shape of a pass with `rows` tokens, from sequences of up to `longest`
    /// tokens.
    pub fn at_most(rows: usize, longest: usize) -> Self {
        Self {
            rows,
            targets: rows,
            seen: rows * longest,
        }
    }

    pub fn for_rows(rows: &PackedRows, targets: usize) -> Self {
        let seen = |s: &crate::kernels::attention::Segment| s.len * (s.first() + s.len);
        Self {
            rows: rows.len(),
            targets,
            seen: rows.segments.iter().map(seen).sum(),
        }
    }
}

/// The memory in bytes that a forward and a backward pass take on their device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PassMemory {
    /// The frozen weights, in this device's layout.
    pub weights: usize,
    pub layers: usize,
    /// The activations of one layer, including its input.
    pub layer: usize,
    /// The size of one layer's input. With activation checkpointing, a layer saves nothing else.
    pub input: usize,
    /// The buffers that all layers share.
    pub working: usize,
    /// The logits of one chunk of targets, and the probabilities of all targets if they are saved.
    pub vocabulary: usize,
}

impl PassMemory {
    /// The memory that a pass takes on a GPU, computed without a GPU and without loading the model.
    /// `dtype` is the type of the frozen weights.
    ///
    /// # Errors
    /// Fails if the GPU kernels don't support the model's shapes.
    pub fn on_gpu(
        config: &ModelConfig,
        dtype: Dtype,
        lora: Option<&LoraConfig>,
        shape: &PassShape,
    ) -> Result<Self> {
        CudaModel::check(config)?;
        Ok(CudaModel::pass_memory(config, dtype, lora, shape))
    }

    /// How many layers can save all their activations within a total budget of `bytes`.
    pub fn layers_saved(&self, bytes: usize) -> usize {
        let all = self.layers * self.layer;
        if bytes >= all {
            return self.layers;
        }
        // Checkpointed layers save only their inputs, and recomputing them needs the activation
        // memory of one layer.
        let least = self.activations(0);
        bytes.saturating_sub(least) / (self.layer - self.input).max(1)
    }

    /// The activation memory in bytes if `kept` layers save all activations and the rest are
    /// checkpointed.
    pub fn activations(&self, kept: usize) -> usize {
        let kept = kept.min(self.layers);
        let again = if kept < self.layers { self.layer } else { 0 };
        kept * self.layer + (self.layers - kept) * self.input + again
    }

    /// The memory of this pass if the process has already run the pass `largest`, whose scratch
    /// buffers stay allocated.
    pub fn after(&self, largest: &Self) -> Self {
        Self {
            working: self.working.max(largest.working),
            vocabulary: self.vocabulary.max(largest.vocabulary),
            ..*self
        }
    }

    /// The memory in bytes, excluding the saved activations.
    pub fn without_activations(&self) -> usize {
        self.weights + self.working + self.vocabulary
    }
}

impl Decoder {
    /// Computes the memory for a training pass of the given `shape`, with the LoRA settings `lora`.
    pub fn pass_memory(&self, shape: &PassShape, lora: Option<&LoraConfig>) -> PassMemory {
        match &self.backend {
            Backend::Cpu(model) => cpu_memory(self.config(), model, lora, shape),
            Backend::Cuda(model) => CudaModel::pass_memory(self.config(), model.dtype, lora, shape),
        }
    }

    /// Releases the GPU buffers of training passes, so that sampling can use the memory.
    pub fn free_training_memory(&self) {
        if let Backend::Cuda(model) = &self.backend {
            model.free_training_memory();
        }
    }

    /// The number of bytes that could be allocated on the device now, or `None` if that is unknown.
    pub fn available_bytes(&self) -> Option<usize> {
        match self.device() {
            Device::Cpu => cpu_available(),
            Device::Cuda(gpu) => gpu.free_bytes(),
        }
    }
}

/// The GPU memory in bytes for the frozen weights, including the dequantization buffer if they are
/// quantized.
pub(crate) fn gpu_weight_bytes(config: &ModelConfig, dtype: Dtype) -> usize {
    let all = config.parameter_count() as usize;
    let Dtype::Blocks(format) = dtype else {
        return BF16 * all;
    };
    // Each quantization block has an f16 scale, and a 4-bit block also has an f16 offset.
    let bytes = |weights: usize, bits: Bits| match bits {
        Bits::Eight => weights / BLOCK * (BLOCK + 2),
        Bits::Four => weights / BLOCK * (BLOCK / 2 + 4),
    };
    let matrices = if config.tied_embeddings { 1 } else { 2 };
    let vocabulary = matrices * config.vocab_size * config.hidden_size;
    bytes(vocabulary, Bits::Eight)
        + bytes(all - vocabulary, format.bits())
        + BF16 * CudaModel::largest_matrix(config)
}

/// Rejects a model that doesn't fit into the GPU's free memory, before its weights are read.
pub(crate) fn check_fits_gpu(config: &ModelConfig, options: &LoadOptions) -> Result<()> {
    let Device::Cuda(gpu) = &options.device else {
        return Ok(());
    };
    let needed = gpu_weight_bytes(config, options.dtype);
    match gpu.free_bytes() {
        Some(free) if free < needed => Err(ModelError::Other(format!(
            "the model needs {:.1} GB of GPU memory, but only {:.1} GB are free: use a smaller model, \
             stop other programs that use the GPU, or run on the CPU (device `cpu`)",
            needed as f64 / 1e9,
            free as f64 / 1e9
        ))),
        _ => Ok(()),
    }
}

/// The number of LoRA hidden activations (x Aᵀ) for one token, over all modules of a layer.
fn lora_hidden_floats(lora: Option<&LoraConfig>) -> usize {
    lora.map_or(0, |lora| lora.rank * lora.target_modules.len())
}

/// Adds up the CPU memory of the saved activations, the scratch buffers and the kernels.
fn cpu_memory(
    config: &ModelConfig,
    model: &CpuModel,
    lora: Option<&LoraConfig>,
    shape: &PassShape,
) -> PassMemory {
    let (heads, widths, rows) = (config.shape_of_heads(), Widths::new(config), shape.rows);
    let Widths {
        q, k, v, result, ..
    } = widths;
    let (hidden, inner) = (config.hidden_size, config.intermediate_size);
    // A layer also saves its input, the residual after attention, the softmax statistics, gate, up,
    // and the LoRA hidden activations.
    let rest = 2 * hidden + heads.stats_row() + 2 * inner + lora_hidden_floats(lora);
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
    let mut working = packed_again + rows * F32 * floats;
    let widest = hidden.max(inner).max(q).max(v);
    let (vocab, targets) = (config.vocab_size, shape.targets);
    let kept = CpuModel::probability_bytes(model.format, targets, vocab).unwrap_or(0);
    let slice = CpuModel::SLICE.min(targets) * vocab;
    working += converted_bytes(model.format, rows * widest, slice, kept);
    if lora.is_some_and(|lora| lora.dropout > 0.0) {
        working += 3 * rows * widest * F32;
    }
    // Attention needs one layer's KV pages, and the partial gradients of the queries.
    let pages = (rows.div_ceil(PAGE) + 1).next_power_of_two() * PAGE * 2 * heads.key_row();
    working += F32 * (pages + (rows + shape.seen.div_ceil(CHUNK)) * heads.query_row());
    if let Some(net) = &config.recurrent {
        let scratch = net.heads.map_or(0, |heads| heads.backward_scratch(rows));
        working += F32 * thread_pool::threads() * scratch;
    }
    // Each thread has buffers for one row's exponentials and for the token IDs that survive top-k
    // and top-p.
    let scratch = thread_pool::threads() * vocab * (F32 + size_of::<u32>());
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
    /// The gates, the ungated output, and the inputs of the output norms.
    gates: usize,
}

impl Widths {
    fn new(config: &ModelConfig) -> Self {
        let heads = config.shape_of_heads();
        let (q, k) = (heads.query_row(), heads.key_row());
        let normed = |width: usize| if config.qk_norm { width } else { 0 };
        let gated = if config.attention_gate { q } else { 0 };
        let results = if config.post_norms {
            2 * config.hidden_size
        } else {
            0
        };
        let Some(net) = &config.recurrent else {
            return Self {
                q,
                k,
                v: k,
                result: q,
                raw: normed(q) + normed(k),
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

/// The available host memory in bytes: what the system can provide without swapping, capped by the
/// process's cgroup limits.
pub fn cpu_available() -> Option<usize> {
    let meminfo = std::fs::read_to_string("/proc/meminfo").ok();
    let system = meminfo.as_deref().and_then(mem_available);
    system.into_iter().chain(control_groups::available()).min()
}

fn mem_available(meminfo: &str) -> Option<usize> {
    let line = meminfo
        .lines()
        .find_map(|l| l.strip_prefix("MemAvailable:"))?;
    let kib: usize = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_layers_are_kept_as_fit() {
        let memory = PassMemory {
            layers: 4,
            layer: 100,
            input: 10,
            ..PassMemory::default()
        };
        // The minimum is 4 inputs plus one layer for recomputation. Each saved layer adds 90 bytes.
        for (bytes, kept) in [
            (0, 0),
            (140, 0),
            (229, 0),
            (230, 1),
            (320, 2),
            (399, 2),
            (400, 4),
        ] {
            assert_eq!(memory.layers_saved(bytes), kept, "{bytes}");
            let takes = memory.activations(kept);
            assert!(takes <= bytes || kept == 0, "{takes} > {bytes}");
        }
        assert_eq!(memory.layers_saved(usize::MAX), 4);
        assert_eq!(memory.activations(9), 400);
    }

    #[test]
    fn available_memory_is_read_in_bytes() {
        let text = "MemTotal:  24 kB\nMemFree: 1 kB\nMemAvailable:     2048 kB\n";
        assert_eq!(mem_available(text), Some(2 << 20));
        assert_eq!(mem_available("MemTotal: 24 kB\n"), None);
    }
}
