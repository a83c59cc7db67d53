//! `config.json` and `generation_config.json` as Hugging Face writes them.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value, json};

use self::{gemma::Gemma4Keys, rope::Rope};
use super::{Activation, Architecture, ModelConfig, Multipliers, RopeScaling, bad};
use crate::error::{ModelError, Result, unsupported};

mod gemma;
mod mixers;
mod rope;

/// Parses a JSON file that was written by Python. Python's `NaN` and `Infinity`, which aren't valid
/// JSON, are read as `null`.
pub fn read_json(file: &str, text: &str) -> Result<Value> {
    let failed = |error| ModelError::Config(format!("{file}: {error}"));
    serde_json::from_str(text).or_else(|error| {
        let words = ["-Infinity", "Infinity", "NaN"];
        let plain = words
            .iter()
            .fold(text.to_owned(), |text, word| text.replace(word, "null"));
        serde_json::from_str(&plain).map_err(|_| failed(error))
    })
}

impl ModelConfig {
    /// Reads `config.json`. Missing keys get the defaults of `transformers`.
    ///
    /// Fails if the text isn't a valid `config.json`, a value is missing or invalid, or Tina
    /// doesn't support the model. The error names the key.
    pub fn from_hf_json(text: &str) -> Result<Self> {
        let mut json = read_json("config.json", text)?;
        let Some(model_type) = json["model_type"].as_str() else {
            return bad("config.json has no model_type".to_owned());
        };
        let architecture = Architecture::from_model_type(model_type)?;
        // Multimodal models keep the language model's hyperparameters in `text_config`, except for
        // the three keys below, which are copied from the top level.
        if let Some(Value::Object(mut inner)) = json.get_mut("text_config").map(Value::take) {
            for key in [
                "architectures",
                "quantization_config",
                "tie_word_embeddings",
            ] {
                if !json[key].is_null() {
                    inner.insert(key.to_owned(), json[key].take());
                }
            }
            if architecture == Architecture::Gemma3 {
                gemma::add_default_sizes(&mut inner);
            }
            json = inner.into();
        }
        if architecture.is_gemma4() {
            gemma::add_default_rope(&mut json);
        }
        mixers::flatten_rope_parameters(&mut json)?;

        let invalid = |error| ModelError::Config(format!("config.json: {error}"));
        let mut config = HfConfig::deserialize(&json)
            .map_err(invalid)?
            .resolve(architecture)?;
        if architecture.is_gemma4() {
            Gemma4Keys::deserialize(&json)
                .map_err(invalid)?
                .apply(&mut config)?;
            return config.check();
        }
        Ok(config)
    }

    /// Builds a `config.json` that [`ModelConfig::from_hf_json`] reads back. Fails if the format
    /// can't express a feature of the model.
    pub fn to_hf_json(&self) -> Result<Map<String, Value>> {
        let family = self.architecture.family();
        // Hugging Face's Llama with `attention_bias` also has a bias on the output projection.
        if self.qkv_bias && family.interleaved {
            return unsupported("a Llama with biases in Hugging Face's layout; write a GGUF file");
        }
        let mut json = json!({
            "architectures": [family.class],
            "model_type": family.model_type,
            "vocab_size": self.vocab_size,
            "hidden_size": self.hidden_size,
            "intermediate_size": self.intermediate_size,
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.heads,
            "num_key_value_heads": self.kv_heads,
            "head_dim": self.head_dim,
            "max_position_embeddings": self.max_positions,
            "rms_norm_eps": number(self.rms_eps),
            "rope_theta": number(self.rope_theta),
            "rope_scaling": rope::write(self)?,
            "tie_word_embeddings": self.tied_embeddings,
            "attention_bias": self.qkv_bias,
            "hidden_act": "silu",
        });
        if family.no_rope_interval.is_some() {
            let rotated = (0..self.layers).map(|layer| u8::from(self.rope_index(layer) == 0));
            json["no_rope_layers"] = rotated.collect();
        }
        if let Some(attention) = self.multipliers.attention
            && !self.architecture.is_gemma()
        {
            json["embedding_multiplier"] = number(self.multipliers.embedding);
            json["attention_multiplier"] = number(attention);
            json["residual_multiplier"] = number(self.multipliers.residual);
            json["logits_scaling"] = number(self.multipliers.logits);
        }
        mixers::write(self, &mut json);
        let Value::Object(mut keys) = json else {
            return bad("config.json is not a JSON object".to_owned());
        };
        if self.architecture.is_gemma() {
            gemma::write(self, &mut keys);
        }
        Ok(keys)
    }
}

/// Returns the sorted token ids that end a completion: every `eos_token_id`, a number or a list, in
/// `config.json` and `generation_config.json`.
///
/// # Errors
/// Fails if a value isn't a token id.
pub fn stop_token_ids(config: &str, generation_config: Option<&str>) -> Result<Vec<u32>> {
    let mut ids = BTreeSet::new();
    let files = [
        ("config.json", Some(config)),
        ("generation_config.json", generation_config),
    ];
    for (file, text) in files {
        let Some(text) = text else { continue };
        let json = read_json(file, text)?;
        let own = &json["eos_token_id"];
        let inner = &json["text_config"]["eos_token_id"];
        let listed = match if own.is_null() { inner } else { own } {
            Value::Null => continue,
            Value::Array(list) => list.as_slice(),
            one => std::slice::from_ref(one),
        };
        for id in listed {
            match id.as_u64().and_then(|id| u32::try_from(id).ok()) {
                Some(id) => ids.insert(id),
                None => return bad(format!("{file}: eos_token_id holds {id}, not a token id")),
            };
        }
    }
    Ok(ids.into_iter().collect())
}

/// The keys of `config.json` that change what a model computes. Others are ignored.
#[derive(Deserialize)]
struct HfConfig {
    architectures: Option<Vec<String>>,
    vocab_size: usize,
    hidden_size: usize,
    intermediate_size: Option<usize>,
    num_hidden_layers: usize,
    num_attention_heads: usize,
    num_key_value_heads: Option<usize>,
    head_dim: Option<usize>,
    max_position_embeddings: Option<usize>,
    rms_norm_eps: Option<f32>,
    rope_theta: Option<f32>,
    rope_scaling: Option<Rope>,
    rope_parameters: Option<Rope>,
    rope_interleaved: Option<bool>,
    partial_rotary_factor: Option<f32>,
    tie_word_embeddings: Option<bool>,
    attention_bias: Option<bool>,
    mlp_bias: Option<bool>,
    hidden_act: Option<String>,
    use_sliding_window: Option<bool>,
    /// The attention window size. `Some(None)` means that the file has an explicit `null`, and
    /// `None` means that the key is missing.
    #[serde(default, deserialize_with = "given")]
    sliding_window: Option<Option<usize>>,
    max_window_layers: Option<usize>,
    layer_types: Option<Vec<String>>,
    /// SmolLM3's per-layer RoPE flags: 0 for a layer without RoPE, and 1 for a layer with RoPE.
    no_rope_layers: Option<Vec<u8>>,
    no_rope_layer_interval: Option<usize>,
    embedding_multiplier: Option<f32>,
    attention_multiplier: Option<f32>,
    residual_multiplier: Option<f32>,
    logits_scaling: Option<f32>,
    /// Granite 4 stores the MLP size here, and the size of its experts in `intermediate_size`.
    shared_intermediate_size: Option<usize>,
    num_local_experts: Option<usize>,
    position_embedding_type: Option<String>,
    /// In Qwen3.5, a value of n means that every n-th layer has full attention.
    full_attention_interval: Option<usize>,
    /// In Gemma 3, a value of n means that every n-th layer has full attention. Files that
    /// `transformers` has re-saved have both `sliding_window_pattern` and
    /// `_sliding_window_pattern`.
    sliding_window_pattern: Option<usize>,
    #[serde(rename = "_sliding_window_pattern")]
    private_sliding_window_pattern: Option<usize>,
    rope_local_base_freq: Option<f32>,
    query_pre_attn_scalar: Option<f32>,
    hidden_activation: Option<String>,
    attn_logit_softcapping: Option<f32>,
    final_logit_softcapping: Option<f32>,
    /// This is a flag in Gemma 3. In Gemma 4 it is `all`, or `vision`, which leaves text causal.
    #[serde(default)]
    use_bidirectional_attention: Value,
    /// The kernel size of LFM2's convolutions. The fields from here to `block_multiple_of` are all
    /// LFM2's.
    #[serde(rename = "conv_L_cache")]
    conv_l_cache: Option<usize>,
    conv_bias: Option<bool>,
    full_attn_idxs: Option<Vec<usize>>,
    norm_eps: Option<f32>,
    tie_embedding: Option<bool>,
    block_ff_dim: Option<usize>,
    block_auto_adjust_ff_dim: Option<bool>,
    block_ffn_dim_multiplier: Option<f32>,
    block_multiple_of: Option<usize>,
    linear_num_key_heads: Option<usize>,
    linear_num_value_heads: Option<usize>,
    linear_key_head_dim: Option<usize>,
    linear_value_head_dim: Option<usize>,
    linear_conv_kernel_dim: Option<usize>,
    /// The context length before RoPE scaling. Phi has this key at the top level of `config.json`,
    /// and other models have it among the RoPE parameters.
    original_max_position_embeddings: Option<usize>,
    quantization_config: Option<Value>,
}

/// Deserializes a field so that an explicit `null` becomes `Some(None)`, and can be told apart from
/// a missing key.
fn given<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Option<usize>>, D::Error> {
    Option::deserialize(value).map(Some)
}

impl HfConfig {
    fn resolve(self, architecture: Architecture) -> Result<ModelConfig> {
        self.check_supported(architecture)?;

        let head_dim = self.head_width(architecture)?;
        let family = architecture.family();
        let mut max_positions = self.max_position_embeddings.unwrap_or(family.max_positions);
        // Newer files configure RoPE in `rope_parameters`. Users who extend the context add the
        // older `rope_scaling`, which then takes precedence.
        let newer = self.rope_parameters.as_ref();
        let rope = (self.rope_scaling.as_ref())
            .filter(|rope| rope.kind().is_some())
            .or(newer);
        let original = self.original_max_position_embeddings;
        let scaling = rope.map_or(Ok(RopeScaling::None), |rope| {
            rope.resolve(max_positions, original)
        })?;
        if let RopeScaling::Long { .. } = scaling {
            let own = rope.and_then(|rope| rope.original_max_position_embeddings);
            max_positions = own.or(original).unwrap_or(max_positions);
        }
        ModelConfig {
            architecture,
            vocab_size: self.vocab_size,
            hidden_size: self.hidden_size,
            intermediate_size: self.mlp_width(architecture)?,
            layers: self.num_hidden_layers,
            heads: self.num_attention_heads,
            kv_heads: self.num_key_value_heads.unwrap_or(self.num_attention_heads),
            head_dim,
            rotary_dim: (head_dim as f32 * self.rotary_fraction(architecture)) as usize,
            max_positions,
            rms_eps: (self.rms_norm_eps.or(self.norm_eps)).unwrap_or(family.rms_eps),
            rope_theta: rope
                .and_then(|rope| rope.rope_theta)
                .or(self.rope_theta)
                .or(newer.and_then(|rope| rope.rope_theta))
                .unwrap_or(family.rope_theta),
            rope_scaling: scaling,
            tied_embeddings: (self.tie_embedding.or(self.tie_word_embeddings))
                .unwrap_or(family.tied_embeddings),
            qkv_bias: architecture == Architecture::Qwen2 || self.attention_bias.unwrap_or(false),
            qk_norm: architecture.has_qk_norm(),
            attention_gate: architecture.is_qwen35(),
            recurrent: self.recurrent(architecture),
            window: self.window(architecture),
            activation: if architecture.is_gemma() {
                Activation::Gelu
            } else {
                Activation::Silu
            },
            post_norms: architecture.is_gemma(),
            value_norm: false,
            shared_kv: None,
            per_layer_input_size: 0,
            layer_scalars: false,
            logit_softcap: None,
            no_rope_layers: self.layers_without_rope(architecture),
            query_scaling: match architecture {
                Architecture::Ministral3 | Architecture::Mistral3 => {
                    rope.and_then(|rope| rope.query_scaling(max_positions))
                }
                _ => None,
            },
            multipliers: self.multipliers(architecture),
            transformers: None,
        }
        .check()
    }

    fn head_width(&self, architecture: Architecture) -> Result<usize> {
        let (hidden, heads) = (self.hidden_size, self.num_attention_heads);
        if heads == 0 {
            return bad("num_attention_heads is 0".to_owned());
        }
        match (self.head_dim, architecture) {
            (Some(width), _) => Ok(width),
            (None, Architecture::Qwen3) => Ok(128),
            (None, _) if architecture.is_qwen35() || architecture.is_gemma() => Ok(256),
            (None, _) if hidden.is_multiple_of(heads) => Ok(hidden / heads),
            (None, _) => bad(format!(
                "hidden_size is {hidden}, which is not a multiple of num_attention_heads, {heads}, and head_dim is not given; add head_dim to config.json"
            )),
        }
    }

    fn layers_without_rope(&self, architecture: Architecture) -> Vec<usize> {
        let mut family = architecture.family();
        let layers = self.num_hidden_layers;
        if architecture == Architecture::GraniteHybrid
            && self.position_embedding_type.as_deref() != Some("rope")
        {
            return (0..layers).collect();
        }
        match (family.no_rope_interval, &self.no_rope_layers) {
            (None, _) => Vec::new(),
            (Some(_), Some(rotated)) => {
                let unrotated = |layer: &usize| rotated.get(*layer) == Some(&0);
                (0..layers).filter(unrotated).collect()
            }
            (Some(usual), None) => {
                let interval = self.no_rope_layer_interval.unwrap_or(usual);
                family.no_rope_interval = Some(interval.max(1));
                family.no_rope_layers(layers)
            }
        }
    }

    fn multipliers(&self, architecture: Architecture) -> Multipliers {
        match architecture {
            Architecture::Gemma4 | Architecture::Gemma4Text => Multipliers {
                embedding: (self.hidden_size as f32).sqrt(),
                attention: Some(1.0),
                ..Multipliers::default()
            },
            Architecture::Gemma3 | Architecture::Gemma3Text => Multipliers {
                embedding: (self.hidden_size as f32).sqrt(),
                attention: Some(1.0 / self.query_pre_attn_scalar.unwrap_or(256.0).sqrt()),
                ..Multipliers::default()
            },
            Architecture::Granite | Architecture::GraniteHybrid => Multipliers {
                embedding: self.embedding_multiplier.unwrap_or(1.0),
                attention: Some(self.attention_multiplier.unwrap_or(1.0)),
                residual: self.residual_multiplier.unwrap_or(1.0),
                logits: self.logits_scaling.unwrap_or(1.0),
            },
            _ => Multipliers::default(),
        }
    }

    /// The fraction of each head's dimensions that RoPE applies to.
    fn rotary_fraction(&self, architecture: Architecture) -> f32 {
        if self.has_proportional_rope() {
            return 1.0;
        }
        let default = if architecture.is_qwen35() { 0.25 } else { 1.0 };
        let share = |rope: &Option<Rope>| rope.as_ref()?.partial_rotary_factor;
        share(&self.rope_parameters)
            .or(share(&self.rope_scaling))
            .or(self.partial_rotary_factor)
            .unwrap_or(default)
    }

    fn has_proportional_rope(&self) -> bool {
        let mut ropes = self.rope_parameters.iter().chain(&self.rope_scaling);
        ropes.any(|rope| rope.kind() == Some("proportional"))
    }

    /// Rejects what only some families have, unless this one is among them.
    fn check_family_features(&self, architecture: Architecture) -> Result<()> {
        let is_gemma4 = architecture.is_gemma4();
        if let Some(cap) = self.attn_logit_softcapping {
            return unsupported(format!("softcapping of attention scores at {cap}"));
        }
        if !is_gemma4 && let Some(cap) = self.final_logit_softcapping {
            return unsupported(format!("softcapping of logits at {cap}"));
        }
        if !is_gemma4 && self.has_proportional_rope() {
            return unsupported("proportional RoPE in another model than Gemma 4");
        }
        if architecture.is_gemma() && self.attention_bias == Some(true) {
            return unsupported("attention_bias: Gemma's attention must have no bias");
        }
        let factor = self.rotary_fraction(architecture);
        if factor != 1.0 && architecture != Architecture::Phi3 && !architecture.is_qwen35() {
            return unsupported(format!(
                "partial_rotary_factor is {factor}; only 1 is supported"
            ));
        }
        Ok(())
    }

    fn check_supported(&self, architecture: Architecture) -> Result<()> {
        if let Some(classes) = &self.architectures
            && !classes
                .iter()
                .any(|class| class.ends_with("ForCausalLM") || class == architecture.family().class)
        {
            return unsupported(format!(
                "architectures is {classes:?}; only models for text generation (…ForCausalLM) are \
                 supported"
            ));
        }
        let known: &[&str] = if architecture.is_gemma() {
            &["gelu_pytorch_tanh"]
        } else {
            &["silu", "swish"]
        };
        if let Some(act) = self.hidden_activation.as_ref().or(self.hidden_act.as_ref())
            && !known.contains(&act.as_str())
        {
            return unsupported(format!(
                "hidden_act `{act}`; only {} is supported",
                known[0]
            ));
        }
        if self.use_bidirectional_attention == true || self.use_bidirectional_attention == "all" {
            return unsupported("use_bidirectional_attention: only causal attention is supported");
        }
        if self.conv_bias == Some(true) {
            return unsupported("conv_bias: convolutions must have no bias");
        }
        if let Some(experts) = self.num_local_experts.filter(|n| *n > 0) {
            return unsupported(format!(
                "a mixture of experts (num_local_experts is {experts}); use a dense model of the family"
            ));
        }
        if self.mlp_bias == Some(true) {
            return unsupported("mlp_bias: the MLP's projections must have no bias");
        }
        self.check_layer_types(architecture)?;
        if self.rope_interleaved == Some(true) {
            return unsupported("rope_interleaved; only half-split RoPE is supported");
        }
        self.check_family_features(architecture)?;
        if let Some(quantization) = &self.quantization_config {
            let method = quantization["quant_method"].as_str();
            return unsupported(format!(
                "quantization_config ({}): use the unquantized model or a .gguf file",
                method.unwrap_or("unknown method")
            ));
        }
        Ok(())
    }
}

/// Converts a number to the shortest decimal that gives the same f32.
fn number(value: f32) -> Value {
    json!(value.to_string().parse::<f64>().unwrap_or(value.into()))
}
