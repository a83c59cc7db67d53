//! Downloads a model's files from the Hugging Face Hub.

use std::path::{Path, PathBuf};

use tina_http_client::hub::{Repository, is_plain};

use super::{
    DownloadScope,
    files::{CONFIG, INDEX, OPTIONAL_FILES, SINGLE, TOKENIZER},
    read_text,
    tokenizer_files::TOOL_USE_TEMPLATE,
};
use crate::{config::read_json, error::Result, weights::safetensors::shards};

/// Downloads those of a model's files that aren't cached yet, and returns the folder that contains
/// the model.
pub(super) fn fetch(repository: &Repository, parts: DownloadScope) -> Result<PathBuf> {
    let config = repository.require(CONFIG)?;
    fetch_tokenizer(repository)?;
    if std::env::var_os(tina_torch::TRUST_VARIABLE).is_some_and(|value| value == "1") {
        fetch_code(repository, &config)?;
    }
    if parts == DownloadScope::All {
        fetch_weights(repository)?;
    }
    Ok(config.parent().map(Path::to_path_buf).unwrap_or_default())
}

/// The tokenizer is downloaded last, so that an interrupted download isn't later taken for a model
/// without a chat template.
fn fetch_tokenizer(repository: &Repository) -> Result<()> {
    let is_cached = repository.is_cached(TOKENIZER);
    for name in OPTIONAL_FILES.into_iter().chain([TOOL_USE_TEMPLATE]) {
        if is_cached {
            repository.fetch_optional(name)?;
        } else {
            repository.file(name)?;
        }
    }
    repository.require(TOKENIZER)?;
    Ok(())
}

fn fetch_weights(repository: &Repository) -> Result<()> {
    // Cached shards must load even if the Hub can't confirm that there is no single file.
    if repository.is_cached(INDEX) {
        repository.fetch_optional(SINGLE)?;
    } else {
        repository.file(SINGLE)?;
    }
    if repository.is_cached(SINGLE) {
        return Ok(());
    }

    let index = repository.file(INDEX)?.ok_or_else(|| {
        repository.missing_file(&format!(
            "{SINGLE} or {INDEX} (weights in other formats aren't read)"
        ))
    })?;
    for shard in shards(&index)?.keys() {
        repository.require(shard)?;
    }
    Ok(())
}

/// Downloads the Python modules that the config's `auto_map` names, and those that they import.
fn fetch_code(repository: &Repository, config: &Path) -> Result<()> {
    let config = read_json(CONFIG, &read_text(config)?)?;
    let classes = config["auto_map"]
        .as_object()
        .into_iter()
        .flat_map(|map| map.values());
    let mut pending: Vec<String> = classes
        .filter_map(|class| module_of(class.as_str()?))
        .collect();
    let mut fetched = Vec::new();
    while let Some(module) = pending.pop() {
        if fetched.contains(&module) {
            continue;
        }
        let code = read_text(&repository.require(&format!("{module}.py"))?)?;
        let imports = code
            .lines()
            .filter_map(|line| line.trim_start().strip_prefix("from ."));
        pending.extend(imports.filter_map(module_of));
        fetched.push(module);
    }
    Ok(())
}

/// Returns the first name of `modeling.Model` or `modeling import Model`. A class of another
/// repository (`org/name--modeling.Model`) has none, and transformers downloads it itself.
fn module_of(text: &str) -> Option<String> {
    let module = text.split(['.', ' ']).next()?;
    (!module.is_empty() && is_plain(module, "_")).then(|| module.to_owned())
}
