//! One sample of a round: its state, its workers, and its failures.

use std::{collections::BTreeMap, sync::Arc};

use tina_run_state::Completion;

use super::{address::StreamId, types::PromptKey};

#[derive(Debug, Default)]
pub(super) enum SampleState {
    /// It waits for a worker, or an episode for the environment.
    #[default]
    Pending,
    /// An episode is being played. Its calls of the model have records of their own.
    Playing,
    /// A worker has it, or two if the first makes no progress.
    InFlight(Vec<StreamId>),
    /// It arrived, and is being scored or written to the journal.
    Arrived,
    Done(Arc<Completion>),
}

impl SampleState {
    /// The workers that are sampling it.
    pub(super) fn workers(&self) -> &[StreamId] {
        match self {
            Self::InFlight(workers) => workers,
            _ => &[],
        }
    }

    pub(super) fn done(&self) -> Option<&Arc<Completion>> {
        match self {
            Self::Done(scored) => Some(scored),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct SampleRecord {
    pub(super) state: SampleState,
    pub(super) scored: Option<Arc<Completion>>,
    /// Workers that get an acknowledgement when it is in the journal.
    pub(super) waiting: Vec<StreamId>,
    pub(super) failures: BTreeMap<Arc<str>, Failure>,
    /// The prompt, if this is an episode's call.
    pub(super) prompt: PromptKey,
    /// The worker that answered the episode last. It may still have the keys and values of the
    /// conversation.
    pub(super) last_worker: Option<StreamId>,
}

#[derive(Debug, Default)]
pub(super) struct Failure {
    pub(super) times: u32,
    pub(super) error: String,
}
