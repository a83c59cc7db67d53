//! Lists and hashes the files that make up a model, so that it can be copied to another machine.

use std::{
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

use aws_lc_rs::digest::{Context, SHA256};

use super::{
    DownloadScope, ModelLocation, ModelSource, locate,
    tokenizer_files::{SPECIAL_TOKENS_MAP, TEMPLATE, TOKENIZER_CONFIG},
};
use crate::{
    error::{ModelError, Result},
    weights::safetensors::shards,
};

pub(super) const CONFIG: &str = "config.json";
pub(super) const TOKENIZER: &str = "tokenizer.json";
pub(super) const OPTIONAL_FILES: [&str; 4] = [
    TOKENIZER_CONFIG,
    SPECIAL_TOKENS_MAP,
    "generation_config.json",
    TEMPLATE,
];
/// The weights are either in this file, or in the shards that the index lists.
pub(super) const SINGLE: &str = "model.safetensors";
pub(super) const INDEX: &str = "model.safetensors.index.json";

/// Returns the files that [`open`](super::open) reads, and fetches them first if necessary. Other
/// files in the model's folder are left out, and so is the `tool_use` template in its subfolder,
/// because workers render no prompts.
pub fn model_files(source: &ModelSource) -> Result<Vec<PathBuf>> {
    let folder = match locate(source, DownloadScope::All)? {
        ModelLocation::Gguf(path) => return Ok(vec![path]),
        ModelLocation::Folder(folder) => folder,
    };
    let names = [CONFIG, TOKENIZER].into_iter().chain(OPTIONAL_FILES);
    let mut files: Vec<PathBuf> = names.map(|name| folder.join(name)).collect();
    files.retain(|path| path.exists());
    let single = folder.join(SINGLE);
    if single.exists() {
        files.push(single);
    } else {
        let index = folder.join(INDEX);
        files.extend(shards(&index)?.keys().map(|name| folder.join(name)));
        files.push(index);
    }
    Ok(files)
}

/// Returns the size and the SHA-256 of a file.
pub fn file_digest(path: &Path) -> Result<(u64, Vec<u8>)> {
    let mut file = File::open(path).map_err(ModelError::io(path))?;
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 20];
    let mut bytes = 0;
    loop {
        let read = file.read(&mut buffer).map_err(ModelError::io(path))?;
        if read == 0 {
            return Ok((bytes, hash.finish().as_ref().to_vec()));
        }
        hash.update(&buffer[..read]);
        bytes += read as u64;
    }
}
