//! Writes a model as a folder that `transformers` can load.

use std::{collections::HashMap, fs, path::Path};

use candle_core::{DType, Tensor};
use serde_json::{Map, Value, json};

use crate::{
    SamplingDefaults,
    config::{ModelConfig, read_json},
    error::{ModelError, Result},
    source::{
        DownloadScope, ModelLocation, ModelSource, TextModel, locate, read_text,
        tokenizer_files::{TEXT_TOKENS, TOKENIZER_CONFIG, special_tokens},
    },
    stored_as::rounded,
    weights::Weights,
};

pub use crate::source::tokenizer_files::TEMPLATE;

const CONFIG: &str = "config.json";
const GENERATION_CONFIG: &str = "generation_config.json";
const TOKENIZER: &str = "tokenizer.json";
const GENERIC_TOKENIZER: &str = "PreTrainedTokenizerFast";

/// Writes all files of a model. The tokenizer's files are copied if the model came from a folder.
pub fn write(
    folder: &Path,
    place: &ModelLocation,
    text: &TextModel,
    weights: &dyn Weights,
    dtype: DType,
) -> Result<()> {
    write_tokenizer(folder, place, text)?;

    // A multimodal model is exported without its vision encoder.
    let shape = text.config.for_text();
    let mut config = match place {
        ModelLocation::Folder(source) => {
            copy_if_there(source, folder, GENERATION_CONFIG)?;
            if shape != text.config {
                new_config(&shape, text)?
            } else if let Some(extended) = extended_config(source, &shape)? {
                raise_tokenizer_limit(folder, shape.max_positions)?;
                extended
            } else {
                read_config(source)?
            }
        }
        ModelLocation::Gguf(_) => {
            let mut generation = special_token_ids(text);
            generation.insert("eos_token_id".to_owned(), json!(text.stop_token_ids));
            let generation = pretty(&generation.into());
            save(folder, GENERATION_CONFIG, &generation)?;
            new_config(&shape, text)?
        }
    };
    // Newer configs have the key `dtype`, and older ones `torch_dtype`. All versions of
    // `transformers` read `torch_dtype`, so `dtype` is removed.
    config.remove("dtype");
    config.insert("torch_dtype".to_owned(), json!(torch_name(dtype)));
    // The original config may be wrong about whether the embeddings are tied, so its value isn't
    // kept. `tie_embedding` is LFM2's name for `tie_word_embeddings`.
    config.remove("tie_embedding");
    config.insert("tie_word_embeddings".into(), shape.tied_embeddings.into());
    save(folder, CONFIG, &pretty(&config.into()))?;
    if text.end_token.is_some() {
        let mut generation = read_object(folder, GENERATION_CONFIG)?;
        generation.insert("eos_token_id".to_owned(), json!(text.stop_token_ids));
        save(folder, GENERATION_CONFIG, &pretty(&generation.into()))?;
    }
    write_weights(folder, &shape, weights, dtype)
}

/// Writes the tokenizer of the base model `source` into an adapter's folder, with the chat template
/// of `text`.
pub fn write_adapter_tokenizer(
    folder: &Path,
    source: &ModelSource,
    text: &TextModel,
) -> Result<()> {
    write_tokenizer(folder, &locate(source, DownloadScope::Text)?, text)?;

    // transformers corrects a missing or wrong class from the model's `config.json`, which an adapter
    // lacks. The generic class uses `tokenizer.json` as it is.
    let mut tokenizer = read_object(folder, TOKENIZER_CONFIG)?;
    tokenizer.remove("auto_map");
    tokenizer.insert("tokenizer_class".to_owned(), json!(GENERIC_TOKENIZER));
    let inputs = json!(["input_ids", "attention_mask"]);
    tokenizer.insert("model_input_names".to_owned(), inputs);
    save(folder, TOKENIZER_CONFIG, &pretty(&tokenizer.into()))?;
    raise_tokenizer_limit(folder, text.config.max_positions)
}

fn write_tokenizer(folder: &Path, place: &ModelLocation, text: &TextModel) -> Result<()> {
    match place {
        ModelLocation::Folder(source) => {
            copy_if_there(source, folder, TOKENIZER)?;
            copy_if_there(source, folder, TOKENIZER_CONFIG)?;
            add_special_tokens(folder, text)?;
        }
        ModelLocation::Gguf(_) => {
            save(folder, TOKENIZER, &text.tokenizer.to_json()?)?;
            let tokenizer = pretty(&text.tokenizer_config().into());
            save(folder, TOKENIZER_CONFIG, &tokenizer)?;
        }
    }

    if let Some(chat) = &text.chat {
        save(folder, TEMPLATE, chat.text())?;
        // Some programs prefer the template in this file, so the base model's must not stay there.
        let mut tokenizer = read_object(folder, TOKENIZER_CONFIG)?;
        if tokenizer.contains_key("chat_template") {
            tokenizer.insert("chat_template".to_owned(), chat.text().into());
            save(folder, TOKENIZER_CONFIG, &pretty(&tokenizer.into()))?;
        }
    }
    Ok(())
}

fn copy_if_there(source: &Path, folder: &Path, name: &str) -> Result<()> {
    let file = source.join(name);
    if file.exists() {
        save(folder, name, &read_text(&file)?)?;
    }
    Ok(())
}

pub fn read_config(folder: &Path) -> Result<Map<String, Value>> {
    read_object(folder, CONFIG)
}

/// Returns a folder's `config.json` with the context of `model`, if that is longer than the file's.
pub fn extended_config(folder: &Path, model: &ModelConfig) -> Result<Option<Map<String, Value>>> {
    if model.transformers.is_some() {
        return Ok(None);
    }
    let own = ModelConfig::from_hf_json(&read_text(&folder.join(CONFIG))?)?;
    if model.max_positions <= own.max_positions {
        return Ok(None);
    }
    let mut config = read_config(folder)?;
    model.write_context(&mut config)?;
    Ok(Some(config))
}

/// transformers truncates texts to this limit, and vLLM may take it for the context length.
fn raise_tokenizer_limit(folder: &Path, tokens: usize) -> Result<()> {
    let mut tokenizer = read_object(folder, TOKENIZER_CONFIG)?;
    match tokenizer.get_mut("model_max_length") {
        Some(limit) if limit.as_u64().is_some_and(|own| own < tokens as u64) => {
            *limit = tokens.into();
            save(folder, TOKENIZER_CONFIG, &pretty(&tokenizer.into()))
        }
        _ => Ok(()),
    }
}

/// Adds the tokens that only `special_tokens_map.json` has to the folder's `tokenizer_config.json`.
fn add_special_tokens(folder: &Path, text: &TextModel) -> Result<()> {
    let written = special_tokens(folder, text.dialect)?;
    let missing = text
        .special_tokens
        .iter()
        .filter(|token| !written.contains(token));
    let missing: Map<String, Value> = missing
        .map(|(name, token)| (name.clone(), json!(token)))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }

    let mut tokenizer = read_object(folder, TOKENIZER_CONFIG)?;
    tokenizer.extend(missing);
    save(folder, TOKENIZER_CONFIG, &pretty(&tokenizer.into()))
}

/// Replaces the sampling parameters in a folder's `generation_config.json`. Only its token ids stay.
pub fn set_sampling_defaults(folder: &Path, sampling: &SamplingDefaults) -> Result<()> {
    let mut config = read_object(folder, GENERATION_CONFIG)?;
    config.retain(|name, _| {
        ["bos_token_id", "eos_token_id", "pad_token_id"].contains(&name.as_str())
    });
    config.extend(sampling.generation_config());
    save(folder, GENERATION_CONFIG, &pretty(&config.into()))
}

/// Reads a JSON file of the folder. A missing file counts as an empty object.
fn read_object(folder: &Path, name: &str) -> Result<Map<String, Value>> {
    let path = folder.join(name);
    if !path.exists() {
        return Ok(Map::new());
    }
    match read_json(name, &read_text(&path)?)? {
        Value::Object(fields) => Ok(fields),
        _ => Ok(Map::new()),
    }
}

fn new_config(shape: &ModelConfig, text: &TextModel) -> Result<Map<String, Value>> {
    let mut config = shape.to_hf_json()?;
    shape.write_context(&mut config)?;
    config.extend(special_token_ids(text));
    Ok(config)
}

fn write_weights(
    folder: &Path,
    config: &ModelConfig,
    weights: &dyn Weights,
    dtype: DType,
) -> Result<()> {
    let names = config.architecture.family().names;
    let tensors = config.stored_tensors().into_iter().map(|stored| {
        let part = |(name, shape): &(String, Vec<usize>)| {
            let mut tensor = weights.load(name, shape)?;
            if names.is_stored_minus_one(name) {
                tensor = (tensor - 1.0)?;
            }
            rounded(name, &tensor, dtype)
        };
        let parts: Vec<Tensor> = stored.parts.iter().map(part).collect::<Result<_>>()?;
        Ok((stored.name, Tensor::cat(&parts, 0)?))
    });
    let tensors: Vec<(String, Tensor)> = tensors.collect::<Result<_>>()?;
    let path = folder.join("model.safetensors");
    let metadata = HashMap::from([("format".to_owned(), "pt".to_owned())]);
    let failed = |error: String| ModelError::bad_file(&path, format!("can't be written: {error}"));
    safetensors::serialize_to_file(tensors, Some(metadata), &path)
        .map_err(|error| failed(error.to_string()))?;
    // `safetensors` makes the file readable only by its owner, so copy the permissions of
    // `config.json`.
    fs::metadata(folder.join(CONFIG))
        .and_then(|config| fs::set_permissions(&path, config.permissions()))
        .map_err(|error| failed(error.to_string()))
}

fn save(folder: &Path, name: &str, contents: &str) -> Result<()> {
    let path = folder.join(name);
    fs::write(&path, contents).map_err(ModelError::io(&path))
}

fn pretty(json: &Value) -> String {
    format!("{json:#}\n")
}

fn torch_name(dtype: DType) -> &'static str {
    match dtype {
        DType::F16 => "float16",
        DType::BF16 => "bfloat16",
        _ => "float32",
    }
}

/// The ids of the special tokens, by their keys in `config.json`.
fn special_token_ids(text: &TextModel) -> Map<String, Value> {
    let tokens = text.special_tokens.iter();
    let tokens = tokens.filter(|(name, _)| TEXT_TOKENS.contains(&name.as_str()));
    let named = tokens.filter_map(|(name, token)| {
        let id = text.tokenizer.special(token)?;
        Some((format!("{name}_id"), json!(id)))
    });
    named.collect()
}

impl TextModel {
    /// The contents of `tokenizer_config.json`, without the chat template.
    pub fn tokenizer_config(&self) -> Map<String, Value> {
        let tokens = self.special_tokens.iter();
        let tokens = tokens.map(|(name, token)| (name.clone(), json!(token)));
        let own = [
            ("tokenizer_class", json!(GENERIC_TOKENIZER)),
            ("model_max_length", json!(self.config.max_positions)),
            ("clean_up_tokenization_spaces", json!(false)),
        ];
        let own = own.map(|(key, value)| (key.to_owned(), value));
        own.into_iter().chain(tokens).collect()
    }
}
