//! Why a learner, or another of its ranks, ends before its run does.

use std::path::PathBuf;

use tina_config::ConfigError;
use tina_hub::ServerError;
use tina_model::ModelError;
use tina_net::{
    adapters::TransportError,
    listener::ListenError,
    session::{self, SessionError},
};
use tina_trainer::TrainError;
use tokio::task::JoinError;

use crate::{checkpoint::CheckpointError, grpo::MAX_SKIPPED};

impl From<TrainError> for LearnerError {
    fn from(error: TrainError) -> Self {
        match error {
            TrainError::NoRoom { .. } => Self::NoRoom(error),
            _ => Self::Train(error),
        }
    }
}

pub(crate) type End = session::End<LearnerError>;

#[derive(Debug, thiserror::Error)]
pub enum LearnerError {
    /// The coordinator ended this learner, but the run isn't over.
    #[error("told to end before the run is over: {0}")]
    Stopped(String),
    /// No coordinator answers, or it refuses this learner. For another rank it is rank 0.
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("{0}")]
    Config(#[from] ConfigError),
    #[error("model.source: {0}")]
    Source(ModelError),
    #[error("teacher.source: {0}")]
    TeacherSource(ModelError),
    /// Something is missing beside the config.
    #[error("the run's specification: {0}")]
    Incomplete(&'static str),
    #[error("the run's specification does not fit the model: {0}")]
    Misfit(String),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Train(TrainError),
    #[error(
        "{0}; lower sampling.max_tokens or lora.rank, or take a smaller model (`tina check CONFIG --gpu` says what fits)"
    )]
    NoRoom(TrainError),
    /// The adapter with which the run is to begin can't be used.
    #[error("lora.init_from, {}: {source}", folder.display())]
    Start { folder: PathBuf, source: ModelError },
    #[error("teacher.url: {0}")]
    TeacherServer(#[from] ServerError),
    #[error("teacher.key_env: {0}")]
    TeacherKey(String),
    #[error("teacher.adapter, {}: {source}", folder.display())]
    TeacherAdapter { folder: PathBuf, source: ModelError },
    /// The gradient was infinite or NaN in too many steps in a row.
    #[error(
        "step {step}: the gradient's norm is {norm}, and {MAX_SKIPPED} steps in a row had none \
         that is finite; lower learner.lr, or set learner.max_grad_norm if it is 0"
    )]
    NotFinite { step: u64, norm: f64 },
    #[error("{0}")]
    Checkpoint(#[from] CheckpointError),
    /// The run has gone on beyond every checkpoint of the learner.
    #[error(
        "the run stands at version {resume}, and {} holds no checkpoint that leads there; put the \
         run's checkpoints back (--state-dir says where they are), or start a new run",
        folder.display()
    )]
    NoCheckpoint {
        /// The newest version that the coordinator has recorded.
        resume: String,
        /// The folder in which the learner looked for checkpoints.
        folder: PathBuf,
    },
    /// Every checkpoint that the run could continue from is damaged.
    #[error(
        "the run can't go on from any checkpoint: {0}. Put back a copy of one, or start a new run from the last adapter (lora.init_from)"
    )]
    DamagedCheckpoints(String),
    /// The port for other ranks can't be opened.
    #[error("listening for other ranks (--ranks-listen): {0}")]
    Listen(#[from] ListenError),
    /// The coordinator doesn't take the new adapter.
    #[error("the coordinator does not take the adapter: {0}")]
    Publish(#[from] TransportError),
    #[error("the learner's computing thread ended unexpectedly: {0}")]
    Thread(#[from] JoinError),
}
