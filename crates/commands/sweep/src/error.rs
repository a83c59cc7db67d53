//! The reasons for which a sweep, or one of its members, fails.

use std::{
    io,
    net::AddrParseError,
    path::{Path, PathBuf},
    process::ExitStatus,
};

use tina_base::shell;
use tina_config::ConfigError;
use tina_prepare::{Input, PrepareError};
use tina_run::{folder::FolderError, journal::JournalError};
use tina_run_store::RunStoreError;
use tina_scoring::readiness::NotReady;
use tokio::task::JoinError;

use crate::{
    Changes,
    grid::{AxisError, GridError},
};

/// A field named `reason` is part of the message, and is therefore not also reported as a source.
#[derive(Debug, thiserror::Error)]
pub enum SweepError {
    // The options or the configs don't describe a sweep.
    #[error(
        "{value} is not a config file. Give each key its own --vary, and separate its values by commas: \
         --vary {key}=VALUE,VALUE"
    )]
    StrayValue { value: PathBuf, key: String },
    #[error("sweep.vary: {0}")]
    ConfiguredAxis(#[source] AxisError),
    #[error("nothing is varied; add --vary learner.lr=3e-5,1e-4, or sweep.vary in the config")]
    NothingVaried,
    #[error("{0} is both set and varied; for one value, write --vary {0}=VALUE")]
    SetAndVaried(String),
    #[error("{0} has another [sweep] than the first config; remove one of them")]
    OtherSweepSection(PathBuf),
    #[error("{0} is a run; give the sweep another --name")]
    FolderIsRun(PathBuf),
    #[error(
        "--device gives each run one device, but these runs vary their devices, have several \
         learner.ranks, or wait for other processes; omit --device"
    )]
    OwnDevices,
    #[error(
        "halving adds evaluations, which would change where eval.patience ends a run; \
         add --set eval.patience=0"
    )]
    HalvingWithPatience,

    // A member is invalid, or can't be compared with the others.
    #[error("{name}: {reason}")]
    NewMember {
        name: String,
        reason: Box<SweepError>,
    },
    #[error(
        "{name}: {reason}\nTo start the sweep anew and keep its earlier runs, give it another --name"
    )]
    StartedMember {
        name: String,
        reason: Box<SweepError>,
    },
    #[error("a sweep compares the final evaluations, so it needs eval.after and held-out examples")]
    NoFinalEvaluation,
    #[error(
        "its held-out examples differ from those of {other}; give all runs one data.held_out_source, and the \
         same data.held_out"
    )]
    OtherExamples { other: String },
    #[error(
        "it is evaluated by another reward than {other}; give all runs one more [[reward]] with weight = 0, \
         and name that in eval.reward"
    )]
    OtherReward { other: String },
    #[error("it has already trained {done} steps, and run.steps is {steps}; restore that")]
    TooManySteps { done: u64, steps: u64 },
    #[error("{0}")]
    Changed(Changes),
    #[error(
        "{repository} has been updated since {member} was started. Add --set {} to keep that \
         commit, or give the sweep another --name",
        shell::argument(set)
    )]
    SourceUpdated {
        repository: String,
        member: String,
        set: String,
    },

    // A member's training has failed.
    #[error("{0} has changed since the sweep was started")]
    InputChanged(Input),
    /// `message` is what the member's process has printed.
    #[error("{message} (its output is in {log})")]
    Reported { message: String, log: PathBuf },
    #[error("it ended with {status} (its output is in {log})")]
    Exited { status: ExitStatus, log: PathBuf },
    #[error(
        "it ended without an evaluation; if run.max_hours or cost.budget_usd cut it off, raise that limit"
    )]
    NotEvaluated,
    #[error("{0} has been deleted")]
    Deleted(String),

    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error("run.store: {path}: {source}")]
    Store { path: PathBuf, source: io::Error },
    #[error("{path}: {reason}")]
    StoredConfig {
        path: PathBuf,
        reason: Box<ConfigError>,
    },
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Address(#[from] AddrParseError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error(transparent)]
    Grid(#[from] GridError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    RunStore(#[from] RunStoreError),
    #[error(transparent)]
    Rewards(#[from] NotReady),
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl SweepError {
    /// Returns a function that adds `path` to an I/O error.
    pub(crate) fn in_file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File {
            path: path.to_owned(),
            source,
        }
    }
}
