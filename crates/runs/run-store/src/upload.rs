//! The background task that uploads snapshots while training continues. Anything recorded during an
//! upload goes into the next snapshot.

use std::{collections::BTreeSet, ffi::OsString, fs, io, path::Path, sync::Arc, time::Duration};

use tina_base::{host, threads};
use tina_config::RunConfig;
use tina_remote_store::{PreviousSnapshot, SnapshotWriter, StoreError};
use tina_run::{
    folder::{CHECKPOINTS, CORRECTIONS_FILE, FolderError, JOURNAL_FILE, STAGING},
    journal::{Journal, JournalReader},
};
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::{
    RunStoreError, claim::forget_overwritten_run, corrections, open,
    restore::has_unknown_improvement, snapshot::take_snapshot,
};

/// The delay before a failed upload is retried, and the maximum pause between two uploads.
const RETRY: Duration = Duration::from_secs(30);
/// How often the uploader looks for a new checkpoint. The learner writes one after it has reported its
/// step, so the step's own snapshot may lack it.
const CHECKPOINT_POLL: Duration = Duration::from_millis(500);

/// Uploads a run to `run.store` in the background.
#[derive(Debug)]
pub struct StoreUploader {
    changed: Arc<Notify>,
    end: CancellationToken,
    task: JoinHandle<Option<String>>,
}

impl StoreUploader {
    /// Uploads the current state, and a new snapshot after each call to [`StoreUploader::save`].
    pub fn start(mut upload: UploadTask) -> Self {
        let changed = Arc::new(Notify::new());
        let end = CancellationToken::new();
        changed.notify_one();
        let changes = changed.clone();
        let ends = end.clone();
        let task = tokio::spawn(async move { upload.run(&changes, &ends).await });
        Self { changed, end, task }
    }

    pub fn save(&self) {
        self.changed.notify_one();
    }

    /// Uploads the final snapshot, unless `at_once` is set. Returns the error if that upload fails.
    pub async fn close(self, at_once: bool) -> Option<String> {
        if at_once {
            self.task.abort();
            return None;
        }
        self.end.cancel();
        let ended = self.task.await;
        ended.unwrap_or_else(|error| Some(error.to_string()))
    }
}

/// The state of a [`StoreUploader`]'s background task: the run to upload and the functions that
/// report errors.
pub struct UploadTask {
    pub saver: SnapshotWriter,
    pub folder: Arc<Path>,
    pub run_id: String,
    pub journal: Journal,
    /// This receives messages for the user.
    pub notify: Box<dyn Fn(String) + Send + Sync>,
    /// This is called if another machine has taken the run over, which must end it here.
    pub on_takeover: Box<dyn Fn(RunStoreError) + Send + Sync>,
}

impl UploadTask {
    async fn run(&mut self, changed: &Notify, end: &CancellationToken) -> Option<String> {
        let mut failing = false;
        let mut pause = Duration::ZERO;
        let mut checkpoints = BTreeSet::new();

        loop {
            let wanted = async {
                sleep(pause).await;
                if !failing {
                    tokio::select! {
                        () = changed.notified() => {}
                        () = other_checkpoints(&self.folder, &checkpoints) => {}
                    }
                }
            };
            tokio::select! {
                biased;
                () = end.cancelled() => {}
                () = wanted => {}
            }
            checkpoints = checkpoint_names(&self.folder);
            let began = Instant::now();
            let is_last = end.is_cancelled();
            let error = match self.save().await {
                Err(error @ RunStoreError::Store(StoreError::Taken { .. })) => {
                    let message = error.to_string();
                    (self.on_takeover)(error);
                    return Some(message);
                }
                saved => saved.err().map(|error| error.to_string()),
            };
            if is_last {
                return error;
            }
            let note = match &error {
                Some(error) if !failing => Some(format!(
                    "the run continues, but can't be saved to run.store at the moment: {error}"
                )),
                None if failing => Some(
                    "uploads have recovered: run.store has the run's latest state again".to_owned(),
                ),
                _ => None,
            };
            if let Some(note) = note {
                tracing::info!("warning: {note}");
                (self.notify)(note);
            }
            failing = error.is_some();
            // An upload reads the run's whole database, which may be large. Pause long enough that
            // uploading takes at most 20 % of the wall-clock time.
            pause = if failing {
                RETRY
            } else {
                RETRY.min(4 * began.elapsed())
            };
        }
    }

    async fn save(&mut self) -> Result<(), RunStoreError> {
        self.journal.flush().await?;
        if self.would_replace_trained_run().await? {
            return Ok(());
        }

        save_snapshot(&mut self.saver, &self.folder, &self.run_id).await?;
        if self.saver.overwritten_run.take().is_some() {
            forget_overwritten_run(&self.folder);
        }
        Ok(())
    }

    /// The store may have the only copy of an overwritten run. Like the local one, it stays until its
    /// successor has completed a step.
    async fn would_replace_trained_run(&self) -> Result<bool, RunStoreError> {
        if self.saver.overwritten_run.is_none()
            || self.journal.read(JournalReader::own_steps).await? > 0
        {
            return Ok(false);
        }
        let stored = self.saver.store.latest().await?;
        Ok(stored.is_some_and(|stored| stored.run_id != self.run_id && stored.step > 0))
    }
}

/// Uploads a run that isn't training, if `config` has a store. The caller must hold the lock of `folder`.
///
/// # Errors
/// Fails if the store is unreachable, or has another run or a newer state of this one.
pub async fn save_idle_run(config: &RunConfig, folder: &Path) -> Result<(), RunStoreError> {
    let Some(store) = open(config)? else {
        return Ok(());
    };
    let (run_id, steps) = match JournalReader::open(&folder.join(JOURNAL_FILE))? {
        Some(journal) => (journal.run_id()?, journal.steps_done()?),
        None => return Ok(()),
    };

    let stored = store.latest().await?;
    if let Some(stored) = &stored {
        let store = store.place().to_owned();
        if stored.run_id != run_id {
            let folder = folder.to_owned();
            return Err(RunStoreError::OtherRun { store, folder });
        }
        if stored.step > steps
            || stored.step == steps && has_unknown_improvement(stored, folder, |_| ())
        {
            return Err(RunStoreError::Outdated { store });
        }
    }

    let writer = format!("{} (process {})", host::address(), std::process::id());
    let mut saver = SnapshotWriter::new(Arc::new(store), writer, PreviousSnapshot::from(&stored));
    save_snapshot(&mut saver, folder, &run_id).await
}

async fn save_snapshot(
    saver: &mut SnapshotWriter,
    folder: &Path,
    run_id: &str,
) -> Result<(), RunStoreError> {
    let in_folder = |error: io::Error| FolderError::file(folder, &error);
    // After the first snapshot, no other machine can save without ending this run.
    if !saver.has_saved()
        && let Some(state) = saver.store.latest().await?
        && state.run_id == run_id
        && let Some(stored) = saver.store.read_file(&state, CORRECTIONS_FILE).await?
    {
        corrections::take_stored(folder, &stored).map_err(in_folder)?;
    }

    let stage = folder.join(STAGING);
    let (from, to) = (folder.to_owned(), stage.clone());
    let steps = threads::run_blocking(move || take_snapshot(&from, &to)).await??;
    let saved = match saver.save(&stage, run_id, steps).await {
        Ok(()) => corrections::mark_stored(folder, &stage).map_err(|error| in_folder(error).into()),
        Err(error) => Err(error.into()),
    };
    let _ = fs::remove_dir_all(&stage); // The next snapshot retries the cleanup.
    saved
}

fn checkpoint_names(folder: &Path) -> BTreeSet<OsString> {
    let entries = fs::read_dir(folder.join(CHECKPOINTS)).into_iter().flatten();
    let names = entries.flatten().map(|entry| entry.file_name());
    // Hidden entries are still being written.
    names
        .filter(|name| !name.to_string_lossy().starts_with('.'))
        .collect()
}

/// Waits until the run has other checkpoints than the `uploaded` ones.
async fn other_checkpoints(folder: &Path, uploaded: &BTreeSet<OsString>) {
    while checkpoint_names(folder) == *uploaded {
        sleep(CHECKPOINT_POLL).await;
    }
}
