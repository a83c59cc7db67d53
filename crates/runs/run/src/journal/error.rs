//! Journal errors. The messages tell the user how to recover.

use std::path::Path;

use tina_config::{Mutability, SettingChange};

use super::SCHEMA_VERSION;

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The file is corrupted.
    #[error("{0}")]
    Damaged(String),
    /// The run can't be resumed with this config or dataset.
    #[error("{message}")]
    Changed {
        message: String,
        /// Whether a fork of the run may have these changes.
        can_fork: bool,
    },
    #[error("{0}")]
    Other(String),
}

impl JournalError {
    /// Wraps an SQLite error for the database at `path`.
    pub(super) fn sqlite(path: &Path, source: &rusqlite::Error) -> Self {
        use rusqlite::ErrorCode as Code;
        let code = source.sqlite_error().map(|error| error.extended_code.get());
        let path_shown = path.display();
        match source.sqlite_error_code() {
            Some(Code::DatabaseCorrupt | Code::NotADatabase) => Self::damaged(path, source),
            Some(Code::SystemIoFailure) if code == Some(rusqlite::ffi::SQLITE_IOERR_SHORT_READ) => {
                Self::damaged(path, &"the file is truncated")
            }
            Some(Code::DiskFull) => Self::Other(format!(
                "journal {path_shown}: the disk is full. Nothing that was acknowledged is lost: \
                 free some space, then continue with --resume"
            )),
            _ => Self::Other(format!("journal {path_shown}: {source}")),
        }
    }

    pub(super) fn damaged(path: &Path, what: &dyn std::fmt::Display) -> Self {
        Self::Damaged(format!(
            "journal {} is damaged: {what}. It has not been used or modified. Restore a backup \
             (and remove the -wal and -shm files next to it), or start a new run (another \
             run.name, or --overwrite). The run's adapters and checkpoints are separate files",
            path.display()
        ))
    }

    /// Creates the error for a journal whose schema version is unsupported.
    pub(super) fn unsupported_schema(path: &Path, found: &str) -> Self {
        Self::Other(format!(
            "journal {} has schema {found}, which this program can't read (it writes schema {SCHEMA_VERSION}): use the \
             version of tina that wrote it, or a newer one",
            path.display()
        ))
    }

    pub(super) fn config_mismatch(path: &Path, differences: &[SettingChange]) -> Self {
        let lines: Vec<String> = differences.iter().map(|one| format!("  {one}")).collect();
        let is_allowed = |change: &SettingChange| change.rule().allowed != Mutability::Never;
        Self::Changed {
            message: format!(
                "journal {} was created with a different config; it differs in\n{}\nRestore the old \
                 values, or start a new run (another run.name, or --overwrite)",
                path.display(),
                lines.join("\n")
            ),
            can_fork: differences.iter().all(is_allowed),
        }
    }

    pub(super) fn dataset_mismatch(path: &Path) -> Self {
        Self::Changed {
            message: format!(
                "journal {} was created with a different dataset: data.source, data.held_out_source, \
                 sft.source, the tokenizer or the chat template has changed, so the stored completions no longer match the prompts. \
                 Restore the old files, or start a new run (another run.name, or --overwrite)",
                path.display()
            ),
            can_fork: true,
        }
    }

    pub(super) fn thread_ended() -> Self {
        Self::Other("the journal's thread ended".to_owned())
    }
}
