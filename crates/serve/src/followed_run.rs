//! Keeps a server in step with its run's folder. If `--overwrite` replaces the run, the new adapters
//! need the new run's base model and prompt format, so both are loaded again.

use std::{fmt, path::PathBuf, sync::Arc};

use tina_run_state::{RunIdentity, folder::CONFIG_FILE, provenance::Provenance};

use crate::ServedModel;

/// Loads whichever run is in the folder now. It blocks.
type Reload = Arc<dyn Fn() -> Result<ServedModel, String> + Send + Sync>;

/// The run from which a [`ServedModel`] was loaded.
#[derive(Clone)]
pub struct FollowedRun {
    pub folder: PathBuf,
    pub identity: RunIdentity,
    pub reload: Reload,
}

impl fmt::Debug for FollowedRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowedRun")
            .field("folder", &self.folder)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl FollowedRun {
    /// Returns the identity of the run that is in the folder now. This function blocks.
    pub(crate) fn identity_now(&self) -> Result<RunIdentity, String> {
        if !self.folder.join(CONFIG_FILE).exists() {
            return Err(format!(
                "{} has no run at the moment; if it was moved, serve it from its new place",
                self.folder.display()
            ));
        }
        RunIdentity::read(&self.folder).map_err(|error| error.to_string())
    }

    /// Fails for an adapter of another run, which a request can meet if the run is replaced while
    /// the request waits for an engine.
    pub(crate) fn check_adapter(&self, adapter: &Provenance) -> Result<(), String> {
        let run_id = self.identity.run_id.as_ref();
        if run_id.is_none_or(|id| *id == adapter.run_id) {
            return Ok(());
        }
        Err(format!(
            "the adapter belongs to the run {}, which isn't the one that was loaded; try again, or serve \
             that run's own folder",
            adapter.run_id
        ))
    }
}
