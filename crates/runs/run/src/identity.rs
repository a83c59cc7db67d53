//! Tells a run from another one that has replaced it in the same folder.

use std::path::Path;

use crate::{
    folder::JOURNAL_FILE,
    journal::{JournalError, JournalReader},
};

/// The default is the identity of a folder without a journal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunIdentity {
    /// The run's id, which stays the same when the run is resumed, moved or copied.
    pub run_id: Option<String>,
    /// The digest of the base model, once a learner has loaded it.
    pub model_digest: Option<String>,
}

impl RunIdentity {
    pub fn read(run_dir: &Path) -> Result<Self, JournalError> {
        Self::from_journal(JournalReader::open(&run_dir.join(JOURNAL_FILE))?.as_ref())
    }

    pub fn from_journal(journal: Option<&JournalReader>) -> Result<Self, JournalError> {
        let Some(journal) = journal else {
            return Ok(Self::default());
        };
        Ok(Self {
            run_id: Some(journal.run_id()?),
            model_digest: journal.model_digest()?,
        })
    }
}
