//! LoRA hyperparameters (rank, alpha, target modules) and PEFT's `adapter_config.json`.

use std::{fmt, str::FromStr};

use itertools::Itertools as _;
use serde_json::json;

use crate::{
    CAUSAL_LM_CLASS,
    config::{FAMILIES, ModelConfig, StoredMatrix},
    error::{ModelError, Result},
    source::ModelSource,
};

pub const ADAPTER_WEIGHTS: &str = "adapter_model.safetensors";
pub const ADAPTER_CONFIG: &str = "adapter_config.json";
/// LoRA on these layers is not supported.
const EMBEDDINGS: [&str; 2] = ["embed_tokens", "lm_head"];

/// A linear layer that LoRA can adapt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LoraModule {
    Q,
    K,
    V,
    /// The output projection of attention.
    O,
    Gate,
    Up,
    Down,
    /// The gate of a layer's per-layer embedding.
    PerLayerGate,
    /// The projection of the gated per-layer embedding to the residual stream.
    PerLayerProjection,
}

impl LoraModule {
    /// The modules that a config can name. The list of all of them stands for all linear layers of a
    /// model's decoder layers, whatever else these have.
    pub const ALL: [Self; 7] = [
        Self::Q,
        Self::K,
        Self::V,
        Self::O,
        Self::Gate,
        Self::Up,
        Self::Down,
    ];

    /// The modules that a decoder layer may have, in the order of an adapter's parameters.
    pub const IN_LAYER: [Self; Self::COUNT] = [
        Self::Q,
        Self::K,
        Self::V,
        Self::O,
        Self::Gate,
        Self::Up,
        Self::Down,
        Self::PerLayerGate,
        Self::PerLayerProjection,
    ];
    pub const COUNT: usize = 9;

    /// The name in `target_modules` of PEFT.
    pub fn name(self) -> &'static str {
        match self {
            Self::Q => "q_proj",
            Self::K => "k_proj",
            Self::V => "v_proj",
            Self::O => "o_proj",
            Self::Gate => "gate_proj",
            Self::Up => "up_proj",
            Self::Down => "down_proj",
            Self::PerLayerGate => "per_layer_input_gate",
            Self::PerLayerProjection => "per_layer_projection",
        }
    }

    /// The module's path within a Llama decoder layer, such as `self_attn.q_proj`.
    pub fn path(self) -> String {
        match self {
            Self::Q | Self::K | Self::V | Self::O => format!("self_attn.{self}"),
            Self::Gate | Self::Up | Self::Down => format!("mlp.{self}"),
            Self::PerLayerGate | Self::PerLayerProjection => self.name().to_owned(),
        }
    }
}

tina_config_schema::by_name!(LoraModule, LoraModule::ALL, LoraModule::name);

impl fmt::Display for LoraModule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for LoraModule {
    type Err = ModelError;

    fn from_str(text: &str) -> Result<Self> {
        let found = Self::ALL.into_iter().find(|module| module.name() == text);
        found.ok_or_else(|| {
            let known = Self::ALL.map(Self::name).join(", ");
            ModelError::Adapter(format!(
                "`{text}` is not a target module; valid modules: {known}"
            ))
        })
    }
}

/// The hyperparameters of a LoRA adapter.
#[derive(Clone, Debug, PartialEq)]
pub struct LoraConfig {
    pub rank: usize,
    /// The update is multiplied by alpha / rank, or by alpha / √rank with [`LoraConfig::rslora`].
    pub alpha: f32,
    /// The dropout probability on the input of A during training.
    pub dropout: f32,
    /// Whether scaling is rank-stabilised (arXiv 2312.03732).
    pub rslora: bool,
    /// The modules that have an adapter.
    pub target_modules: Vec<LoraModule>,
}

/// Returns the modules in the matrix that any known family calls `name`.
pub(crate) fn modules_named(name: &str) -> Option<Vec<LoraModule>> {
    let mut matrices = FAMILIES
        .iter()
        .flat_map(|family| family.names.all_matrices());
    Some(matrices.find(|matrix| matrix.name() == name)?.modules)
}

/// Parses PEFT's `target_modules`, whose entries are module names or full paths such as
/// `model.layers.0.self_attn.q_proj`.
fn target_modules(names: &serde_json::Value) -> Result<Vec<LoraModule>> {
    let names = names.as_array().ok_or_else(|| {
        let problem = "adapter_config.json: target_modules is not a list of the modules' names";
        ModelError::Adapter(problem.to_owned())
    })?;
    let mut modules: Vec<LoraModule> = Vec::new();
    for name in names.iter().filter_map(|name| name.as_str()) {
        let name = name.rsplit('.').next().unwrap_or(name);
        match modules_named(name) {
            Some(named) => modules.extend(named),
            None if EMBEDDINGS.contains(&name) => modules.push(name.parse()?),
            // Only the list of all modules stands for this layer. If the base model has no
            // such layer, the adapter's tensors are rejected when it is loaded.
            None => modules.extend(LoraModule::ALL),
        }
    }
    Ok(modules.into_iter().unique().collect())
}

impl LoraConfig {
    /// Whether a module gets LoRA weights in the layers that have it.
    pub fn adapts(&self, module: LoraModule) -> bool {
        let is_named = |module: &LoraModule| self.target_modules.contains(module);
        is_named(&module) || LoraModule::ALL.iter().all(is_named)
    }

    /// The factor by which the update `B A x` is scaled.
    pub fn scale(&self) -> f32 {
        let rank = self.rank as f32;
        self.alpha / if self.rslora { rank.sqrt() } else { rank }
    }

    /// PEFT types `lora_alpha` as an integer, and some programs accept nothing else.
    pub fn alpha_json(alpha: f32) -> serde_json::Value {
        let whole = alpha as i32;
        if whole as f32 == alpha {
            json!(whole)
        } else {
            json!(alpha)
        }
    }

    /// Builds PEFT's `adapter_config.json` for an adapter of this base model. A Hub model is named
    /// `ORG/NAME`, without the `hf:` prefix.
    pub fn peft_json(&self, base_model: &ModelSource, model: &ModelConfig) -> String {
        let stored = model.architecture.family().names.all_matrices();
        let holding = |module| stored.iter().filter(move |m| m.modules.contains(module));
        let matrices = self.target_modules.iter().flat_map(holding);
        let targets = self.targets(model).unwrap_or_default();
        // PEFT adapts whatever has one of these names, also in a vision encoder or among fused
        // experts. Only a full path is unambiguous there.
        let has_other_modules =
            model.has_unnamed_modules() || model.for_text().architecture != model.architecture;
        let modules: Vec<&str> = if has_other_modules {
            targets.iter().map(|target| target.path.as_str()).collect()
        } else {
            matrices.map(StoredMatrix::name).unique().collect()
        };
        let (base_model, revision) = match base_model {
            ModelSource::Hub { repo, revision } => (repo.clone(), revision.as_deref()),
            other => (other.to_string(), None),
        };
        let mut config = json!({
            "peft_type": "LORA",
            "task_type": "CAUSAL_LM",
            "base_model_name_or_path": base_model,
            "revision": revision,
            "r": self.rank,
            "lora_alpha": Self::alpha_json(self.alpha),
            "lora_dropout": self.dropout,
            "use_rslora": self.rslora,
            "target_modules": modules,
            "bias": "none",
            "fan_in_fan_out": false,
            "init_lora_weights": true,
            "inference_mode": true,
            "modules_to_save": null,
        });
        if model.auto_class() != CAUSAL_LM_CLASS {
            config["auto_mapping"] = json!({
                "base_model_class": model.auto_class(),
                "parent_library": "transformers",
            });
        }
        format!("{config:#}\n")
    }

    /// Reads PEFT's `adapter_config.json`.
    ///
    /// # Errors
    /// Fails if the file is malformed or needs an unsupported feature: DoRA, biases,
    /// `rank_pattern`, `modules_to_save`, unknown target modules or activated LoRA. Also fails if
    /// `init_lora_weights` modifies the base weights (PiSSA and others), because PEFT would repeat
    /// that when it loads the adapter.
    pub fn from_peft_json(text: &str) -> Result<Self> {
        let bad = |what: String| ModelError::Adapter(format!("adapter_config.json: {what}"));
        let json: serde_json::Value =
            serde_json::from_str(text).map_err(|error| bad(error.to_string()))?;
        let peft_type = &json["peft_type"];
        if peft_type != "LORA" {
            return Err(bad(format!("peft_type is {peft_type}, expected \"LORA\"")));
        }
        let empty = |v: &serde_json::Value| {
            v.is_null()
                || v == &json!(false)
                || v == &json!("none")
                || v.as_array().is_some_and(Vec::is_empty)
                || v.as_object().is_some_and(serde_json::Map::is_empty)
        };
        for key in [
            "use_dora",
            "bias",
            "rank_pattern",
            "alpha_pattern",
            "modules_to_save",
            "alora_invocation_tokens",
            "layer_replication",
            "lora_bias",
            "target_parameters",
            "trainable_token_indices",
        ] {
            if !empty(&json[key]) {
                return Err(bad(format!(
                    "{key} = {} is not supported; merge the adapter in PEFT (merge_and_unload, \
                     then save_pretrained), and use the merged model",
                    json[key]
                )));
            }
        }
        // PEFT's other `init_lora_weights` methods (pissa, pissa_niter_N, olora, corda, loftq, ...)
        // subtract the initial adapter from the base weights, which Tina doesn't support.
        let start = &json["init_lora_weights"];
        let keeps_base_model = ["gaussian", "eva", "orthogonal", "nora", "mica"];
        if let Some(name) = start.as_str()
            && !keeps_base_model.contains(&name.to_lowercase().as_str())
        {
            return Err(bad(format!(
                "init_lora_weights = {start} changes the base model's weights as PEFT loads the \
                 adapter, and Tina does not; save it from PEFT as a plain LoRA adapter \
                 (save_pretrained(..., path_initial_model_for_weight_conversion=...))"
            )));
        }
        let number = |key: &str| {
            json[key]
                .as_f64()
                .ok_or_else(|| bad(format!("{key} is {}, not a number", json[key])))
        };
        let modules = target_modules(&json["target_modules"])?;
        let config = Self {
            rank: number("r")? as usize,
            alpha: number("lora_alpha")? as f32,
            dropout: json["lora_dropout"].as_f64().unwrap_or(0.0) as f32,
            rslora: json["use_rslora"].as_bool().unwrap_or(false),
            target_modules: modules,
        };
        // Some versions of verl saved this value, with which the adapter has no effect.
        if config.alpha == 0.0 {
            return Err(config.alpha_error());
        }
        config.check()?;
        Ok(config)
    }

    fn alpha_error(&self) -> ModelError {
        ModelError::Adapter(format!(
            "lora_alpha is {}; correct it in {ADAPTER_CONFIG} to the positive value that the adapter was \
             trained with",
            self.alpha
        ))
    }

    /// Checks that this adapter matches the `[lora]` section of a config. Dropout isn't compared.
    ///
    /// # Errors
    /// The error names the first key that differs and the value to set it to.
    pub fn check_is(&self, config: &Self) -> Result<()> {
        // A negated adapter can be sampled and merged, but no config can describe it.
        if self.alpha < 0.0 {
            return Err(self.alpha_error());
        }

        let keys = |lora: &Self| {
            let modules = lora.target_modules.iter().sorted();
            let names: Vec<_> = modules.map(|module| module.name()).collect();
            [
                ("rank", lora.rank.to_string()),
                ("alpha", lora.alpha.to_string()),
                ("rslora", lora.rslora.to_string()),
                ("target_modules", json!(names).to_string()),
            ]
        };
        // An export states the scale of rsLoRA as a plain `lora_alpha`.
        let mut own = self.clone();
        if (self.scale() / config.scale() - 1.0).abs() < 1e-6 {
            (own.alpha, own.rslora) = (config.alpha, config.rslora);
        }
        let mut both = keys(&own).into_iter().zip(keys(config));
        match both.find(|(own, config)| own != config) {
            None => Ok(()),
            Some(((key, own), (_, config))) => Err(ModelError::Adapter(format!(
                "its {key} is {own}, the config's lora.{key} is {config}: set lora.{key} = {own}"
            ))),
        }
    }

    /// The number of trainable parameters.
    pub fn parameter_count(&self, model: &ModelConfig) -> usize {
        if model.transformers.is_some() {
            let targets = self.targets(model).unwrap_or_default();
            return self.rank
                * targets
                    .iter()
                    .map(|target| target.inner + target.outer)
                    .sum::<usize>();
        }
        let layers = (0..model.layers).flat_map(|layer| {
            let modules = model
                .modules_of(layer)
                .filter(|module| self.adapts(*module));
            modules.map(move |module| model.widths(layer, module))
        });
        self.rank * layers.map(|(inner, outer)| inner + outer).sum::<usize>()
    }

    /// Validates the rank, alpha, dropout and target modules.
    pub fn check(&self) -> Result<()> {
        const MAX_RANK: usize = 1 << 14;
        let rank = self.rank;
        if rank == 0 || rank > MAX_RANK {
            let message = format!("rank is {rank}, expected 1 to {MAX_RANK}");
            return Err(ModelError::Adapter(message));
        }
        if self.target_modules.is_empty() {
            return Err(ModelError::Adapter("no target modules".into()));
        }
        if !self.alpha.is_finite() || !(0.0..1.0).contains(&self.dropout) {
            return Err(ModelError::Adapter(format!(
                "alpha {} must be finite, and dropout {} must be at least 0 and below 1",
                self.alpha, self.dropout
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn config(change: Value) -> Result<LoraConfig> {
        let mut config = json!({
            "peft_type": "LORA", "r": 8, "lora_alpha": 16, "target_modules": ["q_proj", "v_proj"],
            "lora_dropout": 0.05, "bias": "none", "use_dora": false, "init_lora_weights": true,
            "alora_invocation_tokens": null, "rank_pattern": {}, "layer_replication": null,
        });
        for (key, value) in change.as_object().unwrap() {
            config[key] = value.clone();
        }
        LoraConfig::from_peft_json(&config.to_string())
    }

    #[test]
    fn what_peft_would_load_otherwise_is_refused_by_name() {
        for start in [json!(true), json!(false), json!(null), json!("gaussian")] {
            assert!(
                config(json!({"init_lora_weights": start})).is_ok(),
                "{start}"
            );
        }
        for start in ["pissa", "pissa_niter_16", "olora", "corda", "loftq"] {
            let error = config(json!({"init_lora_weights": start}))
                .unwrap_err()
                .to_string();
            let expected = format!("init_lora_weights = \"{start}\"");
            assert!(error.contains(&expected), "{error}");
        }
        let error = config(json!({"alora_invocation_tokens": [7, 8]}))
            .unwrap_err()
            .to_string();
        assert!(error.contains("alora_invocation_tokens = [7,8]"), "{error}");
    }

    #[test]
    fn a_model_with_a_vision_encoder_has_its_targets_named_by_path() {
        let lora = config(json!({})).unwrap();
        let targets = |model_type: &str| {
            let model = json!({
                "model_type": model_type, "vocab_size": 8, "hidden_size": 8, "intermediate_size": 8,
                "num_hidden_layers": 1, "num_attention_heads": 1,
            });
            let model = ModelConfig::from_hf_json(&model.to_string()).unwrap();
            let text = lora.peft_json(&"model".parse().unwrap(), &model);
            assert_eq!(LoraConfig::from_peft_json(&text).unwrap(), lora);
            serde_json::from_str::<Value>(&text).unwrap()["target_modules"].take()
        };

        assert_eq!(targets("ministral3"), json!(["q_proj", "v_proj"]));
        let paths = [
            "model.language_model.layers.0.self_attn.q_proj",
            "model.language_model.layers.0.self_attn.v_proj",
        ];
        assert_eq!(targets("mistral3"), json!(paths));
    }

    #[test]
    fn the_base_model_is_called_as_the_hub_calls_it() {
        let lora = config(json!({})).unwrap();
        let model = json!({
            "model_type": "llama", "vocab_size": 8, "hidden_size": 8, "intermediate_size": 8,
            "num_hidden_layers": 1, "num_attention_heads": 1,
        });
        let model = ModelConfig::from_hf_json(&model.to_string()).unwrap();
        let base = |source: &str| -> (Value, Value) {
            let text = lora.peft_json(&source.parse().unwrap(), &model);
            assert_eq!(LoraConfig::from_peft_json(&text).unwrap(), lora);
            let json: Value = serde_json::from_str(&text).unwrap();
            (
                json["base_model_name_or_path"].clone(),
                json["revision"].clone(),
            )
        };
        assert_eq!(base("hf:acme/tiny"), (json!("acme/tiny"), json!(null)));
        assert_eq!(base("hf:acme/tiny@v2"), (json!("acme/tiny"), json!("v2")));
        assert_eq!(base("models/tiny"), (json!("models/tiny"), json!(null)));
    }
}
