//! The keys of `config.json` that only Gemma has.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{
    mixers::{FULL, SLIDING},
    number,
};
use crate::{
    config::{ModelConfig, SharedKv},
    error::{Result, unsupported},
};

/// Adds the sizes that Gemma 3 4B's `text_config` leaves out, because they are the defaults.
pub(super) fn add_default_sizes(text_config: &mut Map<String, Value>) {
    let defaults = [
        ("vocab_size", 262_208),
        ("num_attention_heads", 8),
        ("num_key_value_heads", 4),
    ];
    for (key, value) in defaults {
        text_config.entry(key).or_insert(value.into());
    }
}

/// Adds Gemma 4's RoPE parameters if the file has none.
pub(super) fn add_default_rope(json: &mut Value) {
    if json["rope_parameters"].is_null() {
        json["rope_parameters"] =
            json!({FULL: {"rope_type": "proportional", "partial_rotary_factor": 0.25}});
    }
}

/// The keys with which Gemma 4 differs from Gemma 3.
#[derive(Deserialize)]
pub(super) struct Gemma4Keys {
    /// The head dimension of the full attention layers. When transformers saves a config, it replaces
    /// this with `per_layer_config`.
    global_head_dim: Option<usize>,
    /// Its keys are the numbers of layers, with leading zeros.
    per_layer_config: Option<BTreeMap<String, Map<String, Value>>>,
    num_kv_shared_layers: Option<usize>,
    use_double_wide_mlp: Option<bool>,
    hidden_size_per_layer_input: Option<usize>,
    vocab_size_per_layer_input: Option<usize>,
    final_logit_softcapping: Option<f32>,
    attention_k_eq_v: Option<bool>,
    enable_moe_block: Option<bool>,
}

impl Gemma4Keys {
    /// Completes a config that was read from the keys that Gemma 3 has too.
    pub(super) fn apply(&self, config: &mut ModelConfig) -> Result<()> {
        self.check_supported(config)?;

        let full_width = self.full_head_dim(config)?;
        if let Some(window) = &mut config.window {
            window.head_dim = Some(config.head_dim);
        }
        config.head_dim = full_width;
        config.rotary_dim = full_width;

        let factor = 1 + usize::from(self.use_double_wide_mlp == Some(true));
        let shared_layers = self.num_kv_shared_layers.filter(|layers| *layers > 0);
        config.shared_kv = shared_layers.map(|layers| SharedKv {
            first_layer: config.layers.saturating_sub(layers),
            intermediate_size: config.intermediate_size.saturating_mul(factor),
        });
        config.per_layer_input_size = self.per_layer_input_size();
        config.logit_softcap = self.final_logit_softcapping;
        config.value_norm = true;
        config.layer_scalars = true;
        Ok(())
    }

    fn per_layer_input_size(&self) -> usize {
        self.hidden_size_per_layer_input.unwrap_or(256)
    }

    fn check_supported(&self, config: &ModelConfig) -> Result<()> {
        let advice = "use Gemma 4 E2B or E4B";
        if self.enable_moe_block == Some(true) {
            return unsupported(format!("a mixture of experts (enable_moe_block); {advice}"));
        }
        if self.attention_k_eq_v == Some(true) {
            return unsupported(format!(
                "keys that serve as values (attention_k_eq_v); {advice}"
            ));
        }
        let rows = self.vocab_size_per_layer_input.unwrap_or(262_144);
        if self.per_layer_input_size() > 0 && rows != config.vocab_size {
            return unsupported(format!(
                "per-layer embeddings for {rows} of {} tokens (vocab_size_per_layer_input)",
                config.vocab_size
            ));
        }
        Ok(())
    }

    /// Returns the head dimension of the full attention layers. `config` still has that of the others.
    fn full_head_dim(&self, config: &ModelConfig) -> Result<usize> {
        let Some(overrides) = &self.per_layer_config else {
            return Ok(self.global_head_dim.unwrap_or(512));
        };
        let mut widths = BTreeMap::new();
        for (name, keys) in overrides {
            for (key, value) in keys {
                match (name.parse::<usize>(), key.as_str(), value.as_u64()) {
                    (Ok(layer), "head_dim", Some(width)) => widths.insert(layer, width as usize),
                    _ => return unsupported(format!("`{name}.{key}` in per_layer_config")),
                };
            }
        }

        let width = |layer: &usize| widths.get(layer).copied().unwrap_or(config.head_dim);
        let (windowed, full): (Vec<usize>, Vec<usize>) =
            (0..config.layers).partition(|layer| config.window_at(*layer).is_some());
        match full.iter().map(width).all_equal_value() {
            Ok(own) if windowed.iter().all(|layer| width(layer) == config.head_dim) => Ok(own),
            _ => {
                unsupported("layers of one type with different head dimensions (per_layer_config)")
            }
        }
    }
}

/// Replaces the keys that a Gemma writes differently from other families.
pub(super) fn write(config: &ModelConfig, json: &mut Map<String, Value>) {
    json.remove("hidden_act");
    json.remove("use_sliding_window");
    json.insert("hidden_activation".into(), "gelu_pytorch_tanh".into());
    if config.architecture.is_gemma4() {
        write_gemma4(config, json);
    } else {
        // transformers accepts only an integer.
        let attention = config.multipliers.attention.unwrap_or(1.0);
        let scalar = attention.powi(-2).round() as u64;
        json.insert("query_pre_attn_scalar".into(), scalar.into());
    }
}

fn write_gemma4(config: &ModelConfig, json: &mut Map<String, Value>) {
    let mut full = match json.remove("rope_scaling") {
        Some(scaling @ Value::Object(_)) => scaling,
        _ => json!({"rope_type": "default"}),
    };
    full["rope_theta"] = json.remove("rope_theta").into();
    let local_theta = json.remove("rope_local_base_freq").unwrap_or(1e4.into());
    let sliding = json!({"rope_type": "default", "rope_theta": local_theta});

    let windowed_width = config.window.as_ref().and_then(|window| window.head_dim);
    let first_shared = config
        .shared_kv
        .map_or(config.layers, |shared| shared.first_layer);
    let keys = [
        ("rope_parameters", json!({FULL: full, SLIDING: sliding})),
        ("head_dim", windowed_width.unwrap_or(config.head_dim).into()),
        ("global_head_dim", config.head_dim.into()),
        (
            "num_kv_shared_layers",
            (config.layers - first_shared).into(),
        ),
        (
            "use_double_wide_mlp",
            (config.max_intermediate_size() > config.intermediate_size).into(),
        ),
        (
            "hidden_size_per_layer_input",
            config.per_layer_input_size.into(),
        ),
        ("vocab_size_per_layer_input", config.vocab_size.into()),
        // llama.cpp's converter requires this key, also without experts.
        ("moe_intermediate_size", Value::Null),
        (
            "final_logit_softcapping",
            config.logit_softcap.map(number).into(),
        ),
    ];
    json.extend(keys.map(|(key, value)| (key.to_owned(), value)));
}
