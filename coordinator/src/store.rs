//! Uploads the run directory to `run.store` and restores it from there, so that a run survives the
//! loss of this machine.
//!
//! A background task uploads snapshots while training continues. Anything recorded during an upload
//! goes into the next snapshot. Each snapshot is a directory of hard links, so it stays consistent
//! however long the upload takes.

use std::{collections::BTreeSet, ffi::OsString, fs, io, path::Path, sync::Arc, time::Duration};

use tina_base::{host, threads};
use tina_config::RunConfig;
use tina_remote_store::{Manifest, PreviousSnapshot, SnapshotWriter, Store, StoreError};
use tina_run::{
    atomic::{link_or_copy, remove_folder},
    folder::{
        ADAPTERS, CHAT_TEMPLATE_FILE, CHECKPOINTS, CONFIG_FILE, CORRECTIONS_FILE,
        DATASET_SUMMARY_FILE, EXAMPLES_FILE, FolderError, JOURNAL_FILE, LOCK, LockHolder,
        PASS_RATES, RunFolder, STAGING, TENSORBOARD, TOKENIZER_FILE, lock,
    },
    improvement::{current_improvement, is_improvement},
    journal::{self, Journal, JournalReader},
};
use tokio::{
    sync::{Notify, mpsc::UnboundedSender},
    task::JoinHandle,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::{CoordinatorError, CoordinatorOptions, RunEvent};

/// The delay before a failed upload is retried, and the maximum pause between two uploads.
const RETRY: Duration = Duration::from_secs(30);
/// How often the uploader looks for a new checkpoint. The learner writes one after it has reported its
/// step, so the step's own snapshot may lack it.
const CHECKPOINT_POLL: Duration = Duration::from_millis(500);
/// The file with the id of the stored run that the local run overwrites. It exists until then, so that
/// `--resume` can tell this from two runs that have the same name by accident.
const OVERWRITTEN_ID_FILE: &str = "overwrites-stored-run";

fn open(config: &RunConfig) -> Result<Option<Store>, StoreError> {
    let root = config.run.store.as_deref();
    root.map(|root| Store::open(root, &config.run.name))
        .transpose()
}

/// Restores the run from `run.store` if the store is ahead of the run directory or the directory is
/// missing. An outdated directory is kept under another name. `notify` receives messages for the
/// user.
///
/// # Errors
/// Fails if the store holds a different run with this name or is unreachable, or if the directory
/// is locked.
pub async fn restore(config: &RunConfig, notify: impl Fn(&str)) -> Result<(), CoordinatorError> {
    let Some(store) = open(config)? else {
        return Ok(());
    };
    let folder = config.run_dir();
    let state = match store.latest().await {
        Ok(Some(state)) => state,
        Ok(None) => return Ok(()),
        // The store is unreachable, but the run can resume from the local directory.
        Err(StoreError::Store { .. }) if folder.join(JOURNAL_FILE).exists() => return Ok(()),
        Err(error) => return Err(error.into()),
    };

    let _lock = folder
        .is_dir()
        .then(|| lock(&folder, LockHolder::Coordinator))
        .transpose()?;
    if let Some(here) = JournalReader::open(&folder.join(JOURNAL_FILE))? {
        if here.run_id()? != state.run_id {
            if overwritten_id(&folder).as_ref() == Some(&state.run_id) {
                return Ok(());
            }
            return Err(CoordinatorError::OtherStoredRun {
                store: store.place().to_owned(),
                folder,
            });
        }
        let steps = here.steps_done()?;
        if steps > state.step
            || steps == state.step && !has_unknown_improvement(&state, &folder, &notify)
        {
            return Ok(());
        }
    }

    let place = store.place();
    let step = state.step;
    let megabytes = state.bytes().div_ceil(1_000_000);
    notify(&format!(
        "restoring the run's state of step {step} from {place}: {megabytes} MB"
    ));

    let name = config.run.name.as_str();
    let back = folder.with_file_name(format!(".{name}.restoring"));
    store.restore(&state, &back).await?;
    install_restored(&back, &folder, name, notify)
        .map_err(|source| FolderError::file(&folder, &source))?;
    Ok(())
}

/// Compares a stored run with the same steps in `folder`. Returns whether the store uses an adapter
/// of `tina improve` that the folder lacks. If they only differ in which adapter they use, either
/// may be the newer one, so the folder wins and the user is told.
fn has_unknown_improvement(stored: &Manifest, folder: &Path, notify: impl Fn(&str)) -> bool {
    let adapters = folder.join(ADAPTERS);
    let best = stored.link(&format!("{ADAPTERS}/best"));
    let there = best.filter(|name| is_improvement(name));
    if there.is_some_and(|name| !adapters.join(name).is_dir()) {
        return true;
    }
    let here = current_improvement(&adapters);
    if here.as_deref() != there {
        let [here, there] = [here.as_deref(), there].map(|name| name.unwrap_or("no improvement"));
        notify(&format!(
            "this folder uses {here}, and run.store uses {there}; the store gets the folder's state"
        ));
    }
    false
}

/// Moves the downloaded directory `restored` to `folder`. Existing contents are kept in
/// `NAME.older-N`.
fn install_restored(
    restored: &Path,
    folder: &Path,
    name: &str,
    notify: impl Fn(&str),
) -> io::Result<()> {
    let _ = fs::remove_file(folder.join(LOCK));
    if folder.exists() && fs::remove_dir(folder).is_err() {
        let mut names = (1..).map(|n| folder.with_file_name(format!("{name}.older-{n}")));
        let older = names.find(|older| !older.exists()).unwrap_or_default();
        // The store has no corrections, and they are the user's data.
        if folder.join(CORRECTIONS_FILE).exists() {
            fs::copy(
                folder.join(CORRECTIONS_FILE),
                restored.join(CORRECTIONS_FILE),
            )?;
        }
        fs::rename(folder, &older)?;
        notify(&format!(
            "the previous folder was moved to {}",
            older.display()
        ));
    }
    fs::rename(restored, folder)
}

/// Claims the run's location in `run.store` for a new or resumed run.
///
/// # Errors
/// Fails for a new run if it would overwrite a stored run or if the store is unreachable.
pub(crate) async fn claim(
    options: &CoordinatorOptions,
    folder: &RunFolder,
) -> Result<Option<SnapshotWriter>, CoordinatorError> {
    let Some(store) = open(&options.config)? else {
        return Ok(None);
    };
    let latest = store.latest().await;
    let overwritten_run = match &latest {
        _ if options.resume => overwritten_id(folder.path()),
        Ok(Some(state)) => Some(state.run_id.clone()),
        _ => None,
    };
    let before = match latest {
        // The store is unreachable. The uploader will report that and retry.
        Err(StoreError::Store { .. }) if options.resume => PreviousSnapshot::Unknown,
        Ok(Some(state)) if state.step > 0 && !options.resume && !options.overwrite => {
            return Err(FolderError::has_run(store.place().as_ref(), state.step).into());
        }
        state => PreviousSnapshot::from(&state?),
    };
    // The run id contains the process id and the time, which makes this name unique.
    let writer = format!("{} ({})", host::address(), folder.new_run_id());
    let mut saver = SnapshotWriter::new(Arc::new(store), writer, before);
    saver.overwritten_run = overwritten_run;
    Ok(Some(saver))
}

/// Records which stored run a new run in `folder` is going to replace, if any.
pub(crate) fn note_overwritten_run(
    saver: Option<&SnapshotWriter>,
    folder: &RunFolder,
) -> Result<(), FolderError> {
    match saver.and_then(|saver| saver.overwritten_run.as_ref()) {
        Some(id) => folder.replace(OVERWRITTEN_ID_FILE, id),
        None => {
            forget_overwritten_run(folder.path());
            Ok(())
        }
    }
}

fn overwritten_id(folder: &Path) -> Option<String> {
    fs::read_to_string(folder.join(OVERWRITTEN_ID_FILE)).ok()
}

fn forget_overwritten_run(folder: &Path) {
    let _ = fs::remove_file(folder.join(OVERWRITTEN_ID_FILE)); // There usually is none.
}

/// Uploads a run to `run.store` in the background.
#[derive(Debug)]
pub(crate) struct StoreUploader {
    changed: Arc<Notify>,
    end: CancellationToken,
    task: JoinHandle<Option<String>>,
}

impl StoreUploader {
    /// Uploads the current state, and a new snapshot after each call to [`StoreUploader::save`].
    pub(crate) fn start(mut upload: UploadTask) -> Self {
        let changed = Arc::new(Notify::new());
        let end = CancellationToken::new();
        changed.notify_one();
        let changes = changed.clone();
        let ends = end.clone();
        let task = tokio::spawn(async move { upload.run(&changes, &ends).await });
        Self { changed, end, task }
    }

    pub(crate) fn save(&self) {
        self.changed.notify_one();
    }

    /// Uploads the final snapshot, unless `at_once` is set. Returns the error if that upload fails.
    pub(crate) async fn close(self, at_once: bool) -> Option<String> {
        if at_once {
            self.task.abort();
            return None;
        }
        self.end.cancel();
        let ended = self.task.await;
        ended.unwrap_or_else(|error| Some(error.to_string()))
    }
}

/// The state of a [`StoreUploader`]'s background task: the run to upload and the channels for
/// reporting errors.
pub(crate) struct UploadTask {
    pub(crate) saver: SnapshotWriter,
    pub(crate) folder: Arc<Path>,
    pub(crate) run_id: String,
    pub(crate) journal: Journal,
    pub(crate) events: UnboundedSender<RunEvent>,
    /// This is called if another machine has taken the run over, which must end it here.
    pub(crate) on_takeover: Box<dyn Fn(CoordinatorError) + Send + Sync>,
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
                Err(error @ CoordinatorError::Store(StoreError::Taken { .. })) => {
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
                let _ = self.events.send(RunEvent::Note(note));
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

    async fn save(&mut self) -> Result<(), CoordinatorError> {
        self.journal.flush().await?;
        if self.would_replace_trained_run().await? {
            return Ok(());
        }

        let folder = self.folder.clone();
        let stage = self.folder.join(STAGING);
        let place = stage.clone();
        let steps = threads::run_blocking(move || take_snapshot(&folder, &place)).await??;
        let saved = self.saver.save(&stage, &self.run_id, steps).await;
        let _ = fs::remove_dir_all(&stage); // The next snapshot retries the cleanup.
        saved?;
        if self.saver.overwritten_run.take().is_some() {
            forget_overwritten_run(&self.folder);
        }
        Ok(())
    }

    /// The store may have the only copy of an overwritten run. Like the local one, it stays until its
    /// successor has completed a step.
    async fn would_replace_trained_run(&self) -> Result<bool, CoordinatorError> {
        if self.saver.overwritten_run.is_none()
            || self.journal.read(JournalReader::own_steps).await? > 0
        {
            return Ok(false);
        }
        let stored = self.saver.store.latest().await?;
        Ok(stored.is_some_and(|stored| stored.run_id != self.run_id && stored.step > 0))
    }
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

/// Takes an immutable snapshot of the run directory, made of hard links and a copy of the journal.
/// Returns the number of steps in the snapshot.
fn take_snapshot(folder: &Path, stage: &Path) -> Result<u64, CoordinatorError> {
    // Hard-link the checkpoints and other files before copying the journal (the run's database).
    // The learner can only resume from a checkpoint that is at most one step ahead of the journal.
    link_run_files(folder, stage).map_err(|source| FolderError::file(stage, &source))?;
    let steps = journal::copy(&folder.join(JOURNAL_FILE), &stage.join(JOURNAL_FILE))?;
    Ok(steps)
}

fn link_run_files(folder: &Path, stage: &Path) -> io::Result<()> {
    remove_folder(stage)?;
    fs::create_dir(stage)?;
    for part in [CHECKPOINTS, ADAPTERS, TENSORBOARD, PASS_RATES] {
        link_all(&folder.join(part), &stage.join(part))?;
    }
    for file in [CONFIG_FILE, TOKENIZER_FILE, DATASET_SUMMARY_FILE] {
        link(&folder.join(file), &stage.join(file))?;
    }
    for file in [CHAT_TEMPLATE_FILE, EXAMPLES_FILE] {
        if folder.join(file).exists() {
            link(&folder.join(file), &stage.join(file))?;
        }
    }
    Ok(())
}

/// Hard-links the contents of a directory. An entry that is deleted concurrently is skipped
/// entirely.
fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return Ok(());
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with('.') {
            continue; // Hidden entries are still being written.
        }
        match link(&entry.path(), &to.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let _ = fs::remove_dir_all(to.join(&name)); // The directory may not exist.
            }
            linked => linked?,
        }
    }
    Ok(())
}

/// Hard-links a file, or a directory recursively. Falls back to copying if the file system doesn't
/// support hard links.
fn link(from: &Path, to: &Path) -> io::Result<()> {
    let kind = from.symlink_metadata()?.file_type();
    if kind.is_symlink() {
        return std::os::unix::fs::symlink(fs::read_link(from)?, to);
    }
    if kind.is_dir() {
        fs::create_dir(to)?;
        let mut entries = fs::read_dir(from)?;
        return entries.try_for_each(|entry| {
            let entry = entry?;
            link(&entry.path(), &to.join(entry.file_name()))
        });
    }
    link_or_copy(from, to)
}
