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
    for (key, path) in [
        ("lora.init_from", &config.lora.init_from),
        ("teacher.adapter", &config.teacher.adapter),
    ] {
        let Some(path) = path else { continue };
        if folder.clear_would_delete(Path::new(path)) {
            let message = format!(
                "{path} belongs to the run that --overwrite would delete; give the new run another run.name, \
                 or copy the adapter elsewhere first"
            );
            return Err(CoordinatorError::for_key(key, &message));
        }
        if has_local_learner {
            let usable = AdapterFolder::open(Path::new(path)).and_then(|adapter| match key {
                "lora.init_from" => adapter.config.check_is(&LoraConfig::from(&config.lora)),
                _ => Ok(()),
            });
            usable.map_err(|error| CoordinatorError::for_key(key, &format!("{path}: {error}")))?;
        }
    }
    Ok(())
}
