//! Refuses to overwrite a run whose files the new run needs.

use std::path::{Path, PathBuf};

use tina_config::RunConfig;
use tina_run::{folder::RunFolder, fork::ForkSource};

/// Starting the run would delete something that it needs.
#[derive(Debug, thiserror::Error)]
pub enum OverwriteError {
    #[error(
        "--from {parent}: the fork would replace its parent in {folder}; give it another run.name"
    )]
    Parent { parent: ForkSource, folder: PathBuf },
    #[error(
        "{key}: {path} belongs to the run that --overwrite would delete; give the new run another run.name, \
         or copy the adapter elsewhere first"
    )]
    Adapter { key: &'static str, path: PathBuf },
}

/// Fails if starting a fork in `folder` would delete its parent.
pub(crate) fn check_parent(source: &ForkSource, folder: &RunFolder) -> Result<(), OverwriteError> {
    let is_same = source
        .folder
        .canonicalize()
        .is_ok_and(|parent| parent == folder.path());
    if !is_same && !folder.clear_would_delete(&source.folder) {
        return Ok(());
    }
    Err(OverwriteError::Parent {
        parent: source.clone(),
        folder: folder.path().to_owned(),
    })
}

/// Fails if the new run needs an adapter that overwriting would delete.
pub(crate) fn check(config: &RunConfig, folder: &RunFolder) -> Result<(), OverwriteError> {
    let adapters = [
        ("lora.init_from", &config.lora.init_from),
        ("teacher.adapter", &config.teacher.adapter),
    ];
    for (key, path) in adapters {
        if let Some(path) = path
            && folder.clear_would_delete(Path::new(path))
        {
            return Err(OverwriteError::Adapter {
                key,
                path: path.into(),
            });
        }
    }
    Ok(())
}
