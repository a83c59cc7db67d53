//! Creates, upgrades, verifies and commits to the journal's database on the writer thread. The SQL
//! for each write is in `write`.

use std::{ops::Deref, path::Path, time::Duration};

use rusqlite::{Connection, OpenFlags, Transaction, backup::Backup};

use super::{
    JournalError, JournalReader, JournalWrite, SCHEMA, SCHEMA_VERSION,
    write::{apply, delete_rounds, set_meta},
};
use crate::upgrade;

/// On a network file system a commit waits for all readers. A fork reads for as long as it takes to copy
/// the journal, which must delay its parent, but not end it. The GPUs are paid meanwhile, so a reader that
/// is suspended mustn't hold the run for long.
const SHARED_PATIENCE: Duration = Duration::from_mins(10);
const LOCAL_PATIENCE: Duration = Duration::from_secs(5);

/// A journal that is open for writing.
pub(super) struct JournalWriter(JournalReader);

impl Deref for JournalWriter {
    type Target = JournalReader;

    fn deref(&self) -> &JournalReader {
        &self.0
    }
}

/// Whether the file is on a network file system, where other machines may have it open too.
fn is_shared(path: &Path) -> bool {
    /// The `statfs` magic numbers of NFS, SMB, CIFS, Lustre, Ceph, GPFS, BeeGFS, AFS, OrangeFS and
    /// FUSE.
    #[cfg(target_os = "linux")]
    const SHARED: [u32; 10] = [
        0x6969,
        0xfe53_4d42,
        0xff53_4d42,
        0x0bd0_0bd0,
        0x00c3_6400,
        0x4750_4653,
        0x1983_0326,
        0x5346_414f,
        0x2003_0528,
        0x6573_5546,
    ];
    #[cfg(target_os = "linux")]
    return rustix::fs::statfs(path).is_ok_and(|found| SHARED.contains(&(found.f_type as u32)));
    #[cfg(not(target_os = "linux"))]
    return path.as_os_str().is_empty();
}

/// Copies a consistent snapshot of a database.
pub(super) fn copy(from: &Path, to: &Path) -> rusqlite::Result<()> {
    let from = Connection::open_with_flags(from, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    from.busy_timeout(Duration::from_secs(60))?;
    copy_from(&from, to)
}

pub(super) fn copy_from(from: &Connection, to: &Path) -> rusqlite::Result<()> {
    let mut to = Connection::open(to)?;
    to.pragma_update(None, "synchronous", "OFF")?;
    // Copy all pages in a single SQLite backup step. With several steps, a concurrent write would
    // restart the copy.
    let pause = Duration::from_millis(100);
    Backup::new(from, &mut to)?.run_to_completion(i32::MAX, pause, None)
}

type Result<T> = std::result::Result<T, JournalError>;

impl JournalWriter {
    /// Opens the journal at `path` for writing. Returns `None` if it is missing or uninitialized.
    pub(super) fn open(path: &Path) -> Result<Option<Self>> {
        if !path.exists() {
            return Ok(None);
        }
        Ok(Self::connect(path, is_shared(path))?
            .0
            .if_initialized()?
            .map(Self))
    }

    pub(super) fn create(path: &Path, run_id: &str, config: &str, problems: &str) -> Result<Self> {
        let mut store = Self::connect(path, is_shared(path))?;
        store.transaction(|write| {
            write.execute_batch(SCHEMA)?;
            set_meta(write, "schema", &SCHEMA_VERSION.to_string())?;
            set_meta(write, "run_id", run_id)?;
            set_meta(write, "config", config)?;
            set_meta(write, "problems", problems)
        })?;
        Ok(store)
    }

    /// Opens the database for writing. `shared` means that the file is on a network file system,
    /// where other machines may read it too.
    pub(super) fn connect(path: &Path, shared: bool) -> Result<Self> {
        let fail = |source| JournalError::sqlite(path, &source);
        let db = Connection::open(path).map_err(fail)?;
        // A write-ahead log needs shared memory, so it only works on one machine. Without it, the
        // writer has to wait for readers.
        let (log, synchronous, patience) = if shared {
            ("TRUNCATE", "FULL", SHARED_PATIENCE)
        } else {
            ("WAL", "NORMAL", LOCAL_PATIENCE)
        };
        db.busy_timeout(patience).map_err(fail)?;
        db.pragma_update(None, "journal_mode", log).map_err(fail)?;
        db.pragma_update(None, "synchronous", synchronous)
            .map_err(fail)?;
        Ok(Self(JournalReader::new(path, db)))
    }

    /// Runs `write` in a transaction.
    pub(super) fn transaction(
        &mut self,
        write: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<()>,
    ) -> Result<()> {
        let run = |db: &mut Connection| {
            let transaction = db.transaction()?;
            write(&transaction)?;
            transaction.commit()
        };
        let done = run(&mut self.0.db);
        self.wrap(done)
    }

    /// Stores what readers get from [`crate::upgrade`], in a single transaction.
    pub(super) fn upgrade(&mut self) -> Result<()> {
        let from = self.schema;
        let fingerprint = upgrade::config::text(&self.stored_fingerprint()?, self.folder());
        if from == SCHEMA_VERSION && fingerprint.is_none() {
            return Ok(());
        }

        self.transaction(|write| {
            upgrade::schema::upgrade(write, from)?;
            if let Some(fingerprint) = &fingerprint {
                set_meta(write, "config", fingerprint)?;
            }
            set_meta(write, "schema", &SCHEMA_VERSION.to_string())
        })?;
        self.0.schema = SCHEMA_VERSION;
        Ok(())
    }

    pub(super) fn commit(&mut self, writes: &[JournalWrite]) -> Result<()> {
        self.transaction(|db| writes.iter().try_for_each(|write| apply(db, write)))
    }

    /// Simulates a full disk by limiting the database to `more` additional pages.
    #[cfg(test)]
    pub(super) fn limit(&self, more: u32) {
        let pages: u32 = self.value("PRAGMA page_count").unwrap_or(0);
        let limited = format!("PRAGMA max_page_count = {}", pages.saturating_add(more));
        assert!(self.db.query_row(&limited, [], |_| Ok(())).is_ok());
    }

    /// Stores another dataset's digest, and deletes all unfinished steps and evaluations.
    pub(super) fn switch_dataset(&mut self, digest: &str) -> Result<()> {
        let first = self.first_unfinished_round()?;
        self.transaction(|write| {
            delete_rounds(write, first)?;
            set_meta(write, "problems", digest)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn on_a_network_file_system_a_commit_outwaits_the_copy_of_a_fork() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("run.db");
        drop(JournalWriter::create(&path, "run-1", "", "").unwrap());
        let mut writer = JournalWriter::connect(&path, true).unwrap();
        let milliseconds: u32 = writer.value("PRAGMA busy_timeout").unwrap();
        assert_eq!(milliseconds, 600_000);

        let reader = JournalReader::open(&path).unwrap().unwrap();
        let write = [JournalWrite::ProgramDigests("new".to_owned())];
        let committing = thread::spawn(move || writer.commit(&write));
        reader.copy_to(&folder.path().join("fork.db")).unwrap();
        assert!(!committing.is_finished());

        drop(reader);
        committing.join().unwrap().unwrap();
        let reader = JournalReader::open(&path).unwrap().unwrap();
        assert_eq!(reader.program_digests().unwrap(), "new");
    }
}
