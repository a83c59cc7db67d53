//! Errors that stop a learner, or one of its data-parallel ranks, before the run is over.

use std::path::{Path, PathBuf};

use tina_config::ConfigError;
use tina_http_client::openai::ServerError;
use tina_model::ModelError;
use tina_net::{
    adapters::TransportError,
    listener::ListenError,
    session::{self, SessionError},
};
use tina_trainer::{OptimizerStateError, TrainError};
use tokio::task::JoinError;

use crate::{
    algorithm::teacher::UnfitTeacher,
    checkpoint::CheckpointError,
    sampler_check::{WrongRank, WrongSampler},
};

impl From<TrainError> for LearnerError {
    fn from(error: TrainError) -> Self {
        match error {
            TrainError::OutOfMemory { .. } => Self::OutOfMemory(error),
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
    /// The run specification lacks a value. The string says which.
    #[error("invalid run specification: {0}")]
    IncompleteSpec(&'static str),
    #[error("model.source: {0}")]
    ModelSource(#[source] ModelError),
    #[error("lora.init_from, {}: {source}", folder.display())]
    InitialAdapter {
        folder: PathBuf,
        source: Box<ModelError>,
    },
    #[error("teacher.adapter, {}: {source}", folder.display())]
    TeacherAdapter {
        folder: PathBuf,
        source: Box<ModelError>,
    },
    #[error("teacher.adapter: {0}")]
    TeacherProvenance(#[source] tina_run::provenance::ProvenanceError),
    #[error(
        "replaying step {step} gave another adapter than the journal has, although the build, the numerics \
         and the micro-batches are those of the record. So an input has changed, the hardware is faulty, or \
         Tina has a bug. No adapter was replaced. Restore the run's checkpoints, or start a new run with \
         lora.init_from set to one of its adapters"
    )]
    ReplayDiffers { step: u64 },
    #[error(
        "{key} has other weights than the teacher that the run began with. Restore them, or continue with the \
         new teacher in a fork from a step that has a checkpoint (--from RUN@STEP)"
    )]
    ChangedTeacher { key: &'static str },
    #[error(transparent)]
    UnfitTeacher(#[from] UnfitTeacher),
    #[error("teacher.key_env: {0}")]
    TeacherKey(#[source] tina_http_client::openai::MissingKey),
    #[error("teacher.source: {0}")]
    TeacherSource(ModelError),
    #[error("the run is incompatible with the model: {0}")]
    Incompatible(#[from] Incompatibility),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Train(TrainError),
    /// The GPU has too little memory for even one sequence.
    #[error(
        "{0}; lower sampling.max_tokens or lora.rank, or use a smaller model \
         (`tina check CONFIG --gpu` shows what fits)"
    )]
    OutOfMemory(#[source] TrainError),
    #[error(
        "step {step}: the gradient norm is {norm}, and was not finite for {skipped} \
         steps in a row; lower learner.lr, or set learner.max_grad_norm if it is 0"
    )]
    Diverged { step: u64, norm: f64, skipped: u32 },
    #[error("step {}: {}", .0.step, .0)]
    WrongSampler(WrongSampler),
    #[error("step {}: {}", .0.step, .0)]
    WrongRank(WrongRank),
    #[error("teacher.url: {0}")]
    TeacherServer(#[from] ServerError),
    #[error(
        "teacher.url: a completion was constrained, as by an environment's response_format or \
         tool_choice, and the server doesn't know which tokens were allowed; use teacher.source instead"
    )]
    ConstraintWithTeacherServer,
    #[error("{0}")]
    Checkpoint(#[from] CheckpointError),
    #[error(
        "the KL penalty's reference model is the policy of step {step}, whose checkpoint \
         is missing from {}; --resume rebuilds it",
        folder.display()
    )]
    NoReference { step: u64, folder: PathBuf },
    /// No checkpoint can be used, and version 0 can't be made either. `reasons` are the warnings
    /// about the checkpoints in `folder`.
    #[error(
        "the run can't resume from any checkpoint: {}. Its initial adapter can't be made \
         again either: {source}. Restore that, or the run's checkpoints (--state-dir sets their \
         location)",
        unusable_checkpoints(folder, reasons)
    )]
    CannotResume {
        folder: PathBuf,
        reasons: Vec<String>,
        source: Box<Self>,
    },
    #[error("listening for other ranks (--ranks-listen): {0}")]
    Listen(#[from] ListenError),
    #[error("the coordinator did not accept the adapter: {0}")]
    Publish(#[from] TransportError),
    #[error("the learner's compute thread exited unexpectedly: {0}")]
    Thread(#[from] JoinError),
}

fn unusable_checkpoints(folder: &Path, reasons: &[String]) -> String {
    match reasons {
        [] => format!("{} has no checkpoint", folder.display()),
        reasons => reasons.join("; "),
    }
}

/// How the run's settings or its checkpoint don't fit a model.
#[derive(Debug, thiserror::Error)]
pub enum Incompatibility {
    #[error(
        "sequences can have {tokens} tokens, but the model's context length is {context_length}; lower \
         sampling.max_tokens"
    )]
    ContextLength {
        tokens: usize,
        context_length: usize,
    },
    #[error(
        "sequences can have {tokens} tokens, but the teacher's context length is \
         {context_length}; lower sampling.max_tokens, or shorten teacher.system_prompt"
    )]
    TeacherContextLength {
        tokens: usize,
        context_length: usize,
    },
    /// `saved` and `loaded` are the digests of the two models.
    #[error(
        "the checkpoint of step {step} was made with model {saved}, but the loaded model is {loaded}"
    )]
    CheckpointModel {
        step: u64,
        saved: String,
        loaded: String,
    },
    #[error("the checkpoint of step {step} has different parameters: {source}")]
    CheckpointParameters {
        step: u64,
        source: Box<OptimizerStateError>,
    },
}
