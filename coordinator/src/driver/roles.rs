//! The gRPC streams on which the workers and the learner receive commands.

use std::{collections::BTreeMap, mem::take};

use tina_proto::v1::{
    LearnerCommand, LearnerStop, WorkerCommand, WorkerStop, learner_command::Command as ToLearner,
    worker_command::Command as ToWorker,
};
use tina_scheduler::{Event, StreamId};

use crate::services::Outbox;

type Streams<C> = BTreeMap<StreamId, Outbox<C>>;

#[derive(Default)]
pub(super) struct Roles {
    pub(super) workers: Streams<WorkerCommand>,
    /// The learner's stream. A second learner may briefly be present while it takes over or is
    /// rejected.
    pub(super) learners: Streams<LearnerCommand>,
    /// Whether another run follows on the same address. Workers then reconnect instead of exiting.
    keep_workers: bool,
}

fn to_worker(command: ToWorker) -> WorkerCommand {
    let command = Some(command);
    WorkerCommand { command }
}

fn to_learner(command: ToLearner) -> LearnerCommand {
    let command = Some(command);
    LearnerCommand { command }
}

/// Sends a command on a stream. If that fails, closes the stream and returns an [`Event::Lost`].
fn send<C>(streams: &mut Streams<C>, stream: StreamId, command: C) -> Option<Event> {
    let Err(reason) = streams.get(&stream)?.send(command) else {
        return None;
    };
    streams.remove(&stream)?.close(reason);
    Some(Event::Lost(stream, reason.to_owned()))
}

impl Roles {
    pub(super) fn new(keep_workers: bool) -> Self {
        Self {
            keep_workers,
            ..Self::default()
        }
    }

    pub(super) fn send_to_worker(&mut self, stream: StreamId, command: ToWorker) -> Option<Event> {
        send(&mut self.workers, stream, to_worker(command))
    }

    pub(super) fn send_to_learner(
        &mut self,
        stream: StreamId,
        command: ToLearner,
    ) -> Option<Event> {
        send(&mut self.learners, stream, to_learner(command))
    }

    pub(super) fn forget(&mut self, stream: StreamId) {
        self.workers.remove(&stream);
        self.learners.remove(&stream);
    }

    pub(super) fn close(&mut self, stream: StreamId, reason: &str) {
        if let Some(outbox) = self.workers.remove(&stream) {
            outbox.close(reason);
        } else if let Some(outbox) = self.learners.remove(&stream) {
            outbox.close(reason);
        }
    }

    /// Tells one process to exit while the run continues.
    pub(super) fn stop(&mut self, stream: StreamId, reason: String) {
        let over = false;
        if let Some(outbox) = self.workers.remove(&stream) {
            outbox.finish(to_worker(ToWorker::Stop(WorkerStop { reason, over })));
        } else if let Some(outbox) = self.learners.remove(&stream) {
            if self.keep_workers {
                outbox.close_for_retry("the run hasn't begun");
            } else {
                outbox.finish(to_learner(ToLearner::Stop(LearnerStop { reason, over })));
            }
        }
    }

    /// Tells a drained worker to exit with success, so that nothing restarts it.
    pub(super) fn dismiss(&mut self, stream: StreamId) {
        if let Some(outbox) = self.workers.remove(&stream) {
            let reason = "an operator has drained this worker".to_owned();
            outbox.finish(to_worker(ToWorker::Stop(WorkerStop { reason, over: true })));
        }
    }

    /// Tells all processes to exit. `over` means that the run has ended permanently, so the
    /// processes should not be replaced. If another run follows on the same address, workers are
    /// only disconnected.
    pub(super) fn stop_all(&mut self, reason: &str, over: bool) {
        for outbox in take(&mut self.workers).into_values() {
            if self.keep_workers {
                outbox.close_for_retry("the training run is starting; reconnect to join it");
            } else {
                let reason = reason.to_owned();
                outbox.finish(to_worker(ToWorker::Stop(WorkerStop { reason, over })));
            }
        }
        for outbox in take(&mut self.learners).into_values() {
            let reason = reason.to_owned();
            outbox.finish(to_learner(ToLearner::Stop(LearnerStop { reason, over })));
        }
    }
}
