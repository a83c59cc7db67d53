//! Keeps a server in step with its run's folder. If `--overwrite` replaces the run, the new adapters
//! need the new run's base model and prompt format, so both are loaded again.

use std::{
    error::Error,
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError, Weak},
};

use tina_model::{Decoder, LongerContext};
use tina_run::{
    RunIdentity,
    adapters::AdapterLease,
    folder::CONFIG_FILE,
    journal::JournalError,
    open::{Overrides, Run, RunAdapter},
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

/// Loads the run's model with the context of this adapter. It blocks.
type LoadDecoder = Arc<dyn Fn(&RunAdapter) -> Result<Decoder, LoadError> + Send + Sync>;

/// The run from which a [`ServedModel`] was loaded.
#[derive(Clone)]
pub struct FollowedRun {
    pub folder: PathBuf,
    pub identity: RunIdentity,
    pub reload: Reload,
    pub other_contexts: Arc<OtherContexts>,
    /// This keeps the adapter that the server was started for.
    pub lease: Option<Arc<AdapterLease>>,
}

/// The models for adapters that were trained with another RoPE than the served model has, as a fork's
/// inherited ones may be. Each is loaded while an engine uses it.
pub struct OtherContexts {
    served: Option<LongerContext>,
    load: LoadDecoder,
    loaded: Mutex<Vec<(Option<LongerContext>, Weak<Decoder>)>>,
}

impl OtherContexts {
    pub fn new(served: Option<LongerContext>, load: LoadDecoder) -> Self {
        Self {
            served,
            load,
            loaded: Mutex::default(),
        }
    }

    /// Returns `None` if the served model suits the adapter.
    fn decoder(&self, run: &Run, adapter: &RunAdapter) -> Result<Option<Arc<Decoder>>, LoadError> {
        let context = run.context_of(adapter)?;
        if LongerContext::have_same_rope(context, self.served) {
            return Ok(None);
        }

        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        loaded.retain(|(_, decoder)| decoder.strong_count() > 0);
        let known = loaded.iter().find(|(other, _)| *other == context);
        if let Some(decoder) = known.and_then(|(_, decoder)| decoder.upgrade()) {
            return Ok(Some(decoder));
        }
        let decoder = Arc::new((self.load)(adapter)?);
        loaded.push((context, Arc::downgrade(&decoder)));
        Ok(Some(decoder))
    }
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
    /// run, which may be replaced while a request waits for an engine. Returns the adapter's own model, if the
    /// served one doesn't suit it. This function blocks.
    pub(crate) fn open_adapter(
        &self,
        folder: &Path,
        weights: &[u8],
    ) -> Result<Option<Arc<Decoder>>, LoadError> {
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
        let adapter = run.adapter(&std::path::absolute(folder)?.to_string_lossy())?;
        self.other_contexts.decoder(&run, &adapter)
    }
}
