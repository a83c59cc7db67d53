//! Loads a model's weights, and packs them for the kernels of a CPU or a GPU.

use std::sync::{Arc, Mutex};

use candle_core::Tensor;
use half::bf16;

use crate::{
    cpu::{CpuLayer, CpuLinear, CpuModel, CpuNorm, Matrix},
    cuda::{CudaLayer, CudaModel, Gpu, HostLinear, HostWeight},
    decoder::Body,
    kernels::matmul::{Format, fastest_format},
    mixers::CpuMixer,
};
use tina_model_files::{
    Dtype, ModelError, Result,
    config::ModelConfig,
    gguf::to_blocks,
    lora::LoraModule,
    tensors::{cpu_tensor, in_bf16, in_f32, with_slices},
    weights::{
        Weights,
        blocks::{BlockFormat, Blocks},
    },
};

/// The device that computes a model.
#[derive(Clone, Debug)]
pub enum Device {
    /// This machine's processor.
    Cpu,
    /// An NVIDIA GPU.
    Cuda(Arc<Gpu>),
}

/// How a model is loaded.
#[derive(Clone, Debug)]
pub struct LoadOptions {
    /// The device that will compute the model.
    pub device: Device,
    /// The type of the frozen weights.
    pub dtype: Dtype,
    /// Whether the model is loaded for training. A CPU then packs the weights of a small model twice, which makes
    /// gradients faster.
    pub train: bool,
}

impl LoadOptions {
    /// Loads a model that only samples, in the type that suits `device`.
    pub fn for_sampling(device: Device) -> Self {
        Self {
            device,
            dtype: Dtype::Auto,
            train: false,
        }
    }

    /// Loads a model that also trains, in the type that suits `device`.
    pub fn for_training(device: Device) -> Self {
        Self {
            train: true,
            ..Self::for_sampling(device)
        }
    }
}

/// Reads "cpu" or "cuda:N".
///
/// # Errors
/// When the text is neither, or there is no such GPU. The error says what is missing, and how to get it.
pub fn parse_device(text: &str) -> Result<Device> {
    if text == "cpu" {
        return Ok(Device::Cpu);
    }
    let Some(ordinal) = gpu_number(text) else {
        return Err(ModelError::OutOfRange(format!(
            "device `{text}`; expected cpu or cuda:N"
        )));
    };
    Gpu::open(ordinal).map(Device::Cuda)
}

fn gpu_number(device: &str) -> Option<usize> {
    match device.split_once(':') {
        None if device == "cuda" => Some(0),
        Some(("cuda", n)) => n.parse().ok(),
        _ => None,
    }
}

/// The memory of a GPU in this machine ("cuda:N"), or `None` if there is no such GPU.
pub fn gpu_memory(device: &str) -> Option<crate::GpuMemory> {
    gpu_number(device).and_then(Gpu::memory_of)
}

/// Converts weights into the form that the device computes with.
pub(crate) struct Loader<'a> {
    pub(crate) config: &'a ModelConfig,
    weights: &'a dyn Weights,
    pub(crate) options: &'a LoadOptions,
    /// Whether weights are also packed for gradients.
    pub(crate) pack_twice: bool,
}

/// The number of weights of the largest model that a learner on a CPU packs twice. Larger models pack each matrix for
/// gradients when these are computed, which takes longer, but half the memory. This changes some bits of the gradients.
/// So it depends only on the model and not on the machine's memory, and the same config gives the same adapter
/// everywhere.
const MOST_PACKED_TWICE: u64 = 500_000_000;

/// The name and size of a linear layer.
struct Spec {
    path: String,
    outer: usize,
    inner: usize,
    bias: bool,
    /// Whether the matrix is also packed for gradients.
    pack_twice: bool,
    is_vocabulary: bool,
}

impl Spec {
    fn weight(&self) -> String {
        format!("{}.weight", self.path)
    }

    fn shape(&self) -> [usize; 2] {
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
            pack_twice: options.train && config.parameter_count() <= MOST_PACKED_TWICE,
        }
    }

    pub(crate) fn body(&self) -> Result<Body> {
        Ok(match &self.options.device {
            Device::Cpu => Body::Cpu(self.cpu_model(self.format())?),
            Device::Cuda(gpu) => Body::Cuda(self.cuda_model(gpu)?),
        })
    }

    /// The format of weights on a CPU: f32 if the config says so or the model is stored in f32 or f16, and else the
    /// fastest format of this processor (see docs/performance.md).
    fn format(&self) -> Format {
        let first = "model.layers.0.self_attn.q_proj.weight";
        match self.options.dtype {
            Dtype::F32 => Format::F32,
            Dtype::Auto if self.weights.is_wide(first) => Format::F32,
            Dtype::Auto | Dtype::Bf16 => fastest_format(),
            Dtype::Blocks(_) => Format::Blocks,
        }
    }

    fn cpu_model(&self, format: Format) -> Result<CpuModel> {
        let config = self.config;
        let linear = |spec: Spec| self.packed(&spec, format);
        let norm = |name: &str, width: usize, eps: f32| {
            let weight = self.tensor(name, &[width])?.to_vec1()?;
            Ok(CpuNorm { weight, eps })
        };
        let embedding = linear(self.embedding())?;
        let head = self.head().map(linear).transpose()?;
        let layers = self.layers(linear, norm, |layer, norms, mut head_norms, linears| {
            let mixer = self.mixer(layer, format)?;
            if let CpuMixer::DeltaNet(net) = &mixer {
                let width = net.heads.key_width;
                // Attention divides its products by this root, and a delta net divides its queries.
                let factors = [1.0 / (width as f32).sqrt(), 1.0];
                head_norms = factors.map(|factor| Some(CpuNorm::to_length(width, factor)));
            }
            let ([input_norm, post_norm], [q_norm, k_norm]) = (norms, head_norms);
            Ok(CpuLayer {
                input_norm,
                post_norm,
                result_norms: self.result_norms(layer, norm)?,
                q_norm,
                k_norm,
                linears,
                mixer,
            })
        })?;
        let mut norm = norm("model.norm.weight", config.hidden_size, config.stream_eps())?;
        // Dividing the last norm has the same effect as dividing the logits.
        let logits = config.multipliers.logits;
        norm.weight.iter_mut().for_each(|weight| *weight /= logits);
        Ok(CpuModel {
            heads: config.shape_of_heads(),
            format,
            embedding,
            head,
            layers,
            norm,
            embedding_scale: config.embedding_scale(),
            activation: config.activation,
            pool: Arc::default(),
            sampled: Mutex::default(),
            work: Mutex::default(),
        })
    }

    fn cuda_model(&self, gpu: &Arc<Gpu>) -> Result<CudaModel> {
        let (config, options) = (self.config, self.options);
        if options.dtype == Dtype::F32 {
            return Err(ModelError::Unsupported(
                "a GPU computes in bf16, not in f32: leave `model.dtype` at \"auto\"".into(),
            ));
        }
        let dtype = match options.dtype {
            Dtype::Blocks(_) => options.dtype,
            _ => Dtype::Bf16,
        };
        CudaModel::check(config)?;
        let values = |name: &str, shape: &[usize]| -> Result<Vec<bf16>> {
            let stored = self.weights.load(name, shape)?;
            Ok(in_bf16(&stored)?.flatten_all()?.to_vec1()?)
        };
        let linear = |spec: Spec| {
            let bias = (spec.bias).then(|| values(&format!("{}.bias", spec.path), &[spec.outer]));
            let weight = match self.rounded_to_blocks(&spec)? {
                Some(blocks) => HostWeight::Blocks(blocks),
                None => HostWeight::Bf16(values(&spec.weight(), &spec.shape())?),
            };
            Ok(HostLinear {
                weight,
                inner: spec.inner,
                bias: bias.transpose()?,
            })
        };
        let norm = |name: &str, width, _| -> Result<Vec<f32>> {
            Ok(self.tensor(name, &[width])?.to_vec1()?)
        };
        let layers = self.layers(linear, norm, |layer, norms, head_norms, linears| {
            let result_norms = self.result_norms(layer, norm)?;
            let recurrent = self.recurrent(layer)?;
            CudaLayer::new(
                gpu,
                (config, layer),
                norms,
                head_norms,
                result_norms,
                &linears,
                recurrent.as_ref(),
            )
        })?;
        let head = self.head().map(linear).transpose()?;
        let mut norm = norm("model.norm.weight", config.hidden_size, config.rms_eps)?;
        let logits = config.multipliers.logits;
        norm.iter_mut().for_each(|weight| *weight /= logits);
        let embedding = linear(self.embedding())?;
        CudaModel::new(
            gpu,
            (config, dtype),
            &embedding,
            head.as_ref(),
            layers,
            &norm,
        )
    }

    /// The embedding. If it is tied, it is also the output projection, and gradients go through it.
    fn embedding(&self) -> Spec {
        Spec {
            path: "model.embed_tokens".into(),
            outer: self.config.vocab_size,
            inner: self.config.hidden_size,
            bias: false,
            pack_twice: self.pack_twice && self.config.tied_embeddings,
            is_vocabulary: true,
        }
    }

    fn head(&self) -> Option<Spec> {
        (!self.config.tied_embeddings).then(|| Spec {
            path: "lm_head".into(),
            pack_twice: self.pack_twice,
            ..self.embedding()
        })
    }

    /// The norms on the results of attention and MLP, if the model has them.
    fn result_norms<N>(
        &self,
        layer: usize,
        norm: impl Fn(&str, usize, f32) -> Result<N>,
    ) -> Result<[Option<N>; 2]> {
        let config = self.config;
        let one = |name: &str| {
            let name = format!("model.layers.{layer}.{name}.weight");
            let norm =
                (config.result_norms).then(|| norm(&name, config.hidden_size, config.rms_eps));
            norm.transpose()
        };
        Ok([one("attention_result_norm")?, one("mlp_result_norm")?])
    }

    /// Builds all layers. `layer` gets the index of a layer, its two norms, the norms of its heads, and its linear
    /// layers. `norm` gets a name, a width, and the number that is added to the mean square.
    fn layers<L, N, T>(
        &self,
        linear: impl Fn(Spec) -> Result<L>,
        norm: impl Fn(&str, usize, f32) -> Result<N>,
        layer: impl Fn(usize, [N; 2], [Option<N>; 2], [L; 7]) -> Result<T>,
    ) -> Result<Vec<T>> {
        let config = self.config;
        let one = |i: usize| {
            let path = |name: &str| format!("model.layers.{i}.{name}.weight");
            let stream_norm =
                |name: &str| norm(&path(name), config.hidden_size, config.stream_eps());
            let head_norm = |name: &str| {
                let has_norm = config.qk_norm && config.recurrent_of(i).is_none();
                let norm = has_norm.then(|| norm(&path(name), config.head_dim, config.rms_eps));
                norm.transpose()
            };
            let linear = |module: LoraModule| {
                let (inner, outer) = config.widths(i, module);
                linear(Spec {
                    path: format!("model.layers.{i}.{}", module.path()),
                    outer,
                    inner,
                    bias: config.qkv_bias && module <= LoraModule::V,
                    pack_twice: self.pack_twice,
                    is_vocabulary: false,
                })
            };
            let [q, k, v, o, gate, up, down] = LoraModule::ALL;
            layer(
                i,
                [
                    stream_norm("input_layernorm")?,
                    stream_norm("post_attention_layernorm")?,
                ],
                [
                    head_norm("self_attn.q_norm")?,
                    head_norm("self_attn.k_norm")?,
                ],
                [
                    linear(q)?,
                    linear(k)?,
                    linear(v)?,
                    linear(o)?,
                    linear(gate)?,
                    linear(up)?,
                    linear(down)?,
                ],
            )
        };
        (0..config.layers).map(one).collect()
    }

    /// The matrix in blocks, if the config names a type that has them. Stored blocks with the same number of bits are taken as
    /// they are.
    fn rounded_to_blocks(&self, spec: &Spec) -> Result<Option<Blocks>> {
        let Dtype::Blocks(format) = self.options.dtype else {
            return Ok(None);
        };
        let stored = self.weights.blocks(&spec.weight(), &spec.shape())?;
        let fits = |blocks: &Blocks| spec.is_vocabulary || blocks.bits == format.bits();
        if let Some(blocks) = stored.filter(fits) {
            return Ok(Some(blocks));
        }
        // The vocabulary's rounding errors go directly into logits, so it keeps eight bits.
        let format = if spec.is_vocabulary {
            BlockFormat::Q8_0
        } else {
            format
        };
        let weight = self.tensor(&spec.weight(), &spec.shape())?;
        Ok(Some(to_blocks(&weight, format)?))
    }

    pub(crate) fn tensor(&self, name: &str, shape: &[usize]) -> Result<Tensor> {
        Ok(in_f32(&self.weights.load(name, shape)?)?)
    }

    fn packed(&self, spec: &Spec, format: Format) -> Result<CpuLinear> {
        let bias = spec.bias.then(|| {
            let name = format!("{}.bias", spec.path);
            Ok::<_, ModelError>(self.tensor(&name, &[spec.outer])?.to_vec1()?)
        });
        let (name, shape) = (spec.weight(), spec.shape());
        let bias = bias.transpose()?;
        let blocks = match (self.rounded_to_blocks(spec)?, format) {
            (None, Format::Blocks) => self.weights.blocks(&name, &shape)?,
            (blocks, _) => blocks,
        };
        let weight = match &blocks {
            Some(blocks) => cpu_tensor(blocks.values(), &shape[..])?,
            None if self.options.dtype == Dtype::Bf16 => {
                in_f32(&in_bf16(&self.weights.load(&name, &shape)?)?)?
            }
            None => self.tensor(&name, &shape)?,
        };
        Ok(with_slices(&[&weight], |s| {
            let weight = Matrix {
                values: s[0],
                outer: spec.outer,
                inner: spec.inner,
                blocks: blocks.as_ref(),
                pack_twice: spec.pack_twice,
            };
            CpuLinear::new(&weight, bias, format)
        })?)
    }
}
