//! Tells from a run's folder whether the run is in progress, how to reach it, and why it ended. An
//! attempt is one start of the coordinator: the first, or a resume.
//!
//! A coordinator holds the folder's lock, which the kernel releases however the process ends. Some
//! shared file systems don't show locks to other machines. There, a run is taken for killed once
//! its journal has been silent for a minute.

use std::{
    fs, io,
    path::Path,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};
use tina_base::{atomic_file::replace_file, host};
use tina_config::RunConfig;
use tina_results::summary::has_stopped_improving;

use crate::{
    EndReason, RunIdentity, StopCause,
    folder::{ADDRESS_FILE, JOURNAL_FILE, LOCK, is_locked_by_coordinator},
    journal::{JournalError, JournalReader},
    messages,
};

pub const ATTEMPT_FILE: &str = "attempt.json";

/// A live coordinator writes to its journal at least every ten seconds.
const SILENCE: Duration = Duration::from_secs(60);

/// The record of a run's latest attempt.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// This repeats the journal's id, because other machines can't safely open a live journal.
    run_id: String,
    /// Processes with the same boot id share a kernel, so they see each other's locks.
    boot_id: Option<String>,
    /// This stays `None` if the coordinator is killed.
    end: Option<EndReason>,
}

impl Attempt {
    /// Records that a coordinator has started on the run, and forgets how the last attempt ended.
    pub fn begin(run_dir: &Path, run_id: &str) -> Self {
        let attempt = Self {
            run_id: run_id.to_owned(),
            boot_id: boot_id(),
            end: None,
        };
        messages::forget_failure(run_dir);
        attempt.write(run_dir);
        attempt
    }

    pub fn end(&self, run_dir: &Path, reason: &EndReason) {
        if let Some(error) = reason.error() {
            messages::record_failure(run_dir, error);
        }
        let ended = Self {
            end: Some(reason.clone()),
            ..self.clone()
        };
        ended.write(run_dir);
    }

    /// The run doesn't depend on its record. If the disk is full, the outdated one is removed, and
    /// readers infer how the run ended.
    fn write(&self, run_dir: &Path) {
        let path = run_dir.join(ATTEMPT_FILE);
        let json = serde_json::to_string(self).map_err(io::Error::from);
        if let Err(error) = json.and_then(|json| replace_file(&path, json + "\n")) {
            tracing::info!("{} can't be written: {error}", path.display());
            let _ = fs::remove_file(&path);
        }
    }

    fn read(run_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(run_dir.join(ATTEMPT_FILE)).ok()?).ok()
    }

    fn ran_on_this_kernel(&self) -> bool {
        self.boot_id.is_some() && self.boot_id == boot_id()
    }
}

fn boot_id() -> Option<String> {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(text.trim().to_owned())
}

/// Returns the id of the run in a folder, or `None` if no run has begun there.
pub fn run_id(run_dir: &Path) -> Result<Option<String>, JournalError> {
    match Attempt::read(run_dir) {
        Some(attempt) => Ok(Some(attempt.run_id)),
        None => Ok(RunIdentity::read(run_dir)?.run_id),
    }
}

/// Returns the address of the run's coordinator, or `None` if there certainly is none. The address
/// may still be stale, so calls to it must name the [`run_id`].
pub fn coordinator_address(run_dir: &Path) -> Option<String> {
    let text = fs::read_to_string(run_dir.join(ADDRESS_FILE)).ok()?;
    let address = text.trim();
    // A run of the Tinker API has an empty file.
    if address.is_empty() {
        return None;
    }

    // A copy of a live run has the original's id and address, but not its lock.
    let is_local = host::is_loopback(address)
        || Attempt::read(run_dir).is_some_and(|attempt| attempt.ran_on_this_kernel());
    if is_local && !is_locked_by_coordinator(run_dir) {
        return None;
    }
    Some(address.to_owned())
}

/// Returns why the run ended, or `None` while it is in progress.
pub fn end_reason(
    run_dir: &Path,
    journal: &JournalReader,
    config: Option<&RunConfig>,
) -> Result<Option<EndReason>, JournalError> {
    // The lock is checked first, because a coordinator records its end before it releases that.
    if is_locked_by_coordinator(run_dir) {
        return Ok(None);
    }
    let run_id = journal.run_id()?;
    let attempt = match Attempt::read(run_dir) {
        Some(attempt) if attempt.run_id == run_id => attempt,
        _ => return infer_end(run_dir, journal, config),
    };

    if attempt.end.is_some() {
        return Ok(attempt.end);
    }
    let is_gone = attempt.ran_on_this_kernel() || journal_age(run_dir) >= SILENCE;
    Ok(is_gone.then_some(EndReason::Killed))
}

/// Infers the end of a run that has no record, such as one of the Tinker API, or
/// one that was restored from `run.store`.
fn infer_end(
    run_dir: &Path,
    journal: &JournalReader,
    config: Option<&RunConfig>,
) -> Result<Option<EndReason>, JournalError> {
    let has_address = run_dir.join(ADDRESS_FILE).exists();
    // The Tinker API has no lock, so only silence shows that it is gone.
    let is_abandoned = run_dir.join(LOCK).exists() && coordinator_address(run_dir).is_none();
    if has_address && !is_abandoned && journal_age(run_dir) < SILENCE {
        return Ok(None);
    }
    if let Some(error) = messages::failure(run_dir) {
        return Ok(Some(EndReason::Failed(error)));
    }
    // A run of the Tinker API plans no steps, so it counts as finished at any step.
    let Some(config) = config else {
        return Ok(Some(EndReason::Finished));
    };

    Ok(Some(if journal.steps_done()? >= config.run.steps {
        EndReason::Finished
    } else if has_address {
        EndReason::Killed
    } else if has_stopped_improving(&journal.evals()?, config) {
        EndReason::Patience
    } else {
        EndReason::Stopped(StopCause::Unknown)
    }))
}

/// Returns the time since the run last wrote to its journal.
#[allow(
    clippy::disallowed_methods,
    reason = "file timestamps use the wall clock"
)]
pub fn journal_age(run_dir: &Path) -> Duration {
    // Empty files are ignored, because merely reading the SQLite database can create an empty
    // write-ahead log (WAL) file.
    let written = |name: &str| {
        let file = fs::metadata(run_dir.join(name)).ok()?;
        if file.len() == 0 {
            return None;
        }
        file.modified().ok()
    };
    let newest = written(JOURNAL_FILE).max(written("run.db-wal"));
    let since = newest.and_then(|newest| SystemTime::now().duration_since(newest).ok());
    since.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::{fs::File, thread};

    use super::*;
    use crate::{
        folder::{LockHolder, lock},
        journal::Journal,
    };

    async fn folder_with_journal() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let opened = Journal::open(&folder.path().join(JOURNAL_FILE), "", "", "a-1", |_| ());
        opened.unwrap().0.close().await;
        folder
    }

    fn end_of(run_dir: &Path) -> Option<EndReason> {
        let journal = JournalReader::open(&run_dir.join(JOURNAL_FILE));
        end_reason(run_dir, &journal.unwrap().unwrap(), None).unwrap()
    }

    #[tokio::test]
    async fn without_a_visible_lock_a_run_on_another_machine_lives_until_it_falls_silent() {
        let folder = folder_with_journal().await;
        let run_dir = folder.path();
        let mut attempt = Attempt::begin(run_dir, "a-1");
        attempt.boot_id = Some("elsewhere".to_owned());
        attempt.write(run_dir);
        fs::write(run_dir.join(ADDRESS_FILE), "node7:7461\n").unwrap();
        assert_eq!(end_of(run_dir), None);

        let journal = File::open(run_dir.join(JOURNAL_FILE)).unwrap();
        journal.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_eq!(end_of(run_dir), Some(EndReason::Killed));
        // The clocks may differ, so the coordinator is still worth a call.
        assert_eq!(coordinator_address(run_dir).unwrap(), "node7:7461");
    }

    #[tokio::test]
    async fn only_a_coordinator_s_lock_makes_an_ended_run_a_running_one() {
        let folder = folder_with_journal().await;
        let run_dir = folder.path();
        Attempt::begin(run_dir, "a-1").end(run_dir, &EndReason::TimeLimit);
        let improving = lock(run_dir, LockHolder::Improve).unwrap();
        assert_eq!(end_of(run_dir), Some(EndReason::TimeLimit));
        drop(improving);
        let _resuming = lock(run_dir, LockHolder::Coordinator).unwrap();
        assert_eq!(end_of(run_dir), None);
    }

    #[test]
    fn looking_at_a_run_never_keeps_it_from_starting() {
        let folder = tempfile::tempdir().unwrap();
        let run_dir = folder.path();
        thread::scope(|scope| {
            let starting = scope.spawn(|| {
                for _ in 0..500 {
                    lock(run_dir, LockHolder::Coordinator).unwrap();
                }
            });
            while !starting.is_finished() {
                is_locked_by_coordinator(run_dir);
            }
        });
    }
}
