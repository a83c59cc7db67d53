//! Reads a model's weights for the CPU and CUDA backends, whose `load.rs` pack them for their kernels.

use std::{f32::consts::FRAC_1_SQRT_2, ops::Index};

use candle_core::Tensor;

use crate::{
    device::Device,
    kernels::delta_net::{Decay, DeltaHeads},
};
use tina_model_files::{
    Dtype, Result,
    config::{ModelConfig, PER_LAYER_TABLE, Recurrent},
    gguf::quantize_blocks,
    lora::LoraModule,
    tensors::in_f32,
    weights::{
        Table, Weights,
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
    pub(crate) v: Option<RmsNorm>,
    /// The norms on the outputs of attention, the MLP and the per-layer embedding, if the model has
    /// them (Gemma).
    pub(crate) results: [Option<RmsNorm>; 3],
    /// The factor by which the layer's output is multiplied.
    pub(crate) scalar: Option<f32>,
}

impl LayerNorms {
    /// The norm on the output of a projection to the residual stream.
    pub(crate) fn result_of(&self, module: LoraModule) -> Option<&RmsNorm> {
        let index = match module {
            LoraModule::O => 0,
            LoraModule::Down => 1,
            LoraModule::PerLayerProjection => 2,
            _ => return None,
        };
        self.results[index].as_ref()
    }
}

/// The linear layers of a decoder layer, by module.
#[derive(Debug)]
pub(crate) struct LayerLinears<L>([Option<L>; LoraModule::COUNT]);

impl<L> LayerLinears<L> {
    pub(crate) fn get(&self, module: LoraModule) -> Option<&L> {
        self.0[module as usize].as_ref()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &L> {
        self.0.iter().flatten()
    }
}

impl<L> Index<LoraModule> for LayerLinears<L> {
    type Output = L;

    fn index(&self, module: LoraModule) -> &L {
        let found = self.get(module);
        found.unwrap_or_else(|| unreachable!("a pass uses {module} in a layer without it"))
    }
}

/// The weights from which a token's per-layer embeddings are computed. For each layer, that is
/// `norm(projection(embedding)) + table_scale * table[token]`.
#[derive(Debug)]
pub(crate) struct PerLayerEmbedding<L> {
    pub(crate) table: Table,
    pub(crate) table_scale: f32,
    pub(crate) projection: L,
    pub(crate) norm: RmsNorm,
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
            pack_twice: options.train && config.loaded_parameter_count() <= MAX_PACKED_TWICE,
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

    /// Returns `None` if the model has no per-layer embeddings. `linear` loads a linear layer for the
    /// device.
    pub(crate) fn per_layer_embedding<L>(
        &self,
        linear: impl Fn(LinearSpec) -> Result<L>,
    ) -> Result<Option<PerLayerEmbedding<L>>> {
        let config = self.config;
        let (width, row) = (config.per_layer_input_size, config.per_layer_input_row());
        if width == 0 {
            return Ok(None);
        }

        // The model divides the projection by √hidden, which the norm undoes except for its epsilon. It
        // multiplies the table by √width, and divides the sum by √2.
        let eps = config.rms_eps * config.hidden_size as f32;
        let mut norm = self.norm("model.per_layer_projection_norm.weight", width, eps)?;
        norm.weight
            .iter_mut()
            .for_each(|weight| *weight *= FRAC_1_SQRT_2);
        let projection = linear(LinearSpec {
            path: "model.per_layer_model_projection".into(),
            outer: row,
            inner: config.hidden_size,
            bias: false,
            pack_twice: false,
            is_vocabulary: false,
        })?;
        Ok(Some(PerLayerEmbedding {
            table: self
                .weights
                .table(PER_LAYER_TABLE, [config.vocab_size, row])?,
            table_scale: (width as f32).sqrt() * FRAC_1_SQRT_2,
            projection,
            norm,
        }))
    }

    /// Loads the norms and linear layers of layer `index`. `linear` loads one linear layer for the
    /// device.
    pub(crate) fn layer<L>(
        &self,
        index: usize,
        linear: impl Fn(LinearSpec) -> Result<L>,
    ) -> Result<(LayerNorms, LayerLinears<L>)> {
        let config = self.config;
        let mut linears = LayerLinears(Default::default());
        for module in config.modules_of(index) {
            let (inner, outer) = config.widths(index, module);
            linears.0[module as usize] = Some(linear(LinearSpec {
                path: format!("model.layers.{index}.{}", module.path()),
                outer,
                inner,
                bias: config.qkv_bias && module <= LoraModule::V,
                pack_twice: self.pack_twice,
                is_vocabulary: false,
            })?);
        }
        Ok((self.layer_norms(index)?, linears))
    }

    fn layer_norms(&self, index: usize) -> Result<LayerNorms> {
        let (config, hidden) = (self.config, self.config.hidden_size);
        let path = |name: &str| format!("model.layers.{index}.{name}.weight");
        let stream_norm = |name| self.norm(&path(name), hidden, config.stream_eps());
        let norm = |name, width| self.norm(&path(name), width, config.rms_eps);
        let mut norms = LayerNorms {
            input: stream_norm("input_layernorm")?,
            post_attention: stream_norm("post_attention_layernorm")?,
            q: None,
            k: None,
            v: None,
            results: [None, None, None],
            scalar: None,
        };

        if config.recurrent_of(index).is_none() {
            let width = config.heads_of(index).width;
            let has_keys = config.has_module(index, LoraModule::K);
            if config.qk_norm {
                norms.q = Some(norm("self_attn.q_norm", width)?);
                norms.k = has_keys
                    .then(|| norm("self_attn.k_norm", width))
                    .transpose()?;
            }
            if config.value_norm && has_keys {
                norms.v = Some(RmsNorm {
                    weight: vec![1.0; width],
                    eps: config.rms_eps,
                });
            }
        }
        if config.post_norms {
            norms.results[0] = Some(norm("attention_result_norm", hidden)?);
            norms.results[1] = Some(norm("mlp_result_norm", hidden)?);
        }
        if config.per_layer_input_size > 0 {
            norms.results[2] = Some(norm("post_per_layer_input_norm", hidden)?);
        }
        if config.layer_scalars {
            let name = format!("model.layers.{index}.layer_scalar");
            norms.scalar = Some(self.values(&name, &[1])?[0]);
        }
        Ok(norms)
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
