//! An adapter's folder in PEFT's format, written by Tina or another program.

use std::path::{Path, PathBuf};

use safetensors::SafeTensors;
use serde_json::Value;

use super::{Adapter, Quirks, RequiredLayers, embeddings};
use crate::device::Device;
use tina_model_files::{
    ADAPTER_CONFIG, ADAPTER_WEIGHTS, ModelError, Result, config::ModelConfig, lora::LoraConfig,
    source::folder_below,
};

/// Older PEFT releases save weights in this pickle file, which Tina doesn't read.
const PICKLED: &str = "adapter_model.bin";

/// The contents of a folder with `adapter_config.json` and `adapter_model.safetensors`.
#[derive(Clone, Debug)]
pub struct AdapterFolder {
    path: PathBuf,
    pub config: LoraConfig,
    json: Value,
    pub weights: Vec<u8>,
}

impl AdapterFolder {
    /// Reads the adapter's config and weights.
    ///
    /// # Errors
    /// Fails if a file can't be read, or the adapter needs a feature that Tina doesn't have.
    pub fn open(path: &Path) -> Result<Self> {
        let read = |name: &str| {
            let file = path.join(name);
            let failed = |error| ModelError::bad_file(&file, unreadable(path, &error));
            std::fs::read(&file).map_err(failed)
        };
        let mut text = String::from_utf8_lossy(&read(ADAPTER_CONFIG)?).into_owned();
        let mut json: Value = serde_json::from_str(&text).unwrap_or_default();
        if json["peft_type"].is_null() && json["lora_parameters"].is_object() {
            let message = "this is an mlx_lm adapter, and Tina reads only PEFT's format. Merge it with \
                           `mlx_lm.fuse --model BASE --adapter-path FOLDER --save-path MODEL`, \
                           and use the merged model";
            return Err(ModelError::bad_file(path, message));
        }
        let weights = read(ADAPTER_WEIGHTS)?;
        let file = SafeTensors::deserialize(&weights).map_err(|error| {
            let message = format!("not a safetensors file ({error}); it may be truncated");
            ModelError::bad_file(&path.join(ADAPTER_WEIGHTS), message)
        })?;
        // Unsloth writes `target_modules` as a regular expression instead of a list. In that case
        // the target modules are derived from the tensor names.
        if json["target_modules"].is_string() {
            let names = file.names().into_iter();
            let names = names.filter_map(|name| Some(name.split_once(".lora_")?.0.to_owned()));
            json["target_modules"] = names.collect();
            text = json.to_string();
        }
        Ok(Self {
            path: path.to_owned(),
            config: LoraConfig::from_peft_json(&text)?,
            json,
            weights,
        })
    }

    /// Loads the adapter on `device`, for the base model whose config is `model`.
    ///
    /// # Errors
    /// See [`Adapter::from_safetensors`].
    pub fn load(&self, model: &ModelConfig, device: &Device) -> Result<Adapter> {
        self.load_as(&self.config, model, device)
    }

    /// Loads the adapter on `device`, and checks that it matches `lora`, the LoRA settings of a
    /// training run.
    ///
    /// # Errors
    /// Fails if the adapter doesn't match `lora`; the error gives the config value to set. See also
    /// [`Adapter::from_safetensors`].
    pub fn load_for(
        &self,
        lora: &LoraConfig,
        model: &ModelConfig,
        device: &Device,
    ) -> Result<Adapter> {
        self.config.check_is_for(lora, model)?;
        self.load_as(lora, model, device)
    }

    fn load_as(&self, lora: &LoraConfig, model: &ModelConfig, device: &Device) -> Result<Adapter> {
        let own = embeddings::find(&self.weights);
        if !own.is_empty() {
            let base = || self.base_model()?.parse();
            embeddings::check(&own, base, model)?;
        }
        let quirks = Quirks {
            layers: self.required_layers(model),
            has_embeddings: !own.is_empty(),
        };
        Adapter::read(&self.weights, lora, model, device, &quirks)
    }

    /// Whether the weights file covers all layers and contains no embeddings, so that
    /// [`Adapter::from_safetensors`] can read it.
    pub fn is_plain(&self) -> bool {
        !self.is_partial() && embeddings::find(&self.weights).is_empty()
    }

    /// Whether only some of a model's layers have an adapter.
    fn is_partial(&self) -> bool {
        self.excludes_layers() || self.target_names().any(|name| name.contains("layers."))
    }

    fn excludes_layers(&self) -> bool {
        let chosen = ["layers_to_transform", "exclude_modules"];
        chosen.iter().any(|key| !self.json[key].is_null())
    }

    fn target_names(&self) -> impl Iterator<Item = &str> {
        let targets = self.json["target_modules"].as_array().into_iter().flatten();
        targets.filter_map(Value::as_str)
    }

    fn required_layers(&self, model: &ModelConfig) -> RequiredLayers {
        if self.excludes_layers() {
            return RequiredLayers::None;
        }
        // Tina's list of modules can't name single layers, and says nothing about further modules.
        if self.is_partial() || model.has_unnamed_modules() {
            return RequiredLayers::Named(self.target_names().map(str::to_owned).collect());
        }
        RequiredLayers::All
    }

    /// Names the class of transformers that loads the base model with the adapter's layers.
    pub fn auto_class(&self) -> &str {
        let named = self.json["auto_mapping"]["base_model_class"].as_str();
        // The name is written into code, and PEFT's own files name classes of other libraries too.
        let known = ["AutoModelForImageTextToText", "AutoModelForMultimodalLM"];
        let named = named.filter(|name| known.contains(name));
        named.unwrap_or(tina_model_files::CAUSAL_LM_CLASS)
    }

    /// Returns the adapter's base model in the syntax of Tina's config, for example `hf:ORG/NAME`
    /// or a path.
    ///
    /// # Errors
    /// Fails if the adapter doesn't name its base model.
    pub fn base_model(&self) -> Result<String> {
        let base = self.json["base_model_name_or_path"].as_str();
        let base = base.unwrap_or_default();
        // In `base_model_name_or_path`, Tina writes a value with a prefix, such as `hf:ORG/NAME`.
        // Other programs write a Hugging Face Hub ID or a path.
        let is_hub_name = base.split('/').count() == 2 && !Path::new(base).exists();
        match (base, self.json["revision"].as_str()) {
            ("", _) => Err(ModelError::Adapter(format!(
                "the adapter in {} doesn't specify its base model; pass --model",
                self.path.display()
            ))),
            _ if !is_hub_name || base.contains(':') => Ok(base.to_owned()),
            (_, None | Some("")) => Ok(format!("hf:{base}")),
            (_, Some(revision)) => Ok(format!("hf:{base}@{revision}")),
        }
    }
}

/// Explains why a file of an adapter's folder can't be read, and where the adapter may be instead.
fn unreadable(folder: &Path, error: &std::io::Error) -> String {
    if folder.join(PICKLED).exists() {
        return format!(
            "not found. The folder has {PICKLED}, but Tina doesn't load pickle files, because they \
             can run code. Convert it by running this in the folder: python -c \
             \"import torch, safetensors.torch as s; s.save_file(torch.load('{PICKLED}', weights_only=True), \
             '{ADAPTER_WEIGHTS}')\""
        );
    }
    match folder_below(folder, ADAPTER_CONFIG) {
        Some(other) => format!("not found; use the adapter in {}", other.display()),
        None => format!(
            "can't be read: {error} (an adapter is a folder with {ADAPTER_CONFIG} and {ADAPTER_WEIGHTS})"
        ),
    }
}
