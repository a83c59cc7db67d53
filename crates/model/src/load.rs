//! Reads a model's weights for the CPU and CUDA backends, whose `load.rs` pack them for their kernels.

use candle_core::Tensor;

use crate::{
    device::Device,
    kernels::delta_net::{Decay, DeltaHeads},
};
use tina_model_files::{
    Dtype, Result,
    config::{ModelConfig, Recurrent},
    gguf::quantize_blocks,
    lora::LoraModule,
    tensors::in_f32,
    weights::{
        Weights,
        blocks::{BlockFormat, Blocks},
    },
};

#[derive(Clone, Debug)]
pub struct LoadOptions {
    pub device: Device,
    /// The dtype or quantization of the frozen weights.
    pub dtype: Dtype,
    /// Whether the model is loaded for training. On a CPU a small model then also keeps transposed
    /// weights, which makes the backward pass faster.
    pub train: bool,
}

impl LoadOptions {
    /// Options for inference only, with the default dtype for `device`.
    pub fn for_sampling(device: Device) -> Self {
        Self {
            device,
            dtype: Dtype::Auto,
            train: false,
        }
    }

    /// Options for inference and training, with the default dtype for `device`.
    pub fn for_training(device: Device) -> Self {
        Self {
            train: true,
            ..Self::for_sampling(device)
        }
    }
}

/// Converts weights into the layout that the device's kernels need.
pub(crate) struct Loader<'a> {
    pub(crate) config: &'a ModelConfig,
    pub(crate) weights: &'a dyn Weights,
    pub(crate) options: &'a LoadOptions,
    /// Whether to keep transposed copies of the weights for the backward pass.
    pub(crate) pack_twice: bool,
}

/// The largest parameter count for which a model on a CPU keeps transposed weights for the backward
/// pass. Larger models transpose each matrix when they need it, which is slower but halves the
/// memory. The choice changes the rounding of gradients, so it depends only on the model and not on
/// the machine's memory: the same config must give the same adapter everywhere.
const MAX_PACKED_TWICE: u64 = 500_000_000;

#[derive(Debug)]
pub(crate) struct LayerNorms {
    pub(crate) input: RmsNorm,
    pub(crate) post_attention: RmsNorm,
    pub(crate) q: Option<RmsNorm>,
    pub(crate) k: Option<RmsNorm>,
    /// The norms on the outputs of attention and the MLP, if the model has them (Gemma).
    pub(crate) results: [Option<RmsNorm>; 2],
}

/// The weight of an RMSNorm.
#[derive(Debug)]
pub(crate) struct RmsNorm {
    pub(crate) weight: Vec<f32>,
    pub(crate) eps: f32,
}

/// The DeltaNet weights that LoRA doesn't adapt.
pub(crate) struct DeltaNetWeights {
    /// The projection for the output gate, `[values * value_width, hidden]`.
    pub(crate) output_gate: Vec<f32>,
    /// The concatenated projections for the decay and beta, `[2 * values, hidden]`.
    pub(crate) gates: Vec<f32>,
    /// The weight of the convolution, `[channels, taps]`.
    pub(crate) convolution: Vec<f32>,
    pub(crate) decay: Decay,
    /// The weight of the RMSNorm on each head's output.
    pub(crate) norm: Vec<f32>,
}

/// The name and size of a linear layer.
pub(crate) struct LinearSpec {
    pub(crate) path: String,
    pub(crate) outer: usize,
    pub(crate) inner: usize,
    pub(crate) bias: bool,
    /// Whether to keep a transposed copy for the backward pass.
    pub(crate) pack_twice: bool,
    is_vocabulary: bool,
}

impl LinearSpec {
    pub(crate) fn weight(&self) -> String {
        format!("{}.weight", self.path)
    }

    pub(crate) fn bias_name(&self) -> Option<String> {
        self.bias.then(|| format!("{}.bias", self.path))
    }

    pub(crate) fn shape(&self) -> [usize; 2] {
        [self.outer, self.inner]
    }
}

impl<'a> Loader<'a> {
    pub(crate) fn new(
        config: &'a ModelConfig,
        weights: &'a dyn Weights,
        options: &'a LoadOptions,
    ) -> Self {
        Self {
            config,
            weights,
            options,
            pack_twice: options.train && config.parameter_count() <= MAX_PACKED_TWICE,
        }
    }

    /// Describes the embedding. With tied weights it is also the LM head, and gradients flow
    /// through it.
    pub(crate) fn embedding(&self) -> LinearSpec {
        LinearSpec {
            path: "model.embed_tokens".into(),
            outer: self.config.vocab_size,
            inner: self.config.hidden_size,
            bias: false,
            pack_twice: self.pack_twice && self.config.tied_embeddings,
            is_vocabulary: true,
        }
    }

    pub(crate) fn lm_head(&self) -> Option<LinearSpec> {
        (!self.config.tied_embeddings).then(|| LinearSpec {
            path: "lm_head".into(),
            pack_twice: self.pack_twice,
            ..self.embedding()
        })
    }

    fn norm(&self, name: &str, width: usize, eps: f32) -> Result<RmsNorm> {
        let weight = self.values(name, &[width])?;
        Ok(RmsNorm { weight, eps })
    }

    /// Loads the final RMSNorm, which precedes the LM head.
    pub(crate) fn final_norm(&self) -> Result<RmsNorm> {
        let config = self.config;
        let mut norm = self.norm("model.norm.weight", config.hidden_size, config.stream_eps())?;
        // Scaling the final norm's weight has the same effect as scaling the logits.
        let logits = config.multipliers.logits;
        norm.weight.iter_mut().for_each(|weight| *weight /= logits);
        Ok(norm)
    }

    /// Loads the norms and linear layers of layer `index`. `linear` loads one linear layer for the
    /// device.
    pub(crate) fn layer<L>(
        &self,
        index: usize,
        linear: impl Fn(LinearSpec) -> Result<L>,
    ) -> Result<(LayerNorms, [L; 7])> {
        let (config, hidden) = (self.config, self.config.hidden_size);
        let path = |name: &str| format!("model.layers.{index}.{name}.weight");
        let stream_norm = |name| self.norm(&path(name), hidden, config.stream_eps());
        let norm = |name, width| self.norm(&path(name), width, config.rms_eps);
        let linear = |module: LoraModule| {
            let (inner, outer) = config.widths(index, module);
            linear(LinearSpec {
                path: format!("model.layers.{index}.{}", module.path()),
                outer,
                inner,
                bias: config.qkv_bias && module <= LoraModule::V,
                pack_twice: self.pack_twice,
                is_vocabulary: false,
            })
        };
        let mut norms = LayerNorms {
            input: stream_norm("input_layernorm")?,
            post_attention: stream_norm("post_attention_layernorm")?,
            q: None,
            k: None,
            results: [None, None],
        };
        if config.qk_norm && config.recurrent_of(index).is_none() {
            norms.q = Some(norm("self_attn.q_norm", config.head_dim)?);
            norms.k = Some(norm("self_attn.k_norm", config.head_dim)?);
        }
        let [q, k, v, o, gate, up, down] = LoraModule::ALL.map(linear);
        let linears = [q?, k?, v?, o?, gate?, up?, down?];
        if config.post_norms {
            norms.results[0] = Some(norm("attention_result_norm", hidden)?);
            norms.results[1] = Some(norm("mlp_result_norm", hidden)?);
        }
        Ok((norms, linears))
    }

    /// Quantizes a matrix if the dtype is a quantized one. A matrix that is already stored with the
    /// same number of bits isn't quantized again.
    pub(crate) fn quantized(&self, spec: &LinearSpec) -> Result<Option<Blocks>> {
        let Dtype::Blocks(format) = self.options.dtype else {
            return Ok(None);
        };
        let stored = self.weights.blocks(&spec.weight(), &spec.shape())?;
        let fits = |blocks: &Blocks| spec.is_vocabulary || blocks.bits == format.bits();
        if let Some(blocks) = stored.filter(fits) {
            return Ok(Some(blocks));
        }
        // The embedding and LM head keep 8 bits, because their rounding errors go directly into the
        // logits.
        let format = if spec.is_vocabulary {
            BlockFormat::Q8_0
        } else {
            format
        };
        let weight = self.tensor(&spec.weight(), &spec.shape())?;
        Ok(Some(quantize_blocks(&weight, format)?))
    }

    /// Loads a tensor as a flat list of f32.
    pub(crate) fn values(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>> {
        Ok(self.tensor(name, shape)?.flatten_all()?.to_vec1()?)
    }

    pub(crate) fn tensor(&self, name: &str, shape: &[usize]) -> Result<Tensor> {
        Ok(in_f32(&self.weights.load(name, shape)?)?)
    }

    /// The weights of LFM2's convolutions, `[channels, taps]`.
    pub(crate) fn short_convolution(&self, layer: usize, net: &Recurrent) -> Result<Vec<f32>> {
        let name = format!("model.layers.{layer}.conv.conv.weight");
        self.values(&name, &[self.config.hidden_size, 1, net.conv_kernel_size])
    }

    pub(crate) fn delta_net_weights(
        &self,
        layer: usize,
        net: &Recurrent,
        heads: DeltaHeads,
    ) -> Result<DeltaNetWeights> {
        let values = |name: &str, shape: &[usize]| {
            self.values(&format!("model.layers.{layer}.linear_attn.{name}"), shape)
        };
        let hidden = self.config.hidden_size;
        let mut gates = values("in_proj_a.weight", &[heads.values, hidden])?;
        gates.extend(values("in_proj_b.weight", &[heads.values, hidden])?);
        let logs = values("A_log", &[heads.values])?;
        Ok(DeltaNetWeights {
            output_gate: values("in_proj_z.weight", &[heads.value_row(), hidden])?,
            gates,
            convolution: values(
                "conv1d.weight",
                &[net.channels(hidden), 1, net.conv_kernel_size],
            )?,
            decay: Decay {
                factor: logs.iter().map(|log| log.exp()).collect(),
                bias: values("dt_bias", &[heads.values])?,
            },
            norm: values("norm.weight", &[heads.value_width])?,
        })
    }
}
