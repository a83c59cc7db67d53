//! Decides whether a starting run may write to its location in the store, and remembers which run it
//! replaces there.

use std::{fs, path::Path, sync::Arc};

use tina_base::host;
use tina_config::RunConfig;
use tina_remote_store::{PreviousSnapshot, SnapshotWriter, StoreError};
use tina_run::folder::{FolderError, RunFolder};

use crate::{RunStoreError, open};

/// The file with the id of the stored run that the local run overwrites. It exists until then, so that
/// `--resume` can tell this from two runs that have the same name by accident.
const OVERWRITTEN_ID_FILE: &str = "overwrites-stored-run";

/// What a starting run does with a stored run of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredRun {
    Resume,
    Overwrite,
    /// The new run is refused if the stored one has completed a step.
    Protect,
}

/// Claims the run's location in `run.store` for a new or resumed run.
///
/// # Errors
/// Fails for a new run if it would overwrite a stored run or if the store is unreachable.
pub async fn claim(
    config: &RunConfig,
    stored: StoredRun,
    folder: &RunFolder,
) -> Result<Option<SnapshotWriter>, RunStoreError> {
    let Some(store) = open(config)? else {
        return Ok(None);
    };
    let latest = store.latest().await;
    let overwritten_run = match &latest {
        _ if stored == StoredRun::Resume => overwritten_id(folder.path()),
        Ok(Some(state)) => Some(state.run_id.clone()),
        _ => None,
    };
    let before = match latest {
        // The store is unreachable. The uploader will report that and retry.
        Err(StoreError::Store { .. }) if stored == StoredRun::Resume => PreviousSnapshot::Unknown,
        Ok(Some(state)) if state.step > 0 && stored == StoredRun::Protect => {
            return Err(FolderError::has_run(store.place().as_ref(), state.step).into());
        }
        state => PreviousSnapshot::from(&state?),
    };
    // The run id contains the process id and the time, which makes this name unique.
    let writer = format!("{} ({})", host::address(), folder.new_run_id());
    let mut saver = SnapshotWriter::new(Arc::new(store), writer, before);
    saver.overwritten_run = overwritten_run;
    Ok(Some(saver))
}

/// Records which stored run a new run in `folder` is going to replace, if any.
pub fn note_overwritten_run(
    saver: Option<&SnapshotWriter>,
    folder: &RunFolder,
) -> Result<(), FolderError> {
    match saver.and_then(|saver| saver.overwritten_run.as_ref()) {
        Some(id) => folder.replace(OVERWRITTEN_ID_FILE, id),
        None => {
            forget_overwritten_run(folder.path());
            Ok(())
        }
    }
}

pub(crate) fn overwritten_id(folder: &Path) -> Option<String> {
    fs::read_to_string(folder.join(OVERWRITTEN_ID_FILE)).ok()
}

pub(crate) fn forget_overwritten_run(folder: &Path) {
    let _ = fs::remove_file(folder.join(OVERWRITTEN_ID_FILE)); // There usually is none.
}
