//! The reasons why a job or a reply from another rank is rejected.

use tina_model::kernels::distribution::OutOfRange;

use super::Node;
use crate::{Loss, SequenceError};

/// A job from rank 0 is invalid.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error("the {name} is {value}; it must be at least 0 and below 1")]
    Fraction { name: &'static str, value: f32 },
    #[error("a hyperparameter is out of range in {0:?}")]
    Loss(Box<Loss>),
    #[error("the job has no micro-batches")]
    Empty,
    #[error(
        "the job's reduction tree node {node:?} is incomplete, or invalid for {passes} micro-batches"
    )]
    Node { node: Node, passes: usize },
    #[error("micro-batch {number}: {source}")]
    MicroBatch {
        number: usize,
        source: MicroBatchError,
    },
}

/// One micro-batch of a job is invalid.
#[derive(Debug, thiserror::Error)]
pub enum MicroBatchError {
    #[error("it is empty, or has sequences with explicit targets")]
    Unsupported,
    #[error(transparent)]
    Distribution(#[from] OutOfRange),
    #[error("it has an empty group")]
    EmptyGroup,
    #[error("a group's shared prefix is not its prompt")]
    SharedPrefix,
    #[error("a group has several prompts")]
    SeveralPrompts,
    #[error(transparent)]
    Sequence(#[from] SequenceError),
    #[error("a log-prob is positive or NaN")]
    LogProb,
}

/// A rank's reply doesn't match its job.
#[derive(Debug, thiserror::Error)]
pub enum ReplyError {
    #[error("it sent a result that was not requested")]
    NotRequested,
    #[error("the results don't match the assigned micro-batches")]
    OtherMicroBatches,
    #[error("received {bytes} bytes for a gradient of {parameters} values")]
    GradientSize { bytes: usize, parameters: usize },
}
