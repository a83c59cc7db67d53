//! Counts the work that a model's passes need, to compare it with a GPU's peaks: FLOPs for training (MFU),
//! and memory traffic for decoding (MBU). The counts leave out what only Tina's kernels add, such as
//! activation checkpointing and padding.

use tina_model_files::{Dtype, LoraConfig, ModelConfig, weights::blocks::Bits};

use crate::{Decoder, Device, Gpu, GpuKind, GpuSpeed, PackedRows};

const BF16: f64 = 2.0;
const F32: f64 = 4.0;

/// Returns the bytes of a quantized weight. A block of 32 has a scale in f16, and with 4 bits an offset too.
pub fn quantized_bytes(bits: Bits) -> f64 {
    match bits {
        Bits::Eight => 34.0 / 32.0,
        Bits::Four => 20.0 / 32.0,
    }
}

/// The model FLOPs of a training pass. A multiply-add counts as two.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PassFlops {
    pub forward: f64,
    pub backward: f64,
}

/// What the passes of one model need on Tina's own GPU backend.
#[derive(Clone, Debug)]
pub struct ModelWork {
    /// The card's peaks, if its datasheet is known.
    pub peak: Option<GpuSpeed>,
    config: ModelConfig,
    /// The weights that every token is multiplied by.
    layer_weights: f64,
    head_weights: f64,
    /// The stored size of both.
    weight_bytes: f64,
}

impl ModelWork {
    fn new(config: &ModelConfig, dtype: Dtype) -> Self {
        let head_weights = (config.vocab_size * config.hidden_size) as f64;
        let vocabulary_matrices = if config.tied_embeddings { 1.0 } else { 2.0 };
        let layer_weights =
            config.loaded_parameter_count() as f64 - vocabulary_matrices * head_weights;
        let weight_bytes = match dtype {
            Dtype::Blocks(format) => {
                layer_weights * quantized_bytes(format.bits())
                    + head_weights * quantized_bytes(Bits::Eight)
            }
            _ => BF16 * (layer_weights + head_weights),
        };
        Self {
            peak: None,
            config: config.clone(),
            layer_weights,
            head_weights,
            weight_bytes,
        }
    }

    pub(crate) fn on_device(device: &Device, config: &ModelConfig, dtype: Dtype) -> Option<Self> {
        let Device::Cuda(gpu) = device else {
            return None;
        };
        let name = Gpu::name_of(gpu.ordinal() as usize);
        let kind = name.and_then(|name| GpuKind::from_product_name(&name));
        Some(Self {
            peak: kind.and_then(|kind| kind.speed),
            ..Self::new(config, dtype)
        })
    }

    /// Counts a pass over `rows` that computes the logits of `targets` of them.
    pub fn training_flops(
        &self,
        lora: Option<&LoraConfig>,
        rows: &PackedRows,
        targets: usize,
    ) -> PassFlops {
        let tokens = rows.len() as f64;
        let frozen = 2.0 * (tokens * self.layer_weights + targets as f64 * self.head_weights);
        let adapter = 2.0 * tokens * self.lora_weights(lora);
        let contexts = rows.positions.iter().map(|at| *at as usize + 1);
        let attention = 4.0 * self.config.heads as f64 * self.attended_elements(contexts);

        // A matmul has a gradient for each of its two inputs, but frozen weights need none.
        PassFlops {
            forward: frozen + adapter + attention,
            backward: frozen + 2.0 * (adapter + attention),
        }
    }

    /// Counts the memory traffic of one decoding pass over sequences of these lengths. It reads the
    /// weights and each sequence's KV cache once, and reads and writes recurrent states.
    pub fn decoding_bytes(&self, lora: Option<&LoraConfig>, lengths: &[usize]) -> f64 {
        let key_and_value = 2.0 * BF16 * self.config.kv_heads as f64;
        let kv_cache = key_and_value * self.attended_elements(lengths.iter().copied());
        let updated = (self.config.recurrent.as_ref()).map_or(0, |net| {
            net.layers.len() * net.updated_floats(self.config.hidden_size)
        });
        let states = 2.0 * F32 * (lengths.len() * updated) as f64;
        self.weight_bytes + BF16 * self.lora_weights(lora) + kv_cache + states
    }

    fn lora_weights(&self, lora: Option<&LoraConfig>) -> f64 {
        lora.map_or(0, |lora| lora.parameter_count(&self.config)) as f64
    }

    /// Sums the elements of one head's keys that queries with these context lengths attend to, over all
    /// attention layers.
    fn attended_elements(&self, contexts: impl Iterator<Item = usize> + Clone) -> f64 {
        let mut elements = 0;
        for layer in 0..self.config.layers {
            if self.config.recurrent_of(layer).is_none() {
                let window = self.config.window_of(layer);
                let visible = contexts.clone().map(|context| context.min(window));
                elements += visible.sum::<usize>() * self.config.heads_of(layer).width;
            }
        }
        elements as f64
    }
}

impl Decoder {
    /// Returns `None` on a CPU and on the PyTorch backend.
    pub fn work(&self) -> Option<&ModelWork> {
        self.work.as_ref()
    }

    /// Returns the memory that all processes use on the model's GPU, as `nvidia-smi` shows it. It is
    /// `None` on a CPU, on the PyTorch backend, and on a GPU that shares the host's memory.
    pub fn used_gpu_bytes(&self) -> Option<u64> {
        match self.device() {
            Device::Cuda(gpu) => gpu.used_bytes(),
            Device::Cpu | Device::Torch(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{BlockFormat, LoraModule, Recurrent, SlidingWindow};

    /// A layer has Q and O, K and V, the MLP and two norms. The model also has a final norm.
    const LAYER_WEIGHTS: f64 =
        (2 * (2 * 64 * 64 + 2 * 64 * 32 + 3 * 64 * 128 + 2 * 64) + 64) as f64;
    const HEAD_WEIGHTS: f64 = 100.0 * 64.0;
    const LORA_WEIGHTS: f64 = 2.0 * 4.0 * (64.0 + 64.0);
    const KEY_AND_VALUE_BYTES: f64 = 2.0 * 2.0 * 32.0;

    fn config() -> ModelConfig {
        let json = json!({
            "model_type": "llama", "vocab_size": 100, "hidden_size": 64, "intermediate_size": 128,
            "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 1,
            "max_position_embeddings": 64, "tie_word_embeddings": false,
        });
        ModelConfig::from_hf_json(&json.to_string()).unwrap()
    }

    fn lora() -> LoraConfig {
        LoraConfig {
            rank: 4,
            alpha: 4.0,
            dropout: 0.0,
            rslora: false,
            target_modules: vec![LoraModule::Q],
        }
    }

    #[test]
    fn a_shared_prompt_counts_once_and_frozen_weights_have_no_gradient() {
        let mut rows = PackedRows::new();
        rows.push_group(&[1, 2, 3], &[&[4, 5, 6], &[7, 8]]);
        let work = ModelWork::new(&config(), Dtype::Bf16);

        let frozen = 2.0 * (6.0 * LAYER_WEIGHTS + 5.0 * HEAD_WEIGHTS);
        let adapter = 2.0 * 6.0 * LORA_WEIGHTS;
        let keys = f64::from((1 + 2 + 3) + (4 + 5) + 4);
        let attention = 2.0 * 4.0 * 64.0 * keys;
        let expected = PassFlops {
            forward: frozen + adapter + attention,
            backward: frozen + 2.0 * adapter + 2.0 * attention,
        };
        assert_eq!(work.training_flops(Some(&lora()), &rows, 5), expected);
        assert_eq!(
            work.training_flops(None, &rows, 5).forward,
            frozen + attention
        );
    }

    #[test]
    fn decoding_reads_the_stored_weights_without_the_embedding() {
        let kv_cache = 2.0 * KEY_AND_VALUE_BYTES * (10.0 + 30.0);
        let bf16 = ModelWork::new(&config(), Dtype::Auto);
        assert_eq!(
            bf16.decoding_bytes(Some(&lora()), &[10, 30]),
            2.0 * (LAYER_WEIGHTS + HEAD_WEIGHTS + LORA_WEIGHTS) + kv_cache
        );

        let quantized = ModelWork::new(&config(), Dtype::Blocks(BlockFormat::Q4_0));
        assert_eq!(
            quantized.decoding_bytes(None, &[10, 30]),
            0.625 * LAYER_WEIGHTS + 1.0625 * HEAD_WEIGHTS + kv_cache
        );
    }

    #[test]
    fn a_window_and_a_recurrent_state_do_not_grow_with_the_sequence() {
        let config = ModelConfig {
            window: Some(SlidingWindow {
                layers: vec![0],
                tokens: 16,
                rope_theta: None,
                head_dim: None,
            }),
            recurrent: Some(Recurrent {
                layers: vec![1],
                conv_kernel_size: 3,
                heads: None,
            }),
            ..config()
        };
        let work = ModelWork::new(&config, Dtype::Bf16);
        let of_sequence = work.decoding_bytes(None, &[50]) - work.decoding_bytes(None, &[]);
        let state = 4.0 * 2.0 * 64.0;
        assert_eq!(of_sequence, 16.0 * KEY_AND_VALUE_BYTES + 2.0 * state);
    }
}
