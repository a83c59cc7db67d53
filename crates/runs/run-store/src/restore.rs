//! Downloads a stored run into its folder.

use std::{fs, io, path::Path};

use tina_config::RunConfig;
use tina_remote_store::{Manifest, StoreError};
use tina_run::{
    folder::{ADAPTERS, FolderError, JOURNAL_FILE, LOCK, LockHolder, lock},
    improvement::{current_improvement, is_improvement},
    journal::JournalReader,
};

use crate::{RunStoreError, claim::overwritten_id, corrections, open};

/// Restores the run from `run.store` if the store is ahead of the run directory or the directory is
/// missing. An outdated directory is kept under another name. `notify` receives messages for the
/// user.
///
/// # Errors
/// Fails if the store holds a different run with this name or is unreachable, or if the directory
/// is locked.
pub async fn restore(config: &RunConfig, notify: impl Fn(&str)) -> Result<(), RunStoreError> {
    let Some(store) = open(config)? else {
        return Ok(());
    };
    let folder = config.run_dir();
    let state = match store.latest().await {
        Ok(Some(state)) => state,
        Ok(None) => return Ok(()),
        // The store is unreachable, but the run can resume from the local directory.
        Err(StoreError::Store { .. }) if folder.join(JOURNAL_FILE).exists() => return Ok(()),
        Err(error) => return Err(error.into()),
    };

    let _lock = folder
        .is_dir()
        .then(|| lock(&folder, LockHolder::Coordinator))
        .transpose()?;
    if let Some(here) = JournalReader::open(&folder.join(JOURNAL_FILE))? {
        if here.run_id()? != state.run_id {
            if overwritten_id(&folder).as_ref() == Some(&state.run_id) {
                return Ok(());
            }
            return Err(RunStoreError::OtherRun {
                store: store.place().to_owned(),
                folder,
            });
        }
        let steps = here.steps_done()?;
        if steps > state.step
            || steps == state.step && !has_unknown_improvement(&state, &folder, &notify)
        {
            return Ok(());
        }
    }

    let place = store.place();
    let step = state.step;
    let megabytes = state.bytes().div_ceil(1_000_000);
    notify(&format!(
        "restoring the run's state of step {step} from {place}: {megabytes} MB"
    ));

    let name = config.run.name.as_str();
    let back = folder.with_file_name(format!(".{name}.restoring"));
    store.restore(&state, &back).await?;
    install_restored(&back, &folder, name, notify)
        .map_err(|source| FolderError::file(&folder, &source))?;
    Ok(())
}

/// Compares a stored run with the same steps in `folder`. Returns whether the store uses an adapter
/// of `tina improve` that the folder lacks. If they only differ in which adapter they use, either
/// may be the newer one, so the folder wins and the user is told.
pub(crate) fn has_unknown_improvement(
    stored: &Manifest,
    folder: &Path,
    notify: impl Fn(&str),
) -> bool {
    let adapters = folder.join(ADAPTERS);
    let best = stored.link(&format!("{ADAPTERS}/best"));
    let there = best.filter(|name| is_improvement(name));
    if there.is_some_and(|name| !adapters.join(name).is_dir()) {
        return true;
    }
    let here = current_improvement(&adapters);
    if here.as_deref() != there {
        let [here, there] = [here.as_deref(), there].map(|name| name.unwrap_or("no improvement"));
        notify(&format!(
            "this folder uses {here}, and run.store uses {there}; the store gets the folder's state"
        ));
    }
    false
}

/// Moves the downloaded directory `restored` to `folder`. Existing contents are kept in
/// `NAME.older-N`.
fn install_restored(
    restored: &Path,
    folder: &Path,
    name: &str,
    notify: impl Fn(&str),
) -> io::Result<()> {
    corrections::carry_over(folder, restored)?;
    let _ = fs::remove_file(folder.join(LOCK));
    if folder.exists() && fs::remove_dir(folder).is_err() {
        let mut names = (1..).map(|n| folder.with_file_name(format!("{name}.older-{n}")));
        let older = names.find(|older| !older.exists()).unwrap_or_default();
        fs::rename(folder, &older)?;
        notify(&format!(
            "the previous folder was moved to {}",
            older.display()
        ));
    }
    fs::rename(restored, folder)
}
