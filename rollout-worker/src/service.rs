//! A worker's service loop: carries messages between the coordinator, [`WorkerState`] and the engine.
//!
//! [`WorkerState`] makes all decisions; this module carries them out. Whatever takes long (loading the model,
//! fetching an adapter, sampling) runs in a task of its own, which outlives a lost connection.

use std::{
    convert::Infallible,
    future::Future,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{
    StreamExt as _,
    future::{BoxFuture, FutureExt as _, OptionFuture},
};
use tina_base::{device::DeviceName, host};
use tina_model::{Device, ModelSource, Updates};
use tina_net::{
    adapters::MAX_ADAPTER_BYTES,
    client::{AuthInterceptor, ClientOptions, LocateError, rollouts_client},
    gpu_link::NcclTransport,
    session::{self, Commands, End, Exit, Messages, Role, Session},
};
use tina_proto::v1::{
    Goodbye, PolicyVersion, WorkerFailed, WorkerHeartbeat, WorkerHello, WorkerMessage,
    worker_command::Command, worker_message::Message,
};
use tina_sampler::{Event, Gauges};
use tokio::{
    sync::Notify,
    task::{JoinError, JoinHandle, JoinSet},
    time::Instant,
};
use tonic::{Status, transport::Channel};
use tracing::{info, warn};

use crate::{
    adapter::{AdapterError, ReadyAdapter},
    error::{EngineError, WorkerError},
    fetch::AdapterFetch,
    model::{Loaded, RunningEngine, device_info, obtain_and_load},
    state::{Action, WorkerState},
    stored::StoredAdapters,
};

#[derive(Clone, Debug)]
pub struct WorkerOptions {
    pub coordinator: ClientOptions,
    /// The worker's name. It is unique in the run, and stays the same over reconnects.
    pub worker_id: String,
    /// The device to sample on.
    pub device: DeviceName,
    /// How many sequences are sampled at a time. `None` leaves that to the coordinator's config.
    pub slots: Option<u32>,
    /// How many workers divide the device's memory, if that is more than the run's config says.
    pub workers_on_device: usize,
    /// The updates of the learner or rank that is colocated in this process, if there is one. The
    /// two then share one copy of the model, and sampling pauses while an update needs the device.
    pub colocated: Option<Updates>,
    /// A copy of the run's model to use instead of `model.source`.
    pub model: Option<ModelSource>,
    /// Whether the coordinator has started this worker, and restarts it if it exits.
    pub is_supervised: bool,
    /// The worker exits after this long without contact with the coordinator.
    pub give_up_after: Duration,
}

impl WorkerOptions {
    /// Returns the default options: sample on the CPU, let the coordinator set the number of
    /// concurrent sequences, and exit after two minutes without contact.
    pub fn new(coordinator: ClientOptions, worker_id: impl Into<String>) -> Self {
        Self {
            coordinator,
            worker_id: worker_id.into(),
            device: DeviceName::Cpu,
            slots: None,
            workers_on_device: 1,
            colocated: None,
            model: None,
            is_supervised: false,
            give_up_after: Duration::from_secs(120),
        }
    }
}

/// Runs a rollout worker. Returns `Ok` when the run is over, the worker is drained or `shutdown`
/// completes, and an error if the coordinator ends the worker earlier or if waiting would not help.
pub async fn run(
    options: WorkerOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), WorkerError> {
    // Open the device before connecting, so that a missing GPU is reported at once.
    Device::keep_open(options.device)?;

    let hello = WorkerHello {
        worker_id: options.worker_id.clone(),
        device: Some(device_info(options.device, String::new())),
        version: tina_base::build::build_id(),
        address: host::address(),
        slots: options.slots.unwrap_or(0),
    };
    let mut worker = Worker {
        links: NcclTransport::on_device(options.device),
        options,
        state: WorkerState::new(hello),
        engine: None,
        model_task: None,
        fetches: JoinSet::new(),
        stored: None,
        last_heartbeat: (Instant::now(), 0),
    };

    let exit = worker.work(shutdown.boxed()).await?;
    if let Some(engine) = &worker.engine {
        log_acceptance(engine.thread.gauges());
    }
    info!(reason = exit.reason(), "the worker exits");
    Ok(())
}

/// The status of a finished run lists no workers, so the log keeps what speculative decoding gained.
fn log_acceptance(gauges: &Gauges) {
    let draft_tokens = gauges.draft_tokens.load(Ordering::Relaxed);
    if draft_tokens > 0 {
        info!(
            tokens = gauges.tokens.load(Ordering::Relaxed),
            passes = gauges.passes.load(Ordering::Relaxed),
            draft_tokens,
            accepted_tokens = gauges.accepted_tokens.load(Ordering::Relaxed),
            "speculative decoding"
        );
    }
}

/// A policy version, with its adapter or the reason why that can't be used.
type Fetched = (PolicyVersion, Result<ReadyAdapter, AdapterError>);

struct Worker {
    options: WorkerOptions,
    state: WorkerState,
    engine: Option<RunningEngine>,
    model_task: Option<JoinHandle<Loaded>>,
    /// The adapter that is being fetched, if there is one.
    fetches: JoinSet<Fetched>,
    links: NcclTransport,
    /// Access to `run.store`, for a worker on another machine than the coordinator's.
    stored: Option<Arc<StoredAdapters>>,
    /// When the last heartbeat was made, and how many tokens had been sampled by then.
    last_heartbeat: (Instant, u64),
}

impl Worker {
    /// Runs sessions, reconnecting between them, until the run is over. The future is boxed so that
    /// it is compiled once, in this crate.
    fn work<'a>(
        &'a mut self,
        shutdown: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<Exit, WorkerError>> {
        let (id, give_up_after) = (self.options.worker_id.clone(), self.options.give_up_after);
        session::run(self, id, give_up_after, shutdown).boxed()
    }

    fn act(&mut self, action: Action, session: &Session<Self>) -> Result<(), End<WorkerError>> {
        match action {
            Action::LoadModel { run, offer } => {
                // Drop the previous run's model first, to free its memory.
                self.engine = None;
                self.fetches = JoinSet::new();

                let options = self.options.clone();
                self.stored =
                    StoredAdapters::open(&run.config.run, &options.coordinator.url).map(Arc::new);
                let links = self.links.clone();
                self.model_task = Some(tokio::spawn(obtain_and_load(run, *offer, options, links)));
            }
            Action::Fetch {
                version,
                bytes,
                gpu_link,
            } => {
                let engine = self.engine()?;
                let max_bytes = if bytes == 0 { MAX_ADAPTER_BYTES } else { bytes };
                let lender = self.options.colocated.as_ref().map(Updates::worker_adapter);
                let fetch = AdapterFetch {
                    version: version.clone(),
                    bytes,
                    max_bytes,
                    gpu_link,
                    coordinator: session
                        .adapters()
                        .with_limit(max_bytes.min(MAX_ADAPTER_BYTES)),
                    is_local_child: self.options.is_supervised
                        && host::is_loopback_url(&self.options.coordinator.url),
                    links: self.links.clone(),
                    stored: self.stored.clone(),
                    loader: engine.loader.clone(),
                    operations: engine.thread.gauges().operations.clone(),
                    for_rank: lender.map(|lender| lender.begin_load(&version.digest)),
                };
                self.fetches.spawn(async { (version, fetch.run().await) });
            }
            Action::Engine(command) => {
                if !self.engine()?.thread.send(command) {
                    return Err(WorkerError::Engine(EngineError::ThreadEnded).into());
                }
            }
            Action::Stop(stop) if stop.over => return Err(End::Stopped(stop.reason)),
            Action::Stop(stop) => return Err(WorkerError::Stopped(stop.reason).into()),
            // A restart would change nothing, so a supervised worker stays connected.
            Action::Refused(reason) if self.options.is_supervised => {
                warn!("{}", WorkerError::Refused(reason));
            }
            Action::Refused(reason) => return Err(WorkerError::Refused(reason).into()),
            Action::BadConfig(error) => return Err(WorkerError::Spec(error).into()),
            Action::Fail(source) => {
                let url = self.options.coordinator.url.clone();
                return Err(WorkerError::Protocol { url, source }.into());
            }
        }
        Ok(())
    }

    fn engine(&self) -> Result<&RunningEngine, WorkerError> {
        Ok(self.engine.as_ref().ok_or(EngineError::NotStarted)?)
    }

    fn model_loaded(
        &mut self,
        joined: Result<Loaded, JoinError>,
    ) -> Result<Vec<Action>, WorkerError> {
        self.model_task = None;
        let (model, engine) = joined.map_err(EngineError::LoadTask)??;
        info!(
            digest = model.ready.model_digest,
            slots = model.ready.slots,
            "model loaded"
        );

        self.engine = Some(engine);
        self.last_heartbeat = (Instant::now(), 0);
        Ok(self.state.model_loaded(model))
    }

    fn adapter_fetched(
        &mut self,
        joined: Result<Fetched, JoinError>,
    ) -> Result<Vec<Action>, WorkerError> {
        let (version, adapter) = joined.map_err(EngineError::FetchTask)?;
        if adapter.is_err() {
            // Loading an adapter may be the first call that finds the backend ended.
            self.engine()?.loader.decoder.check_usable()?;
        }

        // The coordinator divides the next step by the speeds that it knows by then.
        self.heartbeat();
        Ok(self.state.fetched(version, adapter))
    }

    /// Handles the engine's next event, which is `None` if its thread has ended.
    fn engine_event(&mut self, event: Option<Event>) -> Result<Vec<Action>, WorkerError> {
        let event = event.ok_or(EngineError::ThreadEnded)?;
        if let Event::Failed { .. } = event {
            // If the backend itself has ended, only a new process can go on.
            self.engine()?.loader.decoder.check_usable()?;
        }
        Ok(self.state.engine_event(event))
    }

    fn heartbeat(&mut self) {
        let Some(engine) = &self.engine else {
            return self.state.heartbeat(WorkerHeartbeat::default());
        };

        let gauges = engine.thread.gauges();
        let tokens_total = gauges.tokens.load(Ordering::Relaxed);
        let now = (Instant::now(), tokens_total);
        let (then, before) = std::mem::replace(&mut self.last_heartbeat, now);
        let seconds = (now.0 - then).as_secs_f64();
        let sampled = tokens_total.saturating_sub(before) as f64;

        // A worker that pauses for an update isn't stuck for as long as the update advances.
        let colocated = self.options.colocated.as_ref();
        let update_operations = colocated.map_or(0, |updates| updates.operations().total());

        let decoding = gauges.decoding_time();
        self.state.heartbeat(WorkerHeartbeat {
            decoding_nanos_total: decoding.nanos,
            decoding_nanos_at_peak_total: decoding.nanos_at_peak,
            peak_gpu_bytes: gauges.take_peak_gpu_bytes(),
            slots_used: gauges.slots_used.load(Ordering::Relaxed),
            queued: gauges.queued.load(Ordering::Relaxed),
            slots: gauges.slots.load(Ordering::Relaxed),
            kv_bytes: gauges.kv_bytes.load(Ordering::Relaxed),
            kv_limit_bytes: gauges.kv_limit.load(Ordering::Relaxed),
            peak_rss_bytes: tina_net::peak_rss_bytes().unwrap_or(0),
            draft_tokens_total: gauges.draft_tokens.load(Ordering::Relaxed),
            accepted_tokens_total: gauges.accepted_tokens.load(Ordering::Relaxed),
            passes_total: gauges.passes.load(Ordering::Relaxed),
            operations_total: gauges.operations.total() + update_operations,
            running: gauges.running(),
            warnings: tina_base::late_warnings::take(),
            pass_cost: engine.thread.pass_cost(),
            tokens_total,
            tokens_per_second: if seconds > 0.0 {
                sampled / seconds
            } else {
                0.0
            },
            ..WorkerHeartbeat::default()
        });
    }
}

impl Role for Worker {
    type Message = Message;
    type Command = Command;
    type Error = WorkerError;

    const NAME: &'static str = "worker";

    fn server(&self) -> String {
        format!("the coordinator at {}", self.options.coordinator.url)
    }

    fn client(&self) -> Result<ClientOptions, LocateError> {
        Ok(self.options.coordinator.clone())
    }

    fn hello(&mut self) -> Message {
        Message::Hello(self.state.connected())
    }

    fn goodbye() -> Option<Message> {
        Some(Message::Goodbye(Goodbye {}))
    }

    fn error_message(error: &WorkerError) -> Option<Message> {
        // The coordinator already knows about the errors that it caused.
        if let WorkerError::Session(_) | WorkerError::Stopped(_) | WorkerError::Refused(_) = error {
            return None;
        }
        let error = error.to_string();
        Some(Message::Failed(WorkerFailed { error }))
    }

    async fn open(
        channel: Channel,
        auth: AuthInterceptor,
        messages: Messages<Message>,
    ) -> Result<Commands<Command>, Status> {
        let messages = messages.map(Some).map(|message| WorkerMessage { message });
        let commands = rollouts_client(channel, auth).work(messages).await?;
        Ok(session::commands(commands, |command| command.command))
    }

    async fn serve(&mut self, session: &mut Session<Self>) -> Result<Infallible, End<WorkerError>> {
        let outgoing = session.sender();
        let mut heartbeats = session::heartbeats(0);

        loop {
            let idle_after_cancel = self
                .engine
                .as_ref()
                .map(|engine| engine.thread.idle_after_cancel());

            // Branches are polled in a fixed order, so that runs are reproducible. Rare events come
            // first, so that frequent ones can't starve them.
            let actions = tokio::select! {
                biased;
                _ = heartbeats.tick(), if self.state.welcomed => {
                    self.heartbeat();
                    Vec::new()
                }
                // A learner on the same GPU gets its batch once the coordinator knows of this.
                Some(()) = OptionFuture::from(idle_after_cancel.as_deref().map(Notify::notified)) => {
                    self.heartbeat();
                    Vec::new()
                }
                Some(loaded) = OptionFuture::from(self.model_task.as_mut()) => {
                    self.model_loaded(loaded)?
                }
                Some(fetched) = self.fetches.join_next() => self.adapter_fetched(fetched)?,
                command = session.next() => {
                    let command = command?;
                    if let Command::Welcome(welcome) = &command {
                        heartbeats = session::heartbeats(welcome.heartbeat_ms);
                    }
                    self.state.command(command)
                }
                permit = outgoing.reserve(), if self.state.has_message() => {
                    let permit = permit.map_err(|_| End::lost("the stream to the coordinator closed"))?;
                    if let Some(message) = self.state.next_message() {
                        permit.send(message);
                    }
                    Vec::new()
                }
                Some(event) = OptionFuture::from(self.engine.as_mut().map(|engine| engine.thread.event())) => {
                    self.engine_event(event)?
                }
            };

            for action in actions {
                self.act(action, session)?;
            }
        }
    }
}

#[cfg(test)]
mod tests;
