//! Writes a model whose weights are a sparse file of zeros, which takes no room on the disk.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    io::Write,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use serde_json::{Map, Value, json};
use tina_model::{CHAT_TEMPLATE, ModelConfig, ModelError, ModelSource, TextModel, open_text};

use crate::{Result, gpu};

/// The stand-in tokenizer's first tokens. The very first one ends a completion.
const SPECIAL_TOKENS: [&str; 4] = [
    "<｜end▁of▁sentence｜>",
    "<｜begin▁of▁sentence｜>",
    "<｜User｜>",
    "<｜Assistant｜>",
];
const TEMPLATE: &str = "{% for message in messages %}\
    {% if message.role == 'assistant' %}<｜Assistant｜>{{ message.content }}{{ eos_token }}\
    {% else %}<｜User｜>{{ message.content }}{% endif %}{% endfor %}\
    {% if add_generation_prompt %}<｜Assistant｜>{% endif %}";
/// Byte-level BPE writes a space as this character.
const SPACE: &str = "Ġ";
const MAX_QUICKLY_HASHED_PARAMETERS: u64 = 100_000_000;
/// Tina doesn't cache the digest of a file that has only just been written.
const AGE_FOR_CACHED_DIGEST: Duration = Duration::from_secs(3);

/// The contents of a model's text files, by name.
type Files = BTreeMap<&'static str, String>;

pub(super) struct EmptyModel {
    pub(super) folder: PathBuf,
    pub(super) eos_token: u32,
    /// The tokenizer and the chat template.
    text_files: Files,
}

/// Returns the architecture of a teacher's source, or else the built-in one of the same name.
pub(super) fn teacher_architecture(source: &str) -> Result<ModelConfig> {
    match open_text(&source.parse()?) {
        Ok(text) => Ok(text.config),
        Err(error) => built_in(source, "--teacher", &error),
    }
}

/// Finds a replacement for a source that has failed with `error`. `flag` would give one explicitly.
fn built_in(source: &str, flag: &str, error: &ModelError) -> Result<ModelConfig> {
    let name = source.rsplit('/').next().unwrap_or(source);
    let Ok(config) = gpu::shape(name) else {
        return Err(
            format!("{error}\nTo do without {source}, pass its config.json to {flag}").into(),
        );
    };
    eprintln!("note: using the built-in {name} and a stand-in tokenizer: {error}");
    Ok(config)
}

impl EmptyModel {
    /// Takes everything but the weights from a source. If that is unreachable, a built-in architecture
    /// of the same name is used.
    pub(super) fn from_source(source: &str) -> Result<Self> {
        let error = match open_text(&source.parse()?) {
            Ok(text) => return Self::from_text(&text),
            Err(error) => error,
        };
        Self::from_architecture(&built_in(source, "--model", &error)?)
    }

    /// Returns a model with this one's tokenizer, as a teacher must have, even if that is a stand-in.
    pub(super) fn teacher(&self, config: &ModelConfig) -> Result<Self> {
        Self::write(config, self.eos_token, self.text_files.clone())
    }

    fn from_text(text: &TextModel) -> Result<Self> {
        let mut files = Files::from([
            ("tokenizer.json", text.tokenizer.to_json()?),
            (
                "tokenizer_config.json",
                json!(text.tokenizer_config()).to_string(),
            ),
        ]);
        if let Some(chat) = &text.chat {
            files.insert(CHAT_TEMPLATE, chat.text().to_owned());
        }
        let eos_token = text.stop_token_ids.first().copied().unwrap_or(0);
        Self::write(&text.config, eos_token, files)
    }

    pub(super) fn from_architecture(config: &ModelConfig) -> Result<Self> {
        let names = json!({ "eos_token": SPECIAL_TOKENS[0], "bos_token": SPECIAL_TOKENS[1] });
        let files = Files::from([
            (
                "tokenizer.json",
                stand_in_tokenizer(config.vocab_size).to_string(),
            ),
            ("tokenizer_config.json", names.to_string()),
            (CHAT_TEMPLATE, TEMPLATE.to_owned()),
        ]);
        Self::write(config, 0, files)
    }

    /// The model stays in Tina's cache, so that only its first run has to hash gigabytes of zeros.
    fn write(config: &ModelConfig, eos_token: u32, text_files: Files) -> Result<Self> {
        config.check_native()?;
        let config = config.for_text();
        let mut json = config.to_hf_json()?;
        json.insert("eos_token_id".to_owned(), eos_token.into());
        let mut files = text_files.clone();
        files.insert("config.json", json!(json).to_string());

        let mut hasher = DefaultHasher::new();
        files.hash(&mut hasher);
        let cache = tina_base::cache_folder()?.join("dry-run-models");
        let folder = cache.join(format!("{:016x}", hasher.finish()));
        if folder.exists() {
            return Ok(Self {
                folder,
                eos_token,
                text_files,
            });
        }

        fs::create_dir_all(&cache)?;
        let draft = tempfile::tempdir_in(&cache)?;
        for (name, text) in files {
            fs::write(draft.path().join(name), text)?;
        }
        write_zero_weights(&config, &draft.path().join("model.safetensors"))?;
        // Renaming fails if a concurrent run has written the same model.
        if let Err(error) = fs::rename(draft.path(), &folder)
            && !folder.exists()
        {
            return Err(format!("can't create {}: {error}", folder.display()).into());
        }

        // Caching the digest now saves every process of the run from computing it at the same time.
        if config.parameter_count() > MAX_QUICKLY_HASHED_PARAMETERS {
            thread::sleep(AGE_FOR_CACHED_DIGEST);
            tina_model::open(&ModelSource::Folder(folder.clone()))?;
        }
        Ok(Self {
            folder,
            eos_token,
            text_files,
        })
    }
}

fn write_zero_weights(config: &ModelConfig, path: &Path) -> Result<()> {
    let mut tensors = Map::new();
    let mut end = 0;
    for tensor in config.stored_tensors() {
        let start = end;
        end += size_of::<u16>() * tensor.shape.iter().product::<usize>();
        let entry = json!({ "dtype": "BF16", "shape": tensor.shape, "data_offsets": [start, end] });
        tensors.insert(tensor.name, entry);
    }
    let mut header = serde_json::to_vec(&tensors)?;
    header.resize(header.len().next_multiple_of(8), b' ');

    let mut file = File::create(path)?;
    file.write_all(&(header.len() as u64).to_le_bytes())?;
    file.write_all(&header)?;
    file.set_len((size_of::<u64>() + header.len() + end) as u64)?;
    Ok(())
}

/// Builds a byte-level BPE. Its tokens are a word's first three letters, and pairs of letters.
fn stand_in_tokenizer(vocab_size: usize) -> Value {
    let bytes = ('!'..='~').chain('¡'..='¬').chain('®'..='Ń');
    let mut tokens = Vec::from(SPECIAL_TOKENS.map(String::from));
    tokens.extend(bytes.map(String::from));

    let mut stems = vec![SPACE.to_owned()];
    for first in 'a'..='z' {
        stems.push(format!("{SPACE}{first}"));
        stems.extend(('a'..='z').map(|second| format!("{SPACE}{first}{second}")));
    }
    stems.extend(('a'..='z').map(String::from));
    let mut merges = Vec::new();
    for stem in stems {
        for letter in ('a'..='z').take(vocab_size.saturating_sub(tokens.len())) {
            tokens.push(format!("{stem}{letter}"));
            merges.push(format!("{stem} {letter}"));
        }
    }

    let mut added = Vec::new();
    for (id, token) in SPECIAL_TOKENS.iter().enumerate() {
        added.push(json!({
            "id": id, "content": token, "special": true,
            "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
        }));
    }
    let vocab: BTreeMap<String, u32> = tokens.into_iter().zip(0..).collect();
    let byte_level =
        json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false });
    json!({
        "version": "1.0", "added_tokens": added, "pre_tokenizer": byte_level, "decoder": byte_level,
        "model": { "type": "BPE", "vocab": vocab, "merges": merges },
    })
}
