//! Checks that a run with `--overwrite` can start, before the run that it replaces is deleted.

use std::path::Path;

use tina_config::RunConfig;
use tina_model::{AdapterFolder, LoraConfig};
use tina_run_state::folder::RunFolder;

use crate::driver::CoordinatorError;

/// Fails if the new run needs an adapter that overwriting would delete, or that the learner would
/// refuse later. `has_local_learner` is false if the learner may read its files on another machine.
pub(crate) fn check(
    config: &RunConfig,
    folder: &RunFolder,
    has_local_learner: bool,
) -> Result<(), CoordinatorError> {
    let check_adapter = |key: &str, path: &str, shape: Option<LoraConfig>| {
        if folder.clear_would_delete(Path::new(path)) {
            let message = format!(
                "{path} belongs to the run that --overwrite would delete; give the new run another run.name, \
                 or copy the adapter elsewhere first"
            );
            return Err(CoordinatorError::for_key(key, &message));
        }
        if !has_local_learner {
            return Ok(());
        }
        let unusable = |error| CoordinatorError::for_key(key, &format!("{path}: {error}"));
        let adapter = AdapterFolder::open(Path::new(path)).map_err(unusable)?;
        let Some(shape) = shape else { return Ok(()) };
        let Err(mismatch) = adapter.config.check_is(&shape) else {
            return Ok(());
        };
        // Only the model can tell whether two lists of modules mean the same layers.
        match config
            .model
            .source
            .parse()
            .and_then(|source| tina_model::open_text(&source))
        {
            Ok(text) => adapter
                .config
                .check_is_for(&shape, &text.config)
                .map_err(unusable),
            Err(_) => Err(unusable(mismatch)),
        }
    };
    if let Some(path) = &config.lora.init_from {
        check_adapter("lora.init_from", path, Some(LoraConfig::from(&config.lora)))?;
    }
    if let Some(path) = &config.teacher.adapter {
        check_adapter("teacher.adapter", path, None)?;
    }
    Ok(())
}
