//! Writes a model as a GGUF file, with the names and layout of llama.cpp's converter.

use std::{collections::BTreeMap, fs::File, io::BufWriter, path::Path};

use candle_core::{
    DType, Device, Tensor,
    quantized::{
        GgmlDType, QTensor,
        gguf_file::{self, Value},
    },
};

use super::{
    delta_net::{Layout, converted},
    file::GgufFile,
    names::{gguf_name, is_convolution},
    quantize::{from_bytes, quantize},
    tensor_types::TensorTypes,
    vocabulary,
    weights::{ROPE_FACTORS, has_rope, interleaved, separate},
    yarn_log_multiplier,
};
use crate::{
    config::{
        Architecture, LayerKind, ModelConfig, RopeScaling, StoredTensor, unscaled_frequencies,
    },
    error::{ModelError, Result, unsupported},
    sampling_defaults::{GGUF_PREFIX, SamplingDefaults},
    source::TextModel,
    stored_as::{ExportDtype, rounded},
    tensors::in_f32,
    weights::Weights,
};

const TEMPLATE: &str = "tokenizer.chat_template";
const FILE_TYPE: &str = "general.file_type";
const ALIGNMENT: &str = "general.alignment";

type Metadata = BTreeMap<String, Value>;
type Tensors = BTreeMap<String, QTensor>;

/// Writes a model that was loaded from a GGUF file. Unchanged tensors are copied byte for byte, unless
/// `stored` quantizes them to fewer bits. So is the metadata, except for the chat template, the
/// sampling defaults, a longer context and the end token.
pub fn rewrite(
    path: &Path,
    source: &Path,
    text: &TextModel,
    weights: &dyn Weights,
    is_changed: impl Fn(&str) -> bool,
    stored: ExportDtype,
    sampling: Option<&SamplingDefaults>,
) -> Result<()> {
    let mut gguf = GgufFile::open(source)?;
    separate(&mut gguf, &text.config)?;
    let mut metadata: Metadata = gguf.metadata.clone().into_iter().collect();
    // Tensors are written with the format's default alignment.
    metadata.remove(ALIGNMENT);
    if text.config.max_positions > super::config(&gguf)?.max_positions {
        let name = gguf.need_string("general.architecture")?;
        let length = size(text.config.max_positions);
        metadata.insert(format!("{name}.context_length"), length);
        rope(&text.config, name, &mut metadata)?;
    }
    if let Some(end) = text.end_token {
        metadata.insert("tokenizer.ggml.eos_token_id".to_owned(), Value::U32(end));
    }

    let named = named_tensors(&text.config)?;
    let types = TensorTypes::new(&named, stored);
    let mut tensors = Tensors::new();
    for (name, info) in &gguf.tensors {
        if let Some(tensor) = named.get(name) {
            let dtype = types.get(name, tensor);
            let shrinks =
                stored.is_quantized() && bytes_per_weight(dtype) < bytes_per_weight(info.dtype);
            if shrinks || tensor.parts.iter().any(|(part, _)| is_changed(part)) {
                metadata.insert(FILE_TYPE.to_owned(), file_type(stored));
                tensors.insert(name.clone(), matrix(tensor, weights, &text.config, dtype)?);
                continue;
            }
        }
        let copy = from_bytes(gguf.bytes(info), info.dtype, &info.shape)?;
        tensors.insert(name.clone(), copy);
    }
    save(path, text, sampling, metadata, &tensors)
}

/// Writes a GGUF file for a model that was loaded from a Hugging Face folder. `name` is the model
/// name that other programs will display.
pub fn write(
    path: &Path,
    name: &str,
    text: &TextModel,
    weights: &dyn Weights,
    stored: ExportDtype,
    sampling: Option<&SamplingDefaults>,
) -> Result<()> {
    let config = &text.config;
    let Some(architecture) = config.architecture.family().gguf else {
        return unsupported(format!(
            "{} in a GGUF file. Export a folder, and convert that with llama.cpp's convert_hf_to_gguf.py",
            config.architecture.model_type()
        ));
    };
    let usual = config.architecture.family().no_rope_layers(config.layers);
    if config.no_rope_layers != usual {
        return unsupported(format!(
            "layers {:?} without RoPE in a GGUF file, where llama.cpp assumes layers {usual:?}; \
             export a folder",
            config.no_rope_layers
        ));
    }
    if let Some(heads) = config.delta_heads()
        && heads.key_width != heads.value_width
    {
        return unsupported(
            "different key and value head dimensions in a GGUF file; export a folder",
        );
    }
    if config.window.is_some() {
        return unsupported("a sliding window in a GGUF file; export a folder");
    }
    let mut metadata = shape(config, architecture);
    metadata.insert("general.name".to_owned(), Value::String(name.to_owned()));
    metadata.insert(FILE_TYPE.to_owned(), file_type(stored));
    metadata.insert("general.quantization_version".to_owned(), Value::U32(2));
    metadata.extend(vocabulary::metadata(text)?);
    let mut tensors = Tensors::new();
    if let Some(factors) = rope(config, architecture, &mut metadata)? {
        let factors = Tensor::new(factors, &Device::Cpu)?;
        let factors = QTensor::quantize(&factors, GgmlDType::F32)?;
        tensors.insert(ROPE_FACTORS.to_owned(), factors);
    }
    let config = ModelConfig {
        // Several of Tina's architectures may map to the same GGUF architecture name, so use the
        // one that the name is read back as.
        architecture: Architecture::from_gguf(architecture)?,
        ..config.clone()
    };
    let named = named_tensors(&config)?;
    let types = TensorTypes::new(&named, stored);
    for (name, tensor) in &named {
        let dtype = types.get(name, tensor);
        tensors.insert(name.clone(), matrix(tensor, weights, &config, dtype)?);
    }
    save(path, text, sampling, metadata, &tensors)
}

pub(super) fn named_tensors(config: &ModelConfig) -> Result<BTreeMap<String, StoredTensor>> {
    let named = config.stored_tensors().into_iter().map(|tensor| {
        let own = &tensor.name;
        let Some(name) = gguf_name(own, config.architecture) else {
            return unsupported(format!(
                "tensor `{own}` in a GGUF file: GGUF has no name for it"
            ));
        };
        Ok((name, tensor))
    });
    named.collect()
}

fn bytes_per_weight(dtype: GgmlDType) -> f64 {
    dtype.type_size() as f64 / dtype.block_size() as f64
}

/// Converts a tensor to llama.cpp's layout, and to `dtype`.
fn matrix(
    tensor: &StoredTensor,
    weights: &dyn Weights,
    config: &ModelConfig,
    dtype: GgmlDType,
) -> Result<QTensor> {
    let name = &tensor.name;
    let part = |(part, shape): &(String, Vec<usize>)| Ok(in_f32(&weights.load(part, shape)?)?);
    let parts: Vec<Tensor> = tensor.parts.iter().map(part).collect::<Result<_>>()?;
    let mut weight = Tensor::cat(&parts, 0)?;
    if config.architecture.family().interleaved && has_rope(name) {
        weight = interleaved(&weight, config.head_dim)?;
    }
    if let Some(heads) = config.delta_heads() {
        weight = converted(name, &weight, &heads, Layout::LlamaCpp)?;
    }
    if is_convolution(name) {
        weight = weight.flatten_from(1)?;
    }
    if dtype == GgmlDType::F16 {
        // This checks the range. candle quantizes from f32, and its own conversion is slow.
        weight = in_f32(&rounded(name, &weight, DType::F16)?)?;
    }
    quantize(&weight, dtype)
}

fn size(value: usize) -> Value {
    Value::U32(u32::try_from(value).unwrap_or(u32::MAX))
}

/// The metadata of the gated delta nets, if the model has any.
fn delta_net(config: &ModelConfig) -> Vec<(&'static str, Value)> {
    let (Some(net), Some(heads)) = (&config.recurrent, config.delta_heads()) else {
        return Vec::new();
    };
    let recurrent = (0..config.layers).map(|layer| Value::Bool(net.layers.contains(&layer)));
    // M-RoPE splits the frequencies into three sections. For text, all three use the same position.
    let half = config.rotary_dim / 2;
    let sections = [half.div_ceil(3), (half + 1) / 3, half / 3, 0].map(|n| Value::I32(n as i32));
    vec![
        ("ssm.conv_kernel", size(net.conv_kernel_size)),
        ("ssm.state_size", size(heads.key_width)),
        ("ssm.group_count", size(heads.keys)),
        ("ssm.time_step_rank", size(heads.values)),
        ("ssm.inner_size", size(heads.value_row())),
        (
            "attention.recurrent_layers",
            Value::Array(recurrent.collect()),
        ),
        ("rope.dimension_sections", Value::Array(sections.to_vec())),
    ]
}

/// The hyperparameter metadata, which [`super::config`] reads back.
fn shape(config: &ModelConfig, name: &str) -> Metadata {
    let architecture = Value::String(name.to_owned());
    let mut metadata = Metadata::from([("general.architecture".to_owned(), architecture)]);
    let mut set = |key: &str, value| metadata.insert(format!("{name}.{key}"), value);
    set("block_count", size(config.layers));
    set("context_length", size(config.max_positions));
    set("embedding_length", size(config.hidden_size));
    set("feed_forward_length", size(config.intermediate_size));
    set("vocab_size", size(config.vocab_size));
    set("attention.head_count", size(config.heads));
    set("attention.key_length", size(config.head_dim));
    set("attention.value_length", size(config.head_dim));
    set(
        "attention.layer_norm_rms_epsilon",
        Value::F32(config.rms_eps),
    );
    set("rope.dimension_count", size(config.rotary_dim));
    set("rope.freq_base", Value::F32(config.rope_theta));
    if let Some(convolution) = config.recurrent.as_ref().filter(|net| net.heads.is_none()) {
        // GGUF marks a layer without attention by giving it 0 KV heads.
        let heads = (0..config.layers).map(|layer| match config.kind_of(layer) {
            LayerKind::Attention => Value::I32(config.kv_heads as i32),
            LayerKind::Recurrent => Value::I32(0),
        });
        set("attention.head_count_kv", Value::Array(heads.collect()));
        set("shortconv.l_cache", size(convolution.conv_kernel_size));
    } else {
        set("attention.head_count_kv", size(config.kv_heads));
    }
    if let Some(attention) = config.multipliers.attention {
        set("embedding_scale", Value::F32(config.multipliers.embedding));
        set("attention.scale", Value::F32(attention));
        set("residual_scale", Value::F32(config.multipliers.residual));
        set("logit_scale", Value::F32(config.multipliers.logits));
    }
    if let Some(queries) = config.query_scaling {
        set("attention.temperature_scale", Value::F32(queries.beta));
    }
    for (key, value) in delta_net(config) {
        set(key, value);
    }
    metadata
}

/// Adds the RoPE scaling metadata. Returns the per-frequency divisors if they must be stored as a
/// tensor.
fn rope(config: &ModelConfig, name: &str, metadata: &mut Metadata) -> Result<Option<Vec<f32>>> {
    let mut set = |key: &str, value| metadata.insert(format!("{name}.rope.scaling.{key}"), value);
    match &config.rope_scaling {
        RopeScaling::None => Ok(None),
        RopeScaling::Linear { factor } => {
            set("type", Value::String("linear".to_owned()));
            set("factor", Value::F32(*factor));
            Ok(None)
        }
        RopeScaling::Factors { factors } => Ok(Some(factors.clone())),
        RopeScaling::Llama3 { .. } => {
            let plain = unscaled_frequencies(config.rope_theta, config.rotary_dim);
            let (own, _) = config.rope_frequencies();
            let both = plain.iter().zip(&own);
            Ok(Some(both.map(|(plain, own)| plain / own).collect()))
        }
        RopeScaling::Yarn {
            factor,
            beta_fast,
            beta_slow,
            attention_factor,
            original_max_positions,
        } => {
            let multiplier = yarn_log_multiplier(*factor, *attention_factor);
            if multiplier != 0.0 && config.query_scaling.is_none() {
                return unsupported(format!(
                    "YaRN with an attention factor of {attention_factor} in a GGUF file; export a folder"
                ));
            }
            set("type", Value::String("yarn".to_owned()));
            set("factor", Value::F32(*factor));
            set("original_context_length", size(*original_max_positions));
            set("yarn_beta_fast", Value::F32(*beta_fast));
            set("yarn_beta_slow", Value::F32(*beta_slow));
            set("yarn_log_multiplier", Value::F32(multiplier));
            Ok(None)
        }
        RopeScaling::Proportional { .. } => {
            unsupported("proportional RoPE in a GGUF file; export a folder")
        }
        RopeScaling::Long { .. } => unsupported(
            "LongRoPE in a GGUF file. Export a folder, and convert that with llama.cpp's convert_hf_to_gguf.py",
        ),
    }
}

/// llama.cpp's `general.file_type` code for the dtype of most matrices.
fn file_type(stored: ExportDtype) -> Value {
    Value::U32(match stored {
        ExportDtype::F32 => 0,
        ExportDtype::F16 => 1,
        ExportDtype::Q8_0 => 7,
        ExportDtype::Q4KM => 15,
        ExportDtype::Q6K => 18,
        ExportDtype::Bf16 => 32,
    })
}

/// Writes the file, with the chat template of `text` among its metadata.
fn save(
    path: &Path,
    text: &TextModel,
    sampling: Option<&SamplingDefaults>,
    mut metadata: Metadata,
    tensors: &Tensors,
) -> Result<()> {
    if let Some(sampling) = sampling {
        metadata.retain(|key, _| !key.starts_with(GGUF_PREFIX));
        metadata.extend(sampling.gguf_metadata());
    }
    // Programs prefer a named template, such as `tool_use`, which would lack the run's prompt. The
    // template of `text` includes that one.
    metadata.retain(|key, _| key == TEMPLATE || !key.starts_with(TEMPLATE));
    if let Some(chat) = &text.chat {
        metadata.insert(TEMPLATE.to_owned(), Value::String(chat.text().to_owned()));
    }
    let metadata: Vec<_> = metadata.iter().map(|(key, v)| (key.as_str(), v)).collect();
    let tensors: Vec<_> = tensors.iter().map(|(name, t)| (name.as_str(), t)).collect();
    let mut file = BufWriter::new(File::create(path).map_err(ModelError::io(path))?);
    gguf_file::write(&mut file, &metadata, &tensors)?;
    file.into_inner()
        .map_err(std::io::IntoInnerError::into_error)
        .and_then(|file| file.sync_all())
        .map_err(ModelError::io(path))
}
