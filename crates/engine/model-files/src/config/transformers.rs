//! Models that Tina's own backends don't implement. transformers describes them instead.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::Deserialize;
use serde_json::{Value, json};
use tina_base::{atomic_file::replace_file, cache_folder};
use tina_torch::Process;

use super::{Activation, Architecture, ModelConfig, Multipliers, RopeScaling, read_json, within};
use crate::{
    error::{ModelError, Result},
    lora_targets::LoraTarget,
    source::digest,
};

/// The class of transformers that loads a model which has only text.
pub const CAUSAL_LM_CLASS: &str = "AutoModelForCausalLM";

const ADVICE: &str = "The PyTorch backend can train it: add `--set model.backend=torch`, which keeps a config's \
                      devices, or use `--device torch:cpu` or `--device torch:mps`";

/// What `describe` in `crates/engine/torch/src/runner/loading.py` returns.
#[derive(Debug, PartialEq, Deserialize)]
pub struct TransformersModel {
    /// The feature that Tina's own backends lack.
    #[serde(skip)]
    missing: String,
    pub(super) parameters: u64,
    /// The linear layers that LoRA can adapt.
    pub(crate) linears: Vec<LoraTarget>,
    auto_class: String,
    vocab_size: usize,
    hidden_size: usize,
    layers: usize,
    heads: usize,
    kv_heads: usize,
    head_dim: usize,
    max_positions: usize,
}

impl ModelConfig {
    /// Reads the `config.json` of a folder, whose content is `text`. A model that Tina's own backends
    /// don't support is described by transformers.
    pub(crate) fn from_folder(folder: &Path, text: &str) -> Result<Self> {
        let missing = match Self::from_hf_json(text) {
            Err(ModelError::Unsupported(missing)) => missing,
            other => return other,
        };
        let description = describe(folder, text).map_err(|error| {
            ModelError::Unsupported(match error {
                ModelError::Torch(error @ tina_torch::Error::NotInstalled(_)) => {
                    format!("{missing}. If transformers knows the model, PyTorch trains it, on `cuda:N` or with `--device torch:cpu`, but {error}")
                }
                error => format!("{missing}. The PyTorch backend (`--device torch:cpu`) can't load it either: {error}"),
            })
        })?;
        let model: TransformersModel = serde_json::from_value(description)
            .map_err(|error| ModelError::Config(format!("transformers' description: {error}")))?;
        within("vocab_size", model.vocab_size, 1 << 24)?;
        within("max_position_embeddings", model.max_positions, 1 << 28)?;
        Ok(Self::from_description(TransformersModel {
            missing,
            ..model
        }))
    }

    fn from_description(model: TransformersModel) -> Self {
        Self {
            architecture: Architecture::Other,
            vocab_size: model.vocab_size,
            hidden_size: model.hidden_size,
            intermediate_size: model
                .linears
                .iter()
                .map(|linear| linear.inner)
                .max()
                .unwrap_or(1),
            layers: model.layers,
            heads: model.heads,
            kv_heads: model.kv_heads,
            head_dim: model.head_dim,
            rotary_dim: 0,
            max_positions: model.max_positions,
            rms_eps: 0.0,
            rope_theta: 0.0,
            rope_scaling: RopeScaling::None,
            tied_embeddings: false,
            qkv_bias: false,
            qk_norm: false,
            attention_gate: false,
            recurrent: None,
            window: None,
            activation: Activation::Silu,
            post_norms: false,
            value_norm: false,
            shared_kv: None,
            per_layer_input_size: 0,
            layer_scalars: false,
            logit_softcap: None,
            no_rope_layers: Vec::new(),
            query_scaling: None,
            multipliers: Multipliers::default(),
            transformers: Some(Arc::new(model)),
        }
    }

    /// Describes the feature that Tina's own backends lack, if only PyTorch can compute the model.
    pub fn missing_feature(&self) -> Option<&str> {
        Some(&self.transformers.as_ref()?.missing)
    }

    /// Names the class of transformers that loads the model with the layers that its adapters name.
    pub fn auto_class(&self) -> &str {
        match &self.transformers {
            Some(model) => &model.auto_class,
            None if self.for_text().architecture == self.architecture => CAUSAL_LM_CLASS,
            None => "AutoModelForImageTextToText",
        }
    }

    /// Rejects a model that only the PyTorch backend can compute.
    pub fn check_native(&self) -> Result<()> {
        match self.missing_feature() {
            None => Ok(()),
            Some(missing) => Err(ModelError::Unsupported(format!("{missing}. {ADVICE}"))),
        }
    }
}

/// Importing transformers takes seconds, and each process of a run needs the description. So it is
/// cached.
fn describe(folder: &Path, text: &str) -> Result<Value> {
    let file = cache_file(text)?;
    let cached = file.as_ref().and_then(|file| std::fs::read(file).ok());
    if let Some(description) = cached.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
        return Ok(description);
    }
    let arguments = json!({"folder": folder.to_string_lossy()});
    let description = Process::start()?
        .call("describe", &arguments, &[])?
        .parse()?;
    if let Some(Err(error)) = file.map(|file| store(&file, &description)) {
        tracing::debug!(%error, "the model's description can't be cached");
    }
    Ok(description)
}

/// Returns `None` for a model with its own code, because that can change while the config doesn't.
fn cache_file(text: &str) -> Result<Option<PathBuf>> {
    let versions = tina_torch::installed()?;
    if !read_json("config.json", text)?["auto_map"].is_null() {
        return Ok(None);
    }
    let key = digest(
        &format!("{} {versions} {text}", tina_torch::DESCRIPTION_SOURCE),
        &[],
    );
    Ok(cache_folder()
        .ok()
        .map(|cache| cache.join("transformers").join(key + ".json")))
}

fn store(file: &Path, description: &Value) -> std::io::Result<()> {
    let folder = file.parent().unwrap_or(file);
    std::fs::create_dir_all(folder)?;
    replace_file(file, description.to_string())
}
