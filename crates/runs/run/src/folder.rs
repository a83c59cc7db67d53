//! The layout of a run directory, and the lock that restricts it to one writer.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tina_base::{
    atomic_file::{remove_abandoned, replace_file},
    private_folder,
};
use tina_config::RunConfig;

use crate::{
    attempt::ATTEMPT_FILE,
    fork::UNFINISHED_JOURNAL,
    journal::{self, JournalError, JournalReader},
    messages::{ERROR_FILE, WARNINGS_FILE},
};

/// The file with the coordinator's address. It exists only while the coordinator runs.
pub const ADDRESS_FILE: &str = "coordinator.addr";

pub const JOURNAL_FILE: &str = "run.db";

pub use tina_config::CONFIG_FILE;

pub const TENSORBOARD: &str = "tensorboard";

pub const ADAPTERS: &str = "adapters";

pub const CHECKPOINTS: &str = "checkpoints";

/// The folder with the evaluations of `tina eval`.
pub const EVALUATIONS: &str = "evals";

/// The directory with the base model's cached pass rates (`data.pass_rate`). There is one in each
/// run directory and a shared one in `run.dir`.
pub const PASS_RATES: &str = "pass-rates";

/// The directory in which a snapshot is staged for upload to `run.store`.
pub const STAGING: &str = ".saving";

pub const TOKENIZER_FILE: &str = "tokenizer.json";

/// The run's copy of the chat template that it trains with.
pub const CHAT_TEMPLATE_FILE: &str = "training_template.jinja";

/// The file with the dataset summary: the number of examples and which rows were skipped.
pub const DATASET_SUMMARY_FILE: &str = "problems.txt";

/// The run's copy of its prepared examples.
pub const EXAMPLES_FILE: &str = "prepared-examples.jsonl.gz";

/// The file with user feedback on the model's responses. It is user data, so `--overwrite` keeps
/// it.
pub const CORRECTIONS_FILE: &str = "corrections.jsonl";

/// The report of the last `tina improve`, as `--json` prints it.
pub const IMPROVEMENT_REPORT_FILE: &str = "last-improvement.json";

/// The conversation log of `tina serve --keep-conversations`.
pub const CONVERSATIONS_FILE: &str = "conversations.jsonl";

pub const LOGS: &str = "logs";

/// The folder with a copy of each version of the run's programs. Only its owner can read it.
pub const REWARD_CODE: &str = "reward-code";

/// The file that says in which folder the run's programs run.
pub(crate) const WORKING_FOLDER_FILE: &str = "working-folder.json";

/// The run's copy of `teacher.adapter`.
pub const TEACHER_ADAPTER: &str = "teacher-adapter";

/// The subfolder in which an overwritten run is kept until its successor has completed a step.
const OVERWRITTEN_RUN: &str = "overwritten-run";

/// The subfolder into which a run's files are moved, one by one, before it becomes [`OVERWRITTEN_RUN`].
const BEING_SET_ASIDE: &str = ".setting-aside";

/// The files and directories that are removed when a run is overwritten. The journal goes first, so
/// that what a crash leaves of them isn't taken for a run.
const RUN_FILES: &[&str] = &[
    JOURNAL_FILE,
    "run.db-wal",
    "run.db-shm",
    UNFINISHED_JOURNAL,
    PASS_RATES,
    ATTEMPT_FILE,
    ERROR_FILE,
    WARNINGS_FILE,
    CONFIG_FILE,
    TOKENIZER_FILE,
    CHAT_TEMPLATE_FILE,
    DATASET_SUMMARY_FILE,
    EXAMPLES_FILE,
    REWARD_CODE,
    WORKING_FOLDER_FILE,
    TEACHER_ADAPTER,
    ADDRESS_FILE,
    "learner.addr",
    ADAPTERS,
    CHECKPOINTS,
    LOGS,
    "report.html",
    IMPROVEMENT_REPORT_FILE,
    TENSORBOARD,
    "wandb",
    STAGING,
    EVALUATIONS,
];

pub const LOCK: &str = "lock";

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct FolderError(String);

impl FolderError {
    pub(crate) fn new(message: String) -> Self {
        Self(message)
    }

    pub fn file(path: &Path, source: &io::Error) -> Self {
        Self(format!("{}: {source}", path.display()))
    }

    fn no_run(run_dir: &Path) -> Self {
        let mut message = format!(
            "{} contains no run to resume: omit --resume to start one, or check run.name and run.dir",
            run_dir.display()
        );
        let kept = run_dir.join(OVERWRITTEN_RUN);
        if kept.exists() {
            message += &format!(
                ". The run that --overwrite set aside is in {}",
                kept.display()
            );
        }
        Self(message)
    }

    /// Creates the error for a new run that would replace one with `steps` completed steps, locally
    /// or in `run.store`.
    pub fn has_run(place: &Path, steps: u64) -> Self {
        Self(format!(
            "{} contains a run (steps completed: {steps}): --resume continues it, --overwrite deletes it, \
             another run.name keeps it (--set run.name=NAME)",
            place.display()
        ))
    }
}

impl From<JournalError> for FolderError {
    fn from(error: JournalError) -> Self {
        Self(error.to_string())
    }
}

/// The kind of process that holds the lock of a run directory.
#[derive(Clone, Copy, Debug)]
pub enum LockHolder {
    Coordinator,
    Improve,
    /// `tina sweep`, which locks the folder that contains its runs.
    Sweep,
}

/// This subfolder of a sweep has a config for each member that was started.
pub const SWEEP_CONFIGS: &str = "configs";

/// Whether a sweep has started the run in `run_dir`. A fork of a member may be in the same folder.
pub fn is_sweep_member(run_dir: &Path) -> bool {
    let (Some(sweep), Some(name)) = (run_dir.parent(), run_dir.file_name()) else {
        return false;
    };
    let config = format!("{}.toml", name.display());
    sweep.join(LOCK).exists() && sweep.join(SWEEP_CONFIGS).join(config).exists()
}

/// What `tina improve` writes to the lock file. A coordinator leaves the file empty.
const IMPROVE_MARK: &[u8] = b"improve\n";

/// Locks a run directory against other writers until the returned file is closed.
pub fn lock(run_dir: &Path, holder: LockHolder) -> Result<File, FolderError> {
    let path = run_dir.join(LOCK);
    let failed = |source| FolderError::file(&path, &source);
    // The file is only emptied once it is locked, because it names the current holder.
    let file = File::options()
        .read(true)
        .create(true)
        .append(true)
        .open(&path);
    let mut file = file.map_err(failed)?;
    match try_lock_despite_readers(&file) {
        Ok(()) => file.set_len(0).map_err(failed)?,
        Err(TryLockError::WouldBlock) => {
            let other = if fs::read(&path).is_ok_and(|mark| mark == IMPROVE_MARK) {
                "`tina improve`; wait until that has ended"
            } else if matches!(holder, LockHolder::Improve) {
                "a coordinator; wait until its run has ended, or stop it"
            } else if matches!(holder, LockHolder::Sweep) {
                "another sweep; wait until it has ended, or choose another --name"
            } else {
                "another coordinator"
            };
            let run_dir = run_dir.display();
            return Err(FolderError(format!("{run_dir} is in use by {other}")));
        }
        Err(TryLockError::Error(source)) => return Err(failed(source)),
    }
    if matches!(holder, LockHolder::Improve) {
        file.write_all(IMPROVE_MARK).map_err(failed)?;
    }
    Ok(file)
}

/// Takes the lock unless another writer has it. [`is_locked_by_coordinator`] holds a shared lock for
/// a moment, which must not make a start fail.
fn try_lock_despite_readers(file: &File) -> Result<(), TryLockError> {
    for _ in 0..5000 {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => file.try_lock_shared()?,
            outcome => return outcome,
        }
        file.unlock().map_err(TryLockError::Error)?;
        std::thread::sleep(Duration::from_millis(1));
    }
    Err(TryLockError::WouldBlock)
}

/// Whether a coordinator has the lock of a run directory. This writes nothing.
pub fn is_locked_by_coordinator(run_dir: &Path) -> bool {
    let path = run_dir.join(LOCK);
    let outcome = File::open(&path).map(|file| file.try_lock_shared());
    matches!(outcome, Ok(Err(TryLockError::WouldBlock)))
        && !fs::read(&path).is_ok_and(|mark| mark == IMPROVE_MARK)
}

/// Reads the last `most` bytes of a log, dropping a partial first line.
pub fn end_of_log(path: &Path, most: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    let begin = file.metadata()?.len().saturating_sub(most);
    file.seek(SeekFrom::Start(begin))?;
    let mut bytes = Vec::new();
    file.take(most).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    if begin > 0
        && let Some((_, rest)) = text.split_once('\n')
        && !rest.is_empty()
    {
        return Ok(rest.to_owned());
    }
    Ok(text.into_owned())
}

/// The folder of a run. It is locked as long as this value lives.
#[derive(Debug)]
pub struct RunFolder {
    path: PathBuf,
    name: String,
    _lock: File,
}

impl RunFolder {
    /// Locks the directory for a new or resumed run. Its contents are left untouched, so that
    /// nothing is lost if startup fails later.
    pub fn claim(config: &RunConfig, resume: bool, overwrite: bool) -> Result<Self, FolderError> {
        let path_as_set = config.run_dir();
        let has_run = path_as_set.join(JOURNAL_FILE).exists();
        if resume && !has_run && !path_as_set.join(BEING_SET_ASIDE).exists() {
            return Err(FolderError::no_run(&path_as_set));
        }
        let path = private_folder::create(&path_as_set).and_then(|()| path_as_set.canonicalize());
        let path = path.map_err(|source| FolderError::file(&path_as_set, &source))?;
        let folder = Self {
            _lock: lock(&path, LockHolder::Coordinator)?,
            path,
            name: config.run.name.clone(),
        };
        folder.finish_setting_aside()?;
        remove_abandoned(&folder.path);
        if resume && !folder.journal().exists() {
            return Err(FolderError::no_run(&path_as_set));
        }
        if !resume && !overwrite {
            let steps = journal::steps_done(&folder.journal())?;
            if steps > 0 {
                return Err(FolderError::has_run(&folder.path, steps));
            }
        }
        Ok(folder)
    }

    /// Fails if the file system doesn't support symbolic links, which `adapters/latest` and
    /// `adapters/best` need.
    pub fn check_links(&self) -> Result<(), FolderError> {
        let trial = self.path.join(".link");
        let _ = fs::remove_file(&trial);
        let linked = std::os::unix::fs::symlink(LOCK, &trial);
        linked.and_then(|()| fs::remove_file(&trial)).map_err(|error| {
            FolderError(format!(
                "run.dir: no symbolic link can be made in {} ({error}), as on mounted cloud drives and FAT. Set run.dir \
                 to a folder on this machine's disk; run.store keeps a copy of the run in any folder",
                self.path.display()
            ))
        })
    }

    /// Returns whether starting a new run here would delete this existing file or directory.
    pub fn clear_would_delete(&self, path: &Path) -> bool {
        let mut parts = RUN_FILES.iter().chain([&OVERWRITTEN_RUN]);
        path.canonicalize()
            .is_ok_and(|path| parts.any(|part| path.starts_with(self.path.join(part))))
    }

    pub fn clear(&self) -> Result<(), FolderError> {
        for part in RUN_FILES {
            remove(&self.path.join(part))?;
        }
        Ok(())
    }

    /// Makes room for a new training run. A run that has completed steps is moved to
    /// [`RunFolder::overwritten_run`], because its successor may yet fail to start.
    pub fn set_run_aside(&self) -> Result<(), FolderError> {
        let moved = self.path.join(BEING_SET_ASIDE);
        let was_interrupted = moved.join(JOURNAL_FILE).exists();
        if !was_interrupted && !self.is_worth_keeping() {
            return self.clear();
        }

        fs::create_dir_all(&moved).map_err(|source| FolderError::file(&moved, &source))?;
        for part in RUN_FILES {
            let path = self.path.join(part);
            if let Err(source) = fs::rename(&path, moved.join(part))
                && source.kind() != io::ErrorKind::NotFound
            {
                return Err(FolderError::file(&path, &source));
            }
        }

        let kept = self.path.join(OVERWRITTEN_RUN);
        remove(&kept)?;
        fs::rename(&moved, &kept).map_err(|source| FolderError::file(&moved, &source))
    }

    fn is_worth_keeping(&self) -> bool {
        let steps = |journal: Option<JournalReader>| match journal {
            None => Ok(0),
            // A fork that has only inherited steps must not displace the run that it overwrote.
            Some(journal) if self.overwritten_run().is_some() => journal.own_steps(),
            Some(journal) => journal.steps_done(),
        };
        // A damaged journal doesn't say how many steps it has, but its adapters may be intact.
        !matches!(JournalReader::open(&self.journal()).and_then(steps), Ok(0))
    }

    /// Finishes [`RunFolder::set_run_aside`] if a crash has interrupted it.
    fn finish_setting_aside(&self) -> Result<(), FolderError> {
        if self.path.join(BEING_SET_ASIDE).join(JOURNAL_FILE).exists() {
            self.set_run_aside()?;
        }
        Ok(())
    }

    /// Returns the folder of the run that was set aside, if there is one.
    pub fn overwritten_run(&self) -> Option<PathBuf> {
        Some(self.path.join(OVERWRITTEN_RUN)).filter(|path| path.exists())
    }

    /// Creates the folders that the run writes to, and writes the resolved config.
    pub fn create_dirs(&self, config: &RunConfig) -> Result<(), FolderError> {
        for part in [CHECKPOINTS, "logs"] {
            let path = self.path.join(part);
            fs::create_dir_all(&path).map_err(|source| FolderError::file(&path, &source))?;
        }
        self.replace(CONFIG_FILE, &config.to_toml())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn journal(&self) -> PathBuf {
        self.path.join(JOURNAL_FILE)
    }

    /// Returns the adapter directory, which has one subdirectory per retained step.
    pub fn adapters(&self) -> PathBuf {
        self.path.join(ADAPTERS)
    }

    pub fn tensorboard(&self) -> PathBuf {
        self.path.join(TENSORBOARD)
    }

    /// Returns the log directory, which has one file per process.
    pub fn logs(&self) -> PathBuf {
        self.path.join(LOGS)
    }

    pub fn log(&self, role: &str) -> PathBuf {
        Self::log_in(&self.path, role)
    }

    pub fn log_in(run_dir: &Path, role: &str) -> PathBuf {
        run_dir.join(LOGS).join(format!("{role}.log"))
    }

    /// Generates a unique run id. It is only a label and doesn't affect any results.
    #[allow(clippy::disallowed_methods, reason = "a label")]
    pub fn new_run_id(&self) -> String {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let millis = since.unwrap_or_default().as_millis();
        let process = tina_base::threads::process_id();
        format!("{}-{millis:x}-{process:x}", self.name)
    }

    /// Writes the host and port of `url` to the file through which commands and workers find the
    /// run. `host` overrides the host, and optionally the port, for access from other machines.
    pub fn write_address(&self, url: &str, host: Option<&str>) -> Result<(), FolderError> {
        let here = url.split_once("://").map_or(url, |(_, address)| address);
        let port = here.rsplit_once(':').map_or("", |(_, port)| port);
        let has_port = |host: &str| {
            host.rsplit_once(':')
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        let address = match host {
            Some(host) if has_port(host) => host.to_owned(),
            Some(host) => format!("{host}:{port}"),
            None => here.to_owned(),
        };
        self.replace(ADDRESS_FILE, &format!("{address}\n"))
    }

    /// Atomically replaces a file in the run directory, using [`replace_file`].
    pub fn replace(&self, name: &str, text: &str) -> Result<(), FolderError> {
        let path = self.path.join(name);
        replace_file(&path, text).map_err(|source| FolderError::file(&path, &source))
    }

    /// Removes the address file once the coordinator has stopped listening.
    pub fn forget_address(&self) {
        let _ = fs::remove_file(self.path.join(ADDRESS_FILE));
    }
}

/// Removes a file or a directory, if it exists.
fn remove(path: &Path) -> Result<(), FolderError> {
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(FolderError::file(path, &source))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_of_an_earlier_run_is_left() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().to_owned();
        let folder = RunFolder {
            name: "t".to_owned(),
            _lock: File::create(path.join("lock")).unwrap(),
            path,
        };
        fs::create_dir_all(folder.path.join("evals/base-problems")).unwrap();
        fs::write(folder.path.join("evals/base-problems/run.db"), "old").unwrap();
        for file in [JOURNAL_FILE, CONFIG_FILE] {
            fs::write(folder.path.join(file), "old").unwrap();
        }
        folder.clear().unwrap();
        let left = fs::read_dir(&folder.path).unwrap().flatten();
        let left: Vec<_> = left.map(|entry| entry.file_name()).collect();
        assert_eq!(left, ["lock"]);
    }
}
