//! Keeps the adapter of `teacher.adapter` in the run's folder. `RUN@best` and `RUN@latest` move while
//! their run trains, and the adapter that they named may be deleted.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
};

use tina_base::digest::{hex, sha256};
use tina_model_files::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, LongerContext};

use crate::{
    atomic::replace_folder,
    folder::{FolderError, TEACHER_ADAPTER},
    links::LINKS,
    provenance::{PROVENANCE_FILE, Provenance, ProvenanceError},
};

/// The files of the adapter, as they were at one moment.
pub struct TeacherAdapter {
    config: Vec<u8>,
    weights: Vec<u8>,
    provenance: Option<Vec<u8>>,
    pub digest: String,
}

impl fmt::Debug for TeacherAdapter {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.digest.fmt(out)
    }
}

impl TeacherAdapter {
    /// Returns `None` if this machine lacks the files, which only the learner needs.
    pub fn read(folder: &Path) -> Option<Self> {
        let folder = folder.canonicalize().ok()?;
        let weights = fs::read(folder.join(ADAPTER_WEIGHTS)).ok()?;
        Some(Self {
            config: fs::read(folder.join(ADAPTER_CONFIG)).ok()?,
            provenance: fs::read(folder.join(PROVENANCE_FILE)).ok(),
            digest: hex(&sha256(&weights)),
            weights,
        })
    }

    /// A copy that the run already has stays as it is, if it has these weights. This function blocks.
    pub fn keep_in(&self, run_dir: &Path) -> Result<(), FolderError> {
        let copy = run_dir.join(TEACHER_ADAPTER);
        if Self::read(&copy).is_some_and(|kept| kept.digest == self.digest) {
            return Ok(());
        }
        let mut files = vec![
            (ADAPTER_CONFIG, &*self.config),
            (ADAPTER_WEIGHTS, &*self.weights),
        ];
        files.extend(
            self.provenance
                .as_deref()
                .map(|json| (PROVENANCE_FILE, json)),
        );
        replace_folder(&copy, &files).map_err(|error| FolderError::file(&copy, &error))
    }
}

/// Returns the context of the teacher's model. That is the run's own, unless the teacher's `adapter` says
/// that it was trained with another RoPE.
pub fn teacher_context(
    adapter: Option<&Path>,
    of_run: Option<LongerContext>,
) -> Result<Option<LongerContext>, ProvenanceError> {
    let Some(adapter) = adapter else {
        return Ok(of_run);
    };
    let trained = Provenance::context_in(adapter, of_run)?;
    if !LongerContext::have_same_rope(trained, of_run) {
        return Ok(trained);
    }
    // Without scaling, a context only limits the length.
    let contexts = trained.into_iter().chain(of_run);
    Ok(contexts.max_by_key(|context| context.tokens))
}

/// Returns the copy in `run_dir`, if a resume should use it in place of `given`. That is so if `given` is
/// the link that the run has resolved, `begun_with`, or if the adapter has been deleted since.
pub fn copy_for_resume(run_dir: &Path, begun_with: &Path, given: &Path) -> Option<PathBuf> {
    // The project may have moved, so only `NAME/adapters/LINK` is compared.
    let end = |path: &Path| PathBuf::from_iter(path.iter().rev().take(3));
    let is_link = LINKS.iter().any(|link| given.ends_with(link));
    let is_resolved = end(given) == end(begun_with) && (is_link || !given.exists());

    let copy = run_dir.join(TEACHER_ADAPTER);
    (is_resolved && copy.join(ADAPTER_WEIGHTS).is_file()).then_some(copy)
}
