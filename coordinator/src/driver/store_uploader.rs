//! Uploads the run directory to `run.store` and restores it from there, so that a run survives the
//! loss of this machine.
//!
//! A background task uploads snapshots while training continues. Anything recorded during an upload
//! goes into the next snapshot. Each snapshot is a directory of hard links, so it stays consistent
//! however long the upload takes.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use tina_config::RunConfig;
use tina_net::{host, platform};
use tina_remote_store::{Manifest, PreviousSnapshot, SnapshotWriter, Store, StoreError};
use tina_run_state::{
    atomic::remove_folder,
    folder::{
        ADAPTERS, CHAT_TEMPLATE_FILE, CONFIG_FILE, CORRECTIONS_FILE, DATASET_SUMMARY_FILE,
        FolderError, JOURNAL_FILE, LOCK, LockHolder, PASS_RATES, RunFolder, STAGING, TENSORBOARD,
        TOKENIZER_FILE, lock,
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

use super::{CoordinatorError, RunEvent, event_loop::TaskResult};
use crate::CoordinatorOptions;

/// The delay before a failed upload is retried, and the maximum pause between two uploads.
const RETRY: Duration = Duration::from_secs(30);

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
            let message = format!(
                "{} and {} have different runs with this name. Use --overwrite to replace both \
                 with a new run, or another run.name to keep them. To resume the stored run, move \
                 the local directory elsewhere",
                store.place(),
                folder.display()
            );
            return Err(CoordinatorError::for_key("run.store", &message));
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
    let before = match store.latest().await {
        // The store is unreachable. The uploader will report that and retry.
        Err(StoreError::Store { .. }) if options.resume => PreviousSnapshot::Unknown,
        Ok(Some(state)) if state.step > 0 && !options.resume && !options.overwrite => {
            return Err(FolderError::has_run(store.place().as_ref(), state.step).into());
        }
        state => PreviousSnapshot::from(&state?),
    };
    // The run id contains the process id and the time, which makes this name unique.
    let writer = format!("{} ({})", host::address(), folder.new_run_id());
    Ok(Some(SnapshotWriter::new(Arc::new(store), writer, before)))
}

/// Uploads a run to `run.store` in the background.
#[derive(Debug)]
pub(super) struct StoreUploader {
    changed: Arc<Notify>,
    end: CancellationToken,
    task: JoinHandle<Option<String>>,
}

impl StoreUploader {
    /// Uploads the current state, and a new snapshot after each call to [`StoreUploader::save`].
    pub(super) fn start(mut upload: UploadTask) -> Self {
        let changed = Arc::new(Notify::new());
        let end = CancellationToken::new();
        changed.notify_one();
        let changes = changed.clone();
        let ends = end.clone();
        let task = tokio::spawn(async move { upload.run(&changes, &ends).await });
        Self { changed, end, task }
    }

    pub(super) fn save(&self) {
        self.changed.notify_one();
    }

    /// Uploads the final snapshot, unless `at_once` is set. Returns the error if that upload fails.
    pub(super) async fn close(self, at_once: bool) -> Option<String> {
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
pub(super) struct UploadTask {
    pub(super) saver: SnapshotWriter,
    pub(super) folder: Arc<Path>,
    pub(super) run_id: String,
    pub(super) journal: Journal,
    pub(super) events: UnboundedSender<RunEvent>,
    pub(super) results: UnboundedSender<TaskResult>,
}

impl UploadTask {
    async fn run(&mut self, changed: &Notify, end: &CancellationToken) -> Option<String> {
        let mut failing = false;
        let mut pause = Duration::ZERO;
        loop {
            let wanted = async {
                sleep(pause).await;
                if !failing {
                    changed.notified().await;
                }
            };
            tokio::select! {
                biased;
                () = end.cancelled() => {}
                () = wanted => {}
            }
            let began = Instant::now();
            let is_last = end.is_cancelled();
            let error = match self.save().await {
                Err(error @ CoordinatorError::Store(StoreError::Taken { .. })) => {
                    let _ = self.results.send(TaskResult::Failed(error.to_string()));
                    return Some(error.to_string());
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
        let folder = self.folder.clone();
        let stage = self.folder.join(STAGING);
        let place = stage.clone();
        let staged = platform::run_blocking(move || take_snapshot(&folder, &place)).await;
        let steps = staged.map_err(|error| CoordinatorError::Other(error.to_string()))??;
        let saved = self.saver.save(&stage, &self.run_id, steps).await;
        let _ = fs::remove_dir_all(&stage); // The next snapshot retries the cleanup.
        Ok(saved?)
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
    for part in ["checkpoints", "adapters", TENSORBOARD, PASS_RATES] {
        link_all(&folder.join(part), &stage.join(part))?;
    }
    for file in [CONFIG_FILE, TOKENIZER_FILE, DATASET_SUMMARY_FILE] {
        link(&folder.join(file), &stage.join(file))?;
    }
    let template = folder.join(CHAT_TEMPLATE_FILE);
    if template.exists() {
        link(&template, &stage.join(CHAT_TEMPLATE_FILE))?;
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
    fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))
}
