//! The errors that end a rollout worker.

use std::io;

use tina_model::ModelError;
use tina_net::session::SessionError;
use tokio::task::JoinError;

use crate::{check::SpecError, model_download::DownloadError, switch_check::SwitchFault};

#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The coordinator is unreachable, or refuses this worker.
    #[error(transparent)]
    Session(#[from] SessionError),
    /// The model or the device can't be used.
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(
        "the model isn't on this machine ({local}), and can't be downloaded from the coordinator: \
         {source}. A copy can be given with --model"
    )]
    ModelUnavailable {
        local: LocalModelError,
        source: Box<DownloadError>,
    },
    #[error(
        "weight sync check failed: {0}, so this worker would sample with a wrong policy. Use \
         another device or other versions of PyTorch and transformers (docs/pytorch.md)"
    )]
    AdapterSwitch(#[source] SwitchFault),
    /// The run specification from the coordinator is incompatible with the model or with this build
    /// of Tina.
    #[error("the run's specification: {0}")]
    Spec(#[from] SpecError),
    /// The coordinator told this worker to stop before the run had finished. The string is its
    /// reason.
    #[error("the coordinator stopped this worker before the end of the run: {0}")]
    Stopped(String),
    /// The coordinator won't give this worker any work. The string is its reason.
    #[error("the coordinator refuses this worker: {0}")]
    Refused(String),
    #[error(
        "the coordinator at {url} breaks the protocol: {source}; check that it runs the same version of Tina as this worker"
    )]
    Protocol { url: String, source: ProtocolError },
    #[error("the sampling engine stopped unexpectedly: {0}")]
    Engine(#[from] EngineError),
}

/// Why this machine's own copy of the model can't be used.
#[derive(Debug, thiserror::Error)]
pub enum LocalModelError {
    #[error("{name} has other weights on this machine")]
    OtherWeights { name: String },
    #[error(transparent)]
    Open(Box<WorkerError>),
}

/// How the coordinator has violated the protocol.
#[derive(Debug, thiserror::Error)]
pub enum ProtocolError {
    #[error("it sent a command before its Welcome")]
    CommandBeforeWelcome,
    #[error("it sent more than {limit} commands while an adapter was loading")]
    TooManyCommands { limit: usize },
    #[error("its Welcome has no run specification")]
    NoSpec,
}

/// The engine's thread, or a task that works for it, has failed.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("it was never started")]
    NotStarted,
    #[error(transparent)]
    Spawn(io::Error),
    #[error("its thread ended")]
    ThreadEnded,
    #[error("loading the model: {0}")]
    LoadTask(#[source] JoinError),
    #[error("fetching an adapter: {0}")]
    FetchTask(#[source] JoinError),
}
