//! A random model of two or four layers that needs the same kernels as a real model.

use candle_core::Tensor;
use half::bf16;
use tina_model_files::{
    LoraModule, ModelConfig, Result,
    config::{Multipliers, Recurrent, SharedKv, SlidingWindow},
    gguf::quantize_blocks,
    tensors::cpu_tensor,
    weights::{
        MapWeights, Weights,
        blocks::{BlockFormat, Blocks},
    },
};

use crate::{Adapter, kernels::delta_net::DeltaHeads};

/// Kernels write a matmul's input in slices of 256 columns, so this width needs two of them.
const MAX_WIDTH: usize = 320;
/// `sliced_matmul` needs this many inputs to add several slices, and to reuse its stages.
const MAX_SLICED_HIDDEN_SIZE: usize = 1024;
/// The sampling kernels have 1,024 threads, so each of them gets several tokens.
const MAX_VOCABULARY: usize = 2304;
/// The top-k kernels read 8,192 logits per round. This gives them two full rounds and a partial one.
const LARGE_VOCABULARY: usize = 20_001;
/// The top-k kernels don't depend on the width, and a narrow model keeps a large vocabulary cheap.
const NARROW_WIDTH: usize = 64;
/// With two heads, a kernel that confuses them gives wrong results.
const MAX_KV_HEADS: usize = 2;
/// The kernels of a delta net need a multiple of four value heads.
const MAX_DELTA_KEY_HEADS: usize = 4;
/// The test's long prompt exceeds this window many times.
const MAX_WINDOW: usize = 24;
/// A delta net's decays and step sizes get weights this many times as large as usual. Their share of
/// the gradient would otherwise be within the tolerance.
const GATE_GAIN: f32 = 4.0;
/// With shared keys and values, the model has twice as many layers, each of which adds rounding errors.
/// The norms of their results are scaled by this, to leave the same room within the tolerances.
const RESULT_GAIN: f32 = 0.5;
/// Random logits are small, so only a low cap changes them.
const MAX_SOFTCAP: f32 = 3.0;
const POSITIONS: usize = 512;
const RANK: usize = 16;
const EMBEDDING: &str = "model.embed_tokens.weight";

pub(super) struct Miniature {
    pub(super) config: ModelConfig,
    weights: MapWeights,
    pub(super) adapter: Adapter,
    /// If set, the embedding is stored in this format, as it is in a GGUF file.
    pub(super) embedding_format: Option<BlockFormat>,
}

impl Miniature {
    /// Creates a model with the head width and the kinds of layers of `real`.
    pub(super) fn like(real: &ModelConfig) -> Result<Self> {
        Self::random(shrunk(real))
    }

    /// Creates a model like that of [`Self::like`] for `sliced_matmul`.
    pub(super) fn with_slices(real: &ModelConfig) -> Result<Self> {
        Self::random(ModelConfig {
            hidden_size: real.hidden_size.min(MAX_SLICED_HIDDEN_SIZE),
            ..shrunk(real)
        })
    }

    /// Creates a model like that of [`Self::like`] for the kernels of distillation.
    pub(super) fn with_large_vocabulary(real: &ModelConfig) -> Result<Self> {
        Self::random(ModelConfig {
            vocab_size: real.vocab_size.min(LARGE_VOCABULARY),
            hidden_size: real.hidden_size.min(NARROW_WIDTH),
            per_layer_input_size: real.per_layer_input_size.min(NARROW_WIDTH),
            ..shrunk(real)
        })
    }

    fn random(config: ModelConfig) -> Result<Self> {
        let mut weights = MapWeights::random(&config, 1)?;
        // With weights that bf16 can hold, both devices compute with the same numbers.
        for (name, tensor) in &mut weights.0 {
            let is_gate = name.contains("in_proj_a") || name.contains("in_proj_b");
            let is_result_norm = name.contains("result_norm") || name.contains("post_per_layer");
            let gain = if is_gate {
                GATE_GAIN
            } else if is_result_norm && config.shared_kv.is_some() {
                RESULT_GAIN
            } else {
                1.0
            };
            let values = tensor.flatten_all()?.to_vec1::<f32>()?;
            let rounded = values
                .into_iter()
                .map(|value| bf16::from_f32(gain * value).to_f32());
            *tensor = cpu_tensor(rounded.collect(), tensor.dims())?;
        }
        let adapter = Adapter::random(RANK, &config, 2)?;
        Ok(Self {
            config,
            weights,
            adapter,
            embedding_format: None,
        })
    }

    /// Returns a copy in which these projections output zeros. The kernels that feed them then have
    /// no effect on any result.
    pub(super) fn without(&self, modules: &[LoraModule]) -> Result<Self> {
        let is_muted = |name: &str| modules.iter().any(|module| name.contains(&module.path()));
        let mut weights = MapWeights(self.weights.0.clone());
        for (name, tensor) in &mut weights.0 {
            if is_muted(name) {
                *tensor = tensor.zeros_like()?;
            }
        }
        // The adapter's names depend on the model's family, so its matrices are found by position.
        let mut parameters = self.adapter.parameters();
        for (target, a_and_b) in self
            .adapter
            .targets
            .iter()
            .zip(parameters.as_chunks_mut::<2>().0)
        {
            if target
                .parts
                .iter()
                .any(|part| modules.contains(&part.module))
            {
                for tensor in a_and_b {
                    *tensor = tensor.zeros_like()?;
                }
            }
        }
        Ok(Self {
            config: self.config.clone(),
            weights,
            adapter: self.adapter.with_parameters(parameters)?,
            embedding_format: self.embedding_format,
        })
    }
}

impl Weights for Miniature {
    fn load(&self, name: &str, expected: &[usize]) -> Result<Tensor> {
        self.weights.load(name, expected)
    }

    fn blocks(&self, name: &str, expected: &[usize]) -> Result<Option<Blocks>> {
        match self.embedding_format {
            Some(format) if name == EMBEDDING => {
                Ok(Some(quantize_blocks(&self.load(name, expected)?, format)?))
            }
            _ => Ok(None),
        }
    }

    fn is_wide(&self, name: &str) -> bool {
        self.weights.is_wide(name)
    }
}

/// A recurrent layer comes second, because the gradient of the first layer's input is never needed,
/// and errors in it wouldn't show. If layers share keys and values, each of the first two gets a reader.
fn shrunk(real: &ModelConfig) -> ModelConfig {
    let kv_heads = real.kv_heads.min(MAX_KV_HEADS);
    let recurrent = real.recurrent.as_ref().map(|real| Recurrent {
        layers: vec![1],
        conv_kernel_size: real.conv_kernel_size,
        heads: real.heads.map(shrunk_delta_heads),
    });
    let shared_kv = real.shared_kv.map(|real| SharedKv {
        first_layer: 2,
        intermediate_size: real.intermediate_size.min(MAX_WIDTH),
    });
    let layers = if shared_kv.is_some() { 4 } else { 2 };
    let window = real.window.as_ref().map(|real| SlidingWindow {
        layers: (0..layers).step_by(2).collect(),
        tokens: real.tokens.min(MAX_WINDOW),
        ..real.clone()
    });
    ModelConfig {
        vocab_size: real.vocab_size.min(MAX_VOCABULARY),
        hidden_size: real.hidden_size.min(MAX_WIDTH),
        intermediate_size: real.intermediate_size.min(MAX_WIDTH),
        layers,
        shared_kv,
        per_layer_input_size: real.per_layer_input_size.min(MAX_WIDTH),
        logit_softcap: real.logit_softcap.map(|cap| cap.min(MAX_SOFTCAP)),
        heads: kv_heads * (real.heads / real.kv_heads),
        kv_heads,
        max_positions: real.max_positions.max(POSITIONS),
        recurrent,
        window,
        no_rope_layers: Vec::new(),
        query_scaling: None,
        // With random weights, tied embeddings or a model's own multipliers would let the embedding
        // dominate the logits, and so hide errors in the layers. Neither needs other kernels.
        tied_embeddings: false,
        multipliers: Multipliers::default(),
        ..real.clone()
    }
}

fn shrunk_delta_heads(real: DeltaHeads) -> DeltaHeads {
    let keys = real.keys.min(MAX_DELTA_KEY_HEADS);
    DeltaHeads {
        keys,
        values: keys * (real.values / real.keys),
        ..real
    }
}
