//! A rollout worker's state machine, which does no I/O. Its inputs are commands, engine events and
//! lost connections. Its outputs are messages and actions, which [`crate::service`] carries out.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tina_config::AdapterSwap;
use tina_proto::v1::{
    AdapterLoaded, Cancel, LoadAdapter, PolicyVersion, Sample, SampleFailed, WorkerHeartbeat,
    WorkerHello, WorkerReady, WorkerStop, WorkerWelcome, worker_command::Command,
    worker_message::Message,
};
use tina_sampler::{EngineCommand, Event};
use tracing::{info, warn};

use crate::{
    adapter::{AdapterError, ReadyAdapter},
    check::{self, ParsedRunSpec, RunPlan, SpecError},
    error::ProtocolError,
    samples::Samples,
};

/// The maximum number of commands that may be queued while the model or an adapter is loading.
const MAX_PENDING: usize = 4096;

/// What the service loop has to do.
#[derive(Debug)]
pub(crate) enum Action {
    /// Load this run's model, then call [`WorkerState::model_loaded`].
    LoadModel {
        run: Arc<ParsedRunSpec>,
        /// The coordinator's settings for the number of concurrent sequences and for KV cache
        /// memory.
        offer: Box<WorkerWelcome>,
    },
    /// Fetch this adapter and prepare it for the engine, then call [`WorkerState::fetched`].
    Fetch {
        version: PolicyVersion,
        /// The adapter's size in bytes according to the coordinator, or 0 if it is unknown.
        bytes: u64,
        /// The NCCL link over which the learner sends the adapter. Without one, or if it fails, the
        /// adapter is fetched over gRPC.
        gpu_link: Option<Vec<u8>>,
    },
    Engine(EngineCommand),
    Stop(WorkerStop),
    /// The coordinator won't give this worker any work. The string is the reason.
    Refused(String),
    /// Stop the worker with an error, because the coordinator violated the protocol.
    Fail(ProtocolError),
    /// Stop the worker with an error, because the run's config can't be parsed.
    BadConfig(SpecError),
}

/// A model that is ready to sample.
#[derive(Clone, Debug)]
pub(crate) struct LoadedModel {
    pub(crate) run: Arc<ParsedRunSpec>,
    /// The Ready message that describes the model. It is sent to the coordinator on every new
    /// connection.
    pub(crate) ready: WorkerReady,
    pub(crate) plan: RunPlan,
}

#[derive(Debug, Default)]
enum ModelState {
    #[default]
    None,
    Loading {
        run: Arc<ParsedRunSpec>,
        offer: Box<WorkerWelcome>,
    },
    Ready(Box<LoadedModel>),
}

/// The state of a worker. It survives reconnects.
#[derive(Debug, Default)]
pub(crate) struct WorkerState {
    hello: WorkerHello,
    /// The number of connections so far.
    epoch: u64,
    pub(crate) welcomed: bool,
    model: ModelState,
    /// The `AdapterLoaded` message for the adapter that the engine currently samples with.
    held: Option<AdapterLoaded>,
    /// The adapter that is being fetched or loaded.
    loading: Option<PolicyVersion>,
    /// The `AdapterLoaded` message to send once the engine has switched to the next adapter.
    acknowledgement: Option<AdapterLoaded>,
    /// Commands that wait for the model or for an adapter.
    pending: VecDeque<Command>,
    outgoing: VecDeque<Message>,
    samples: Samples,
}

impl WorkerState {
    pub(crate) fn new(hello: WorkerHello) -> Self {
        Self {
            hello,
            ..Self::default()
        }
    }

    /// Starts a new connection, and returns its first message. Queued messages and commands are
    /// dropped, because the coordinator will repeat its requests. The model, adapter, samples and
    /// completions are kept.
    pub(crate) fn connected(&mut self) -> WorkerHello {
        self.epoch += 1;
        self.welcomed = false;
        self.outgoing.clear();
        self.pending.clear();
        self.hello.clone()
    }

    pub(crate) fn has_message(&self) -> bool {
        !self.outgoing.is_empty()
    }

    pub(crate) fn next_message(&mut self) -> Option<Message> {
        self.outgoing.pop_front()
    }

    /// Queues a message for the coordinator, but only if its Welcome message has arrived on this
    /// connection.
    fn send(&mut self, message: Message) {
        if self.welcomed {
            self.outgoing.push_back(message);
        }
    }

    pub(crate) fn command(&mut self, command: Command) -> Vec<Action> {
        let mut actions = Vec::new();
        match command {
            Command::Welcome(welcome) => self.welcome(welcome, &mut actions),
            Command::Stop(stop) => actions.push(Action::Stop(stop)),
            Command::Refused(refused) => actions.push(Action::Refused(refused.reason)),
            _ if !self.welcomed => actions.push(Action::Fail(ProtocolError::CommandBeforeWelcome)),
            Command::Cancel(cancel) => self.cancel(cancel, &mut actions),
            Command::CompletionAck(ack) => {
                self.samples.forget(ack.group_id, &[ack.sample_index]);
            }
            command @ (Command::LoadAdapter(_) | Command::Sample(_)) => {
                self.enqueue(command, &mut actions);
            }
        }
        actions
    }

    fn cancel(&mut self, cancel: Cancel, actions: &mut Vec<Action>) {
        let id = cancel.group_id;
        let indices = cancel.sample_indices;
        self.cancel_pending(id, &indices);
        self.samples.forget(id, &indices);
        if matches!(self.model, ModelState::Ready(_)) {
            actions.push(Action::Engine(EngineCommand::Cancel { id, indices }));
        }
    }

    /// Queues a command that may have to wait for the model or an adapter, and runs what can run.
    fn enqueue(&mut self, command: Command, actions: &mut Vec<Action>) {
        if self.pending.len() >= MAX_PENDING {
            let error = ProtocolError::TooManyCommands { limit: MAX_PENDING };
            return actions.push(Action::Fail(error));
        }

        if let Command::LoadAdapter(_) = command {
            self.skip_outdated_loads();
        }
        self.pending.push_back(command);
        self.run_pending(actions);
    }

    /// Drops the adapters that are still waiting for their turn, so that a worker which loads more
    /// slowly than the learner trains doesn't fall further and further behind. An adapter is kept if
    /// the learner is sending it over NCCL, or if a request is waiting.
    fn skip_outdated_loads(&mut self) {
        let is_request = |command: &Command| matches!(command, Command::Sample(_));
        if !self.pending.iter().any(is_request) {
            self.pending.retain(
                |command| matches!(command, Command::LoadAdapter(load) if load.by_gpu_link),
            );
        }
    }

    fn welcome(&mut self, mut offer: WorkerWelcome, actions: &mut Vec<Action>) {
        let Some(spec) = offer.spec.take() else {
            return actions.push(Action::Fail(ProtocolError::NoSpec));
        };
        let run = match ParsedRunSpec::parse(spec) {
            Ok(run) => Arc::new(run),
            Err(error) => return actions.push(Action::BadConfig(error)),
        };
        self.welcomed = true;

        let known = match &self.model {
            ModelState::None => None,
            ModelState::Loading { run, .. } => Some(run),
            ModelState::Ready(model) => Some(&model.run),
        };
        if known.is_some_and(|known| known.is_compatible_with(&run)) {
            self.announce();
            return;
        }

        // The worker has no model for this run yet. If a model is still loading for a previous run,
        // `model_loaded` deals with that when the load finishes.
        let under_way = matches!(self.model, ModelState::Loading { .. });
        self.held = None;
        self.loading = None;
        self.samples = Samples::default();
        self.model = ModelState::Loading {
            run: run.clone(),
            offer: Box::new(offer.clone()),
        };
        if !under_way {
            actions.push(Action::LoadModel {
                run,
                offer: Box::new(offer),
            });
        }
    }

    /// Handles a model that has finished loading, together with its engine.
    pub(crate) fn model_loaded(&mut self, model: LoadedModel) -> Vec<Action> {
        if let ModelState::Loading { run, offer } = &self.model
            && !model.run.is_compatible_with(run)
        {
            return vec![Action::LoadModel {
                run: run.clone(),
                offer: offer.clone(),
            }];
        }

        self.hello.device = model.ready.device.clone();
        self.model = ModelState::Ready(Box::new(model));
        let mut actions = Vec::new();
        if self.welcomed {
            self.announce();
            self.run_pending(&mut actions);
        }
        actions
    }

    /// Tells the coordinator that the worker is ready, and sends all unacknowledged completions again.
    fn announce(&mut self) {
        let ModelState::Ready(model) = &self.model else {
            return;
        };
        self.outgoing.push_back(Message::Ready(model.ready.clone()));
        let unacknowledged = self.samples.completions().cloned().map(Message::Completion);
        self.outgoing.extend(unacknowledged);
    }

    /// Carries out the pending commands in order. Those that have to wait for an adapter stay pending.
    fn run_pending(&mut self, actions: &mut Vec<Action>) {
        let ModelState::Ready(model) = &self.model else {
            return;
        };
        let swap = model.plan.swap;
        for command in std::mem::take(&mut self.pending) {
            match command {
                Command::LoadAdapter(load) if self.loading.is_none() => {
                    self.load_adapter(load, actions);
                }
                Command::Sample(sample) if !self.waits(&sample, swap) => {
                    self.sample(sample, actions);
                }
                other => self.pending.push_back(other),
            }
        }
    }

    /// Returns whether a sampling request must wait for an adapter that is being loaded. If the
    /// engine finishes its running sequences before it switches adapters (drain mode), every
    /// request waits. Otherwise only requests that need the new adapter wait.
    fn waits(&self, sample: &Sample, swap: AdapterSwap) -> bool {
        let announced = self.pending.iter().filter_map(|command| match command {
            Command::LoadAdapter(load) => load.version.as_ref(),
            _ => None,
        });
        let mut coming = self.loading.iter().chain(announced);
        let digest = sample.version.as_ref().map(|version| &version.digest);
        coming.any(|version| swap == AdapterSwap::Drain || Some(&version.digest) == digest)
    }

    fn load_adapter(&mut self, load: LoadAdapter, actions: &mut Vec<Action>) {
        let version = load.version.unwrap_or_default();
        if let Err(error) = version.checked_digest() {
            return self.adapter_failed(version, &error.into());
        }

        // A step that changed nothing produces the same adapter under a new version, which needn't
        // be loaded again. An NCCL transfer is the exception, because the learner blocks until the
        // worker receives it.
        if !load.by_gpu_link
            && let Some(held) = &mut self.held
            && let Some(name) = &mut held.version
            && name.digest == version.digest
        {
            if *name != version {
                *name = version.clone();
                actions.push(Action::Engine(EngineCommand::RenameAdapter(version)));
            }
            let again = held.clone();
            return self.send(Message::AdapterLoaded(again));
        }

        let gpu_link = match &self.model {
            ModelState::Ready(model) if load.by_gpu_link => Some(model.ready.gpu_link.clone()),
            _ => None,
        };
        self.loading = Some(version.clone());
        actions.push(Action::Fetch {
            version,
            bytes: load.bytes,
            gpu_link,
        });
    }

    fn adapter_failed(&mut self, version: PolicyVersion, error: &AdapterError) {
        let error = error.to_string();
        warn!(version = %version.short(), error, "adapter not loaded");
        let failed = AdapterLoaded {
            version: Some(version),
            error,
            ..AdapterLoaded::default()
        };
        self.send(Message::AdapterLoaded(failed));
    }

    /// Handles the result of fetching an adapter.
    pub(crate) fn fetched(
        &mut self,
        version: PolicyVersion,
        fetched: Result<ReadyAdapter, AdapterError>,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.loading.as_ref() != Some(&version) {
            return actions; // The adapter belongs to an earlier run.
        }
        match fetched {
            Ok(ready) => {
                for (id, indices) in self.samples.drop_before(self.epoch) {
                    actions.push(Action::Engine(EngineCommand::Cancel { id, indices }));
                }
                self.acknowledgement = Some(ready.acknowledgement);
                let adapter = Box::new(ready.adapter);
                actions.push(Action::Engine(EngineCommand::LoadAdapter(adapter)));
            }
            Err(error) => {
                self.loading = None;
                self.adapter_failed(version, &error);
                self.run_pending(&mut actions);
            }
        }
        actions
    }

    fn sample(&mut self, sample: Sample, actions: &mut Vec<Action>) {
        let ModelState::Ready(model) = &self.model else {
            return;
        };
        match check::sample(sample, &model.plan) {
            Ok((request, indices)) => {
                let needed = self.samples.ask(&request, &indices, self.epoch);
                for completion in needed.completions {
                    self.send(Message::Completion(completion));
                }
                let (id, indices) = (request.id, needed.cancelled);
                if !indices.is_empty() {
                    actions.push(Action::Engine(EngineCommand::Cancel { id, indices }));
                }
                let indices = needed.new;
                if !indices.is_empty() {
                    actions.push(Action::Engine(EngineCommand::Submit { request, indices }));
                }
            }
            Err(failed) => {
                warn!(error = failed.error, "sample refused");
                self.send(Message::SampleFailed(failed));
            }
        }
    }

    fn cancel_pending(&mut self, group_id: u64, indices: &[u32]) {
        self.pending.retain_mut(|command| match command {
            Command::Sample(sample) if sample.group_id == group_id => {
                sample
                    .sample_indices
                    .retain(|index| !indices.is_empty() && !indices.contains(index));
                !sample.sample_indices.is_empty()
            }
            _ => true,
        });
    }

    pub(crate) fn engine_event(&mut self, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Completed {
                request,
                completion,
            } => {
                let dropped = self.samples.complete(&request, completion.clone());
                if dropped > 0 {
                    warn!(
                        dropped,
                        "too many unacknowledged completions; the oldest are dropped"
                    );
                }
                self.send(Message::Completion(completion));
            }
            // This engine only reports whole completions.
            Event::Tokens { .. } => {}
            Event::Failed {
                request,
                indices,
                error,
            } => {
                let error = error.to_string();
                warn!(group_id = request.id, error, "sample failed");

                self.samples.fail(&request, &indices);
                self.send(Message::SampleFailed(SampleFailed {
                    group_id: request.id,
                    sample_indices: indices,
                    error,
                }));
            }
            Event::AdapterLoaded { version, pause } => {
                self.adapter_swapped(&version, pause);
                self.run_pending(&mut actions);
            }
        }
        actions
    }

    /// Tells the coordinator that the engine now samples with the new adapter.
    fn adapter_swapped(&mut self, version: &PolicyVersion, pause: Duration) {
        self.loading = None;
        let Some(mut loaded) = self.acknowledgement.take() else {
            return;
        };

        loaded.pause_seconds = pause.as_secs_f64();
        let pause_ms = loaded.pause_seconds * 1e3;
        info!(
            "adapter loaded: {} in {:.2} s, with a pause of {pause_ms:.1} ms",
            version.short(),
            loaded.seconds
        );
        self.held = Some(loaded.clone());
        self.send(Message::AdapterLoaded(loaded));
    }

    /// Queues a heartbeat, unless one still waits to be sent. `heartbeat` has the engine's load.
    pub(crate) fn heartbeat(&mut self, mut heartbeat: WorkerHeartbeat) {
        for message in &mut self.outgoing {
            if let Message::Heartbeat(waiting) = message {
                waiting.warnings.append(&mut heartbeat.warnings);
                waiting.peak_gpu_bytes = waiting.peak_gpu_bytes.max(heartbeat.peak_gpu_bytes);
                return;
            }
        }

        let waiting: usize = self.pending.iter().map(samples_in).sum();
        heartbeat.queued = heartbeat.queued.saturating_add(waiting as u32);
        heartbeat.version = self.held.as_ref().and_then(|held| held.version.clone());
        if let ModelState::Ready(model) = &mut self.model {
            // Remember the highest number of concurrent sequences so far. It is reported to a
            // restarted coordinator, which may already have assigned that many completions to this
            // worker.
            model.ready.slots = model.ready.slots.max(heartbeat.slots);
        }
        self.send(Message::Heartbeat(heartbeat));
    }
}

fn samples_in(command: &Command) -> usize {
    match command {
        Command::Sample(sample) => sample.sample_indices.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests;
