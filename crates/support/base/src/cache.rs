//! The folder for downloaded and derived files.

use std::{env, path::PathBuf};

#[derive(Debug, thiserror::Error)]
#[error("cache: none of TINA_CACHE, XDG_CACHE_HOME and HOME is set; set TINA_CACHE")]
pub struct NoCacheFolder;

/// Returns `$TINA_CACHE`, or `tina` in the user's cache directory.
pub fn cache_folder() -> Result<PathBuf, NoCacheFolder> {
    path_in("TINA_CACHE")
        .or_else(|| path_in("XDG_CACHE_HOME").map(|cache| cache.join("tina")))
        .or_else(|| path_in("HOME").map(|home| home.join(".cache/tina")))
        .ok_or(NoCacheFolder)
}

fn path_in(variable: &str) -> Option<PathBuf> {
    let value = env::var_os(variable).filter(|value| !value.is_empty());
    value.map(PathBuf::from)
}
