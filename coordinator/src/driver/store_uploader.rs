//! Copies the run's folder to `run.store`, and back from there, so that a run survives the loss of
//! this machine.
//!
//! A task saves the newest state while the run goes on. What is recorded meanwhile waits for the
//! next state. Each state is first frozen in a folder of links, so that the upload may take as long
//! as the network needs.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use tina_config::RunConfig;
use tina_net::{host, platform};
use tina_remote_store::{Before, Saver, Store, StoreError};
use tina_run_state::{
    atomic::remove_folder,
    folder::{
        CONFIG_FILE, FolderError, JOURNAL_FILE, LOCK, PASS_RATES, PROBLEMS_FILE, RunFolder,
        STAGING, TENSORBOARD, TOKENIZER_FILE, lock,
    },
    journal::{self, Journal, Reader},
};
use tokio::{
    sync::{Notify, mpsc::UnboundedSender},
    task::JoinHandle,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{CoordinatorError, RunEvent, event_loop::TaskResult};
use crate::CoordinatorOptions;

/// The pause before a store that failed is tried again, and the longest time between two states.
const RETRY: Duration = Duration::from_secs(30);

fn open(config: &RunConfig) -> Result<Option<Store>, StoreError> {
    let root = config.run.store.as_deref();
    root.map(|root| Store::open(root, &config.run.name))
        .transpose()
}

/// Restores the run from `run.store` if the store is ahead of the run's folder, or there is no
/// folder. An older folder is kept under another name. `notify` gets what the user should know.
///
/// # Errors
/// The store has another run of this name, or doesn't answer; the folder is in use.
pub async fn restore(config: &RunConfig, notify: impl Fn(&str)) -> Result<(), CoordinatorError> {
    let Some(store) = open(config)? else {
        return Ok(());
    };
    let folder = config.run_dir();
    let state = match store.latest().await {
        Ok(Some(state)) => state,
        Ok(None) => return Ok(()),
        // The store doesn't answer, but the run is in this folder, so it can go on.
        Err(StoreError::Store { .. }) if folder.join(JOURNAL_FILE).exists() => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let _lock = folder.is_dir().then(|| lock(&folder)).transpose()?;
    if let Some(here) = Reader::open(&folder.join(JOURNAL_FILE))? {
        if here.run_id()? != state.run_id {
            let message = format!(
                "{} and {} have different runs with this name: --overwrite replaces both with a new run, \
                 another run.name keeps them; to continue the run in the store, move the folder away",
                store.place(),
                folder.display()
            );
            return Err(CoordinatorError::of_key("run.store", &message));
        }
        if here.steps_done()? >= state.step {
            return Ok(());
        }
    }
    let (place, step) = (store.place(), state.step);
    let megabytes = state.bytes().div_ceil(1_000_000);
    notify(&format!(
        "restoring the run's state of step {step} from {place}: {megabytes} MB"
    ));
    let name = config.run.name.as_str();
    let back = folder.with_file_name(format!(".{name}.restoring"));
    store.restore(&state, &back).await?;
    let put_in_place = || {
        let _ = fs::remove_file(folder.join(LOCK));
        if folder.exists() && fs::remove_dir(&folder).is_err() {
            let mut names = (1..).map(|n| folder.with_file_name(format!("{name}.older-{n}")));
            let older = names.find(|older| !older.exists()).unwrap_or_default();
            fs::rename(&folder, &older)?;
            notify(&format!(
                "the previous folder was moved to {}",
                older.display()
            ));
        }
        fs::rename(&back, &folder)
    };
    put_in_place().map_err(|source| FolderError::file(&folder, &source))?;
    Ok(())
}

/// Reserves the run's place in `run.store` for a run that begins or continues.
///
/// # Errors
/// A new run would replace one that is there, or the store doesn't answer to it.
pub(crate) async fn claim(
    options: &CoordinatorOptions,
    folder: &RunFolder,
) -> Result<Option<Saver>, CoordinatorError> {
    let Some(store) = open(&options.config)? else {
        return Ok(None);
    };
    let before = match store.latest().await {
        // The store doesn't answer. The keeper will report that, and try again.
        Err(StoreError::Store { .. }) if options.resume => Before::Unknown,
        Ok(Some(state)) if state.step > 0 && !options.resume && !options.overwrite => {
            return Err(FolderError::has_run(store.place().as_ref(), state.step).into());
        }
        state => Before::from(&state?),
    };
    // Process and time make this name unique.
    let writer = format!("{} ({})", host::address(), folder.new_run_id());
    Ok(Some(Saver::new(Arc::new(store), writer, before)))
}

/// Saves a run to `run.store` while it goes on.
#[derive(Debug)]
pub(super) struct StoreUploader {
    changed: Arc<Notify>,
    end: CancellationToken,
    task: JoinHandle<Option<String>>,
}

impl StoreUploader {
    /// Saves the present state, and then another one after each call of [`StoreUploader::save`].
    pub(super) fn start(mut upload: UploadTask) -> Self {
        let (changed, end) = (Arc::new(Notify::new()), CancellationToken::new());
        changed.notify_one();
        let (changes, ends) = (changed.clone(), end.clone());
        let task = tokio::spawn(async move { upload.run(&changes, &ends).await });
        Self { changed, end, task }
    }

    pub(super) fn save(&self) {
        self.changed.notify_one();
    }

    /// Saves the last state, unless the run has to end `at_once`. If that state isn't in the store,
    /// it returns the reason.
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

/// The run that a [`StoreUploader`] saves, and those whom it tells about errors.
pub(super) struct UploadTask {
    pub(super) saver: Saver,
    pub(super) folder: Arc<Path>,
    pub(super) run_id: String,
    pub(super) journal: Journal,
    pub(super) events: UnboundedSender<RunEvent>,
    pub(super) results: UnboundedSender<TaskResult>,
}

impl UploadTask {
    async fn run(&mut self, changed: &Notify, end: &CancellationToken) -> Option<String> {
        let (mut failing, mut pause) = (false, Duration::ZERO);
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
                None if failing => Some("run.store has the run's latest state again".to_owned()),
                _ => None,
            };
            if let Some(note) = note {
                tracing::info!("warning: {note}");
                let _ = self.events.send(RunEvent::Note(note));
            }
            failing = error.is_some();
            // Saving may take at most a fifth of the time, because it reads the whole journal,
            // which may be long.
            pause = if failing {
                RETRY
            } else {
                RETRY.min(4 * began.elapsed())
            };
        }
    }

    async fn save(&mut self) -> Result<(), CoordinatorError> {
        self.journal.flush().await?;
        let (folder, stage) = (self.folder.clone(), self.folder.join(STAGING));
        let place = stage.clone();
        let staged = platform::run_blocking(move || freeze(&folder, &place)).await;
        let steps = staged.map_err(|error| CoordinatorError::Other(error.to_string()))??;
        let saved = self.saver.save(&stage, &self.run_id, steps).await;
        let _ = fs::remove_dir_all(&stage); // the next one does, or fails
        Ok(saved?)
    }
}

/// Makes a copy of the run's folder that nobody changes any more. It consists of links and a copy
/// of the journal. Returns how many steps it has.
fn freeze(folder: &Path, stage: &Path) -> Result<u64, CoordinatorError> {
    let links = || {
        remove_folder(stage)?;
        fs::create_dir(stage)?;
        // These come before the journal, because a learner can only continue from a checkpoint
        // that is at most one step ahead of the journal.
        for part in ["checkpoints", "adapters", TENSORBOARD, PASS_RATES] {
            link_all(&folder.join(part), &stage.join(part))?;
        }
        for file in [CONFIG_FILE, TOKENIZER_FILE, PROBLEMS_FILE] {
            link(&folder.join(file), &stage.join(file))?;
        }
        Ok(())
    };
    links().map_err(|source| FolderError::file(stage, &source))?;
    let steps = journal::copy(&folder.join(JOURNAL_FILE), &stage.join(JOURNAL_FILE))?;
    Ok(steps)
}

/// Links the content of a folder. What is deleted meanwhile is left out completely.
fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return Ok(());
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with('.') {
            continue; // not whole yet
        }
        match link(&entry.path(), &to.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let _ = fs::remove_dir_all(to.join(&name)); // nothing was linked yet, perhaps
            }
            linked => linked?,
        }
    }
    Ok(())
}

/// Links a file, or the content of a folder. If the file system has no links, it copies.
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
