//! A fork is a new run that starts with another run's history up to some step.
//!
//! It gets the parent's journal, checkpoints and adapters, and from then on is an ordinary run that
//! resumes. `files` hands on the checkpoints and adapters.

mod files;

use std::{
    fmt, fs,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use tina_base::{atomic_file::move_into_place, digest::sha256};

use crate::{
    changes::Change,
    folder::{FolderError, JOURNAL_FILE},
    journal::{self, JournalReader, JournalWrite, RunHeader},
};

/// The fork's journal has this name until the fork is complete.
pub(crate) const UNFINISHED_JOURNAL: &str = ".forking.db";

/// The run and the step that a fork starts from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForkSource {
    pub folder: PathBuf,
    pub step: u64,
}

/// Returns the name of the run in `folder`, which may have been deleted.
pub fn parent_name(folder: &Path) -> String {
    let folder = std::path::absolute(folder).unwrap_or_default();
    let name = folder.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

impl ForkSource {
    pub fn name(&self) -> String {
        parent_name(&self.folder)
    }

    /// Opens the parent's journal, and checks that it has the step.
    pub fn open_journal(&self) -> Result<JournalReader, FolderError> {
        let refused = |reason: String| FolderError::new(format!("--from {self}: {reason}"));
        let Some(journal) = JournalReader::open(&self.folder.join(JOURNAL_FILE))? else {
            let reason = "there is no run in that folder; name one such as runs/NAME@STEP";
            return Err(refused(reason.to_owned()));
        };
        let steps = journal.steps_done()?;
        if self.step > steps {
            return Err(refused(format!("that run's last step is {steps}")));
        }
        if journal.adapter_digest(0)?.is_none() {
            let reason = "that run hasn't started training; start a new run instead";
            return Err(refused(reason.to_owned()));
        }
        Ok(journal)
    }

    /// Returns the steps for which the parent has a checkpoint, in order.
    pub fn checkpoints(&self, parent_id: &str) -> Vec<u64> {
        files::checkpoint_steps(&self.folder, parent_id)
    }

    /// Reads the weights that the fork starts from, if the parent has kept them undamaged, as an adapter
    /// or in a checkpoint.
    pub fn read_adapter(&self) -> Result<Option<Vec<u8>>, FolderError> {
        let journal = self.open_journal()?;
        let digest = journal.adapter_digest(self.step)?;
        let paths = files::adapter_files(self, &journal.run_id()?).into_iter();
        let mut found = paths.filter_map(|path| fs::read(path).ok());
        Ok(found.find(|bytes| Some(sha256(bytes)) == digest))
    }
}

impl fmt::Display for ForkSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}@{}", self.folder.display(), self.step)
    }
}

/// Fills the empty run folder `folder` with the parent's history, and applies `writes` to its journal.
/// The journal appears last, so a crash leaves either no run or a whole one. This function blocks.
pub fn create(
    source: &ForkSource,
    point: &ForkPoint,
    header: &RunHeader,
    writes: Vec<JournalWrite>,
    folder: &Path,
) -> Result<(), FolderError> {
    // The parent may be training. Its checkpoints are taken first, because it deletes old ones.
    files::inherit_checkpoints(source, &point.parent_id, folder, &header.run_id)?;
    let unfinished = folder.join(UNFINISHED_JOURNAL);
    copy_journal(source, point, &unfinished)?;
    let evals = journal::turn_into_fork(&unfinished, point, header, writes)?;
    files::inherit_adapters(source, folder, &header.run_id, &evals)?;
    files::inherit_corrections(source, folder)?;

    let journal = folder.join(JOURNAL_FILE);
    move_into_place(&unfinished, &journal).map_err(|error| FolderError::file(&journal, &error))
}

/// Where a run was forked. The journal stores this as JSON with these field names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkPoint {
    /// The parent's name.
    pub parent: String,
    pub parent_id: String,
    /// The last step that was inherited from the parent.
    pub step: u64,
    /// What the later steps do otherwise.
    #[serde(deserialize_with = "crate::upgrade::fork_changes::deserialize")]
    pub changes: Vec<Change>,
}

impl fmt::Display for ForkPoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "forked from {} after step {}", self.parent, self.step)?;
        if self.changes.is_empty() {
            return write!(out, ", without changes");
        }
        let changes = Vec::from_iter(self.changes.iter().map(Change::to_string));
        write!(out, " ({})", changes.join("; "))
    }
}

/// On a network file system the parent can't commit while it has a reader, so all further work is done
/// on the copy.
fn copy_journal(source: &ForkSource, point: &ForkPoint, to: &Path) -> Result<(), FolderError> {
    let parent = source.open_journal()?;
    if parent.run_id()? != point.parent_id {
        return Err(FolderError::new(format!(
            "--from {source}: that run has just been replaced by another one; repeat the command"
        )));
    }
    Ok(parent.copy_to(to)?)
}
