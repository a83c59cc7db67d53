//! Downloads a model's files from the Hugging Face Hub.

use std::path::{Path, PathBuf};

use tina_hub::Repository;

use super::{
    DownloadScope,
    files::{CONFIG, INDEX, OPTIONAL_FILES, SINGLE, TOKENIZER},
};
use crate::{error::Result, weights::safetensors::shards};

/// Downloads those of a model's files that aren't cached yet, and returns the folder that contains
/// the model.
pub(super) fn fetch(repo: &str, revision: Option<&str>, parts: DownloadScope) -> Result<PathBuf> {
    let repository = Repository::model(repo, revision)?;
    let config = repository.require(CONFIG)?;
    repository.require(TOKENIZER)?;
    for name in OPTIONAL_FILES {
        repository.fetch_optional(name)?;
    }
    if parts == DownloadScope::All && repository.file(SINGLE)?.is_none() {
        let index = repository.file(INDEX)?.ok_or_else(|| {
            repository.missing_file(&format!(
                "{SINGLE} or {INDEX} (weights in other formats aren't read)"
            ))
        })?;
        for shard in shards(&index)?.keys() {
            repository.require(shard)?;
        }
    }
    Ok(config.parent().map(Path::to_path_buf).unwrap_or_default())
}
