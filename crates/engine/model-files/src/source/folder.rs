//! A folder in Hugging Face layout: `config.json`, safetensors and `tokenizer.json`, and optionally
//! `generation_config.json` and the files that [`super::tokenizer_files`] reads.

use std::path::{Path, PathBuf};

use itertools::Itertools as _;

use super::tokenizer_files::{SavedTemplate, special_tokens};
use super::{OpenedModel, TextModel, digest, read_text, read_text_if_there};
use crate::chat::TemplateDialect;
use crate::config::{ModelConfig, TensorNames, stop_token_ids};
use crate::error::{ModelError, Result};
use crate::lora::ADAPTER_CONFIG;
use crate::tokenizer::Tokenizer;
use crate::weights::check_tensors;
use crate::weights::renamed::RenamedWeights;
use crate::weights::safetensors::SafetensorsWeights;

pub(super) fn open(folder: &Path, dialect: TemplateDialect) -> Result<OpenedModel> {
    let (mut text, config) = open_text(folder, dialect)?;
    let names = text.config.architecture.family().names;
    let weights = weights(folder, names)?;
    // transformers checks the tensors of its own models when it loads them.
    if text.config.transformers.is_none() {
        // Some checkpoints set `tie_word_embeddings` but store an LM head that differs from the
        // embedding. `transformers` then uses the stored head, and so does Tina.
        let [embedding, head] = names.embedding_and_head();
        text.config.tied_embeddings &= !weights.differ([&embedding, &head]);
        check_tensors(&text.config, &weights.shapes(), folder)?;
    }
    let digest = digest(&config, weights.files());
    Ok(OpenedModel {
        weights: Box::new(RenamedWeights::new(weights, &text.config).in_folder(folder)),
        text,
        digest,
    })
}

/// Opens a folder's weights and normalizes the prefixes of their names.
pub(super) fn weights(folder: &Path, names: TensorNames) -> Result<SafetensorsWeights> {
    let single = folder.join("model.safetensors");
    let index = folder.join("model.safetensors.index.json");
    let mut weights = if single.exists() {
        SafetensorsWeights::open(&single)?
    } else if index.exists() {
        SafetensorsWeights::open_sharded(&index)?
    } else {
        return Err(ModelError::bad_file(
            folder,
            "neither model.safetensors nor model.safetensors.index.json was found; weights in \
             other formats (such as pytorch_model.bin) must be saved as safetensors first",
        ));
    };
    weights.rename(|name| names.with_usual_prefix(&without_wrappers(name)));
    Ok(weights)
}

/// Removes the segments that `torch.compile`, FSDP, DDP and activation checkpointing add to a
/// tensor's name.
fn without_wrappers(name: &str) -> String {
    let wrappers = [
        "_orig_mod.",
        "_fsdp_wrapped_module.",
        "_checkpoint_wrapped_module.",
    ];
    let name = wrappers
        .iter()
        .fold(name.to_owned(), |name, wrapper| name.replace(wrapper, ""));
    name.strip_prefix("module.").unwrap_or(&name).to_owned()
}

/// Finds a subfolder that contains `file`: the latest training checkpoint, or a snapshot in the Hub
/// cache.
pub fn below(folder: &Path, file: &str) -> Option<PathBuf> {
    let step = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let end = name.rsplit('-').next().unwrap_or_default();
        (end.parse::<u64>().ok(), name.into_owned())
    };
    let last = |folder: &Path| {
        let inside = entries(folder).into_iter();
        inside
            .filter(|path| path.join(file).is_file())
            .max_by_key(step)
    };
    last(folder).or_else(|| last(&folder.join("snapshots")))
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).sorted().collect()
}

/// Builds the error message for a folder without `config.json`.
fn no_config(folder: &Path) -> String {
    if folder.join(ADAPTER_CONFIG).exists() {
        return "not found: this folder has an adapter and no model. Use the adapter's base model as the model, and continue training the adapter with lora.init_from"
            .to_owned();
    }
    let is_gguf = |path: &PathBuf| path.extension().is_some_and(|end| end == "gguf");
    let gguf = || entries(folder).into_iter().find(is_gguf);
    match below(folder, "config.json").or_else(gguf) {
        Some(other) => format!("not found; use {}", other.display()),
        None => {
            "not found; a model folder has config.json, tokenizer.json and *.safetensors".to_owned()
        }
    }
}

/// Opens a folder without its weights. Also returns the text of `config.json`.
pub(super) fn open_text(folder: &Path, dialect: TemplateDialect) -> Result<(TextModel, String)> {
    if !folder.is_dir() {
        return Err(ModelError::bad_file(
            folder,
            "no such folder; for a repository on the Hub write hf:ORG/NAME",
        ));
    }
    let config_path = folder.join("config.json");
    let tokenizer_path = folder.join("tokenizer.json");
    if !config_path.exists() {
        return Err(ModelError::bad_file(&config_path, no_config(folder)));
    }
    if !tokenizer_path.exists() {
        let message =
            "not found; some trainers save only the weights, so copy this file from the base model";
        return Err(ModelError::bad_file(&tokenizer_path, message));
    }
    let config = read_text(&config_path)?;
    let generation = read_text_if_there(&folder.join("generation_config.json"))?;
    let tokenizer = std::fs::read(&tokenizer_path).map_err(ModelError::io(&tokenizer_path))?;
    let mut text = TextModel {
        config: ModelConfig::from_folder(folder, &config)?,
        tokenizer: Tokenizer::from_json(&tokenizer)?,
        chat: None,
        dialect,
        special_tokens: special_tokens(folder, dialect)?,
        stop_token_ids: stop_token_ids(&config, generation.as_deref())?,
        end_token: None,
    };
    if let Some(saved) = SavedTemplate::in_dialect(folder, dialect)? {
        text.chat = Some(text.compile_template(&saved.text)?);
    }

    let eos = text
        .special_tokens
        .iter()
        .find(|(name, _)| name == "eos_token");
    let eos = eos.map(|(_, token)| token.clone());
    Ok((text.complete(eos.as_deref())?, config))
}
