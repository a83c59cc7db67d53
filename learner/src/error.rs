//! Errors that stop a learner, or one of its data-parallel ranks, before the run is over.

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

use crate::checkpoint::CheckpointError;

impl From<TrainError> for LearnerError {
    fn from(error: TrainError) -> Self {
        match error {
            TrainError::OutOfMemory { .. } => Self::Other(format!(
                "{error}; lower sampling.max_tokens or lora.rank, or use a smaller model \
                 (`tina check CONFIG --gpu` shows what fits)"
            )),
            _ => Self::Train(error),
        }
    }
}

pub(crate) type End = session::End<LearnerError>;

#[derive(Debug, thiserror::Error)]
pub enum LearnerError {
    /// The coordinator told this learner to stop before the run had finished. The string is the
    /// reason.
    #[error("stopped by the coordinator before the run finished: {0}")]
    Stopped(String),
    /// The connection to the coordinator failed or was rejected. On a data-parallel rank other than
    /// rank 0, the failed connection is the one to rank 0.
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("{0}")]
    Config(#[from] ConfigError),
    #[error("teacher.source: {0}")]
    TeacherSource(ModelError),
    #[error("the run is incompatible with the model: {0}")]
    Incompatible(String),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Train(TrainError),
    #[error("teacher.url: {0}")]
    TeacherServer(#[from] ServerError),
    #[error("{0}")]
    Checkpoint(#[from] CheckpointError),
    #[error("listening for other ranks (--ranks-listen): {0}")]
    Listen(#[from] ListenError),
    #[error("the coordinator did not accept the adapter: {0}")]
    Publish(#[from] TransportError),
    #[error("the learner's compute thread exited unexpectedly: {0}")]
    Thread(#[from] JoinError),
    #[error("{0}")]
    Other(String),
}
