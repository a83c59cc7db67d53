//! Tracks one completion that has to be sampled: its state, its workers, and its failures.

use std::{collections::BTreeMap, sync::Arc};

use tina_results::Completion;

use crate::{address::StreamId, types::PromptKey};

#[derive(Debug, Default)]
pub(crate) enum SampleState {
    /// The sample is waiting for a worker, or the episode for an environment process.
    #[default]
    Pending,
    /// The episode is running. Each of its model calls is tracked in a separate record.
    Playing,
    /// The listed workers are generating the sample. All but the first run duplicates.
    InFlight(Vec<StreamId>),
    /// The completion has arrived, and is being scored or written to the journal.
    Arrived,
    Done(Arc<Completion>),
}

impl SampleState {
    /// Returns the workers that are currently generating the sample.
    pub(crate) fn workers(&self) -> &[StreamId] {
        match self {
            Self::InFlight(workers) => workers,
            _ => &[],
        }
    }

    pub(crate) fn done(&self) -> Option<&Arc<Completion>> {
        match self {
            Self::Done(scored) => Some(scored),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct SampleRecord {
    pub(crate) state: SampleState,
    pub(crate) scored: Option<Arc<Completion>>,
    /// The workers to acknowledge once the completion is in the journal.
    pub(crate) waiting: Vec<StreamId>,
    pub(crate) failures: BTreeMap<Arc<str>, Failure>,
    /// The hash of the prompt. The hash is only set for a model call of an episode.
    pub(crate) prompt: PromptKey,
    /// The worker that served the episode's last call. It may still have the conversation in its
    /// prefix cache.
    pub(crate) last_worker: Option<StreamId>,
}

#[derive(Debug, Default)]
pub(crate) struct Failure {
    pub(crate) times: u32,
    pub(crate) error: String,
}
