//! Keeps a server in step with its run's folder. If `--overwrite` replaces the run, the new adapters
//! need the new run's base model and prompt format, so both are loaded again.

use std::{
    error::Error,
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use tina_run::{
    RunIdentity,
    folder::CONFIG_FILE,
    journal::JournalError,
    open::{Overrides, Run},
    provenance::Provenance,
};

use crate::ServedModel;

/// The failure of a loader, which the caller of this crate supplies.
pub(crate) type LoadError = Box<dyn Error + Send + Sync>;

/// Why the followed folder has no run to serve.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FolderError {
    #[error("{0} has no run at the moment; if it was moved, serve it from its new place")]
    NoRun(PathBuf),
    #[error(transparent)]
    Journal(#[from] JournalError),
}

/// Loads whichever run is in the folder now. It blocks.
type Reload = Arc<dyn Fn() -> Result<ServedModel, LoadError> + Send + Sync>;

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
    pub(crate) fn identity_now(&self) -> Result<RunIdentity, FolderError> {
        if !self.folder.join(CONFIG_FILE).exists() {
            return Err(FolderError::NoRun(self.folder.clone()));
        }
        Ok(RunIdentity::read(&self.folder)?)
    }

    /// Verifies the adapter in `folder` as every other command does. It must also belong to the loaded
    /// run, which may be replaced while a request waits for an engine. This function blocks.
    pub(crate) fn check_adapter(
        &self,
        folder: &Path,
        weights: &[u8],
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        if let Some(loaded) = &self.identity.run_id
            && let Some(adapter) = Provenance::read(folder, weights)?
            && adapter.run_id != *loaded
        {
            return Err(format!(
                "the adapter belongs to the run {}, which isn't the one that was loaded; try again, or serve \
                 that run's own folder",
                adapter.run_id
            )
            .into());
        }
        let run = Run::open(&self.folder, Overrides::default())?;
        run.adapter(&std::path::absolute(folder)?.to_string_lossy())?;
        Ok(())
    }
}
