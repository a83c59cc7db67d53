//! Writes a model whose weights are a sparse file of zeros, which takes no room on the disk.

use std::{
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    io::Write,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use serde_json::{Map, json};
use tina_model::{CHAT_TEMPLATE, ModelConfig, ModelError, ModelSource, TextModel, open_text};

use crate::{
    Result, gpu,
    stand_in::{self, Files},
};

const MAX_QUICKLY_HASHED_PARAMETERS: u64 = 100_000_000;
/// Tina doesn't cache the digest of a file that has only just been written.
const AGE_FOR_CACHED_DIGEST: Duration = Duration::from_secs(3);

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
        let files = stand_in::text_files(config.vocab_size);
        Self::write(config, stand_in::EOS_TOKEN, files)
    }

    /// The model stays in Tina's cache, so that only its first run has to hash gigabytes of zeros.
    fn write(config: &ModelConfig, eos_token: u32, text_files: Files) -> Result<Self> {
        config.check_native()?;
        let config = config.for_text();
        let mut files = text_files.clone();
        files.insert("config.json", stand_in::config_file(&config, eos_token)?);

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
