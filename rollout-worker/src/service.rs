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
use tina_config::{AdapterTransport, MAX_SLOTS, RunConfig, WorkerSection};
use tina_grammar::GrammarCompiler;
use tina_model::{Decoder, Device, LoadOptions, ModelError, ModelSource, parse_device};
use tina_net::{
    adapters::MAX_ADAPTER_BYTES,
    client::{AuthInterceptor, ClientOptions, rollouts_client},
    gpu_link::NcclTransport,
    host, platform,
    session::{self, Commands, End, Exit, Messages, Role, Session, SessionError},
};
use tina_proto::v1::{
    DeviceInfo, Goodbye, PolicyVersion, WorkerHeartbeat, WorkerHello, WorkerMessage, WorkerReady,
    WorkerWelcome, worker_command::Command, worker_message::Message,
};
use tina_sampler::{Engine, EngineOptions, EngineThread};
use tina_trainer::gpu_plan::GpuPlan;
use tokio::{
    runtime::Handle,
    task::{JoinHandle, JoinSet},
    time::Instant,
};
use tonic::{Status, transport::Channel};
use tracing::info;

use crate::{
    adapter::{AdapterLoader, ReadyAdapter},
    check::{self, ParsedRunSpec},
    fetch::AdapterFetch,
    state::{Action, LoadedModel, WorkerState},
    stored::StoredAdapters,
};

#[derive(Clone, Debug)]
pub struct WorkerOptions {
    pub coordinator: ClientOptions,
    /// The worker's name. It is unique in the run, and stays the same over reconnects.
    pub worker_id: String,
    /// The device to sample on: "cpu" or "cuda:N".
    pub device: String,
    /// How many sequences are sampled at a time. `None` leaves that to the coordinator's config.
    pub slots: Option<u32>,
    /// Whether the run's learner is colocated in this process. The two then share one copy of the
    /// model.
    pub with_learner: bool,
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
            device: "cpu".to_owned(),
            slots: None,
            with_learner: false,
            give_up_after: Duration::from_secs(120),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The coordinator is unreachable, or refuses this worker.
    #[error(transparent)]
    Session(#[from] SessionError),
    /// The model or the device can't be used.
    #[error(transparent)]
    Model(#[from] ModelError),
    /// The run specification from the coordinator is incompatible with the model or with this build
    /// of Tina.
    #[error("the run's specification: {0}")]
    Spec(String),
    /// The coordinator told this worker to stop before the run had finished. The string is the
    /// reason.
    #[error("the coordinator stopped this worker before the end of the run: {0}")]
    Stopped(String),
    #[error("{0}")]
    Other(String),
}

/// Runs a rollout worker. Returns `Ok` when the run is over or `shutdown` completes, and an error
/// if the coordinator ends the worker earlier or if waiting would not help.
pub async fn run(
    options: WorkerOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), WorkerError> {
    // Open the device before connecting, so that a missing GPU is reported at once. It stays open
    // until the end, because its driver may have to compile all kernels whenever it is opened.
    let _device = parse_device(&options.device)?;
    let hello = WorkerHello {
        worker_id: options.worker_id.clone(),
        device: Some(device_info(&options.device, String::new())),
        version: tina_config::release(),
        address: host::address(),
        slots: options.slots.unwrap_or(0),
    };
    let mut worker = Worker {
        links: NcclTransport::on_device(&options.device),
        options,
        state: WorkerState::new(hello),
        engine: None,
        model_task: None,
        fetches: JoinSet::new(),
        stored: None,
        last_heartbeat: (Instant::now(), 0),
    };
    let exit = worker.work(shutdown.boxed()).await?;
    info!(reason = exit.reason(), "the worker exits");
    Ok(())
}

type Loaded = Result<(LoadedModel, EngineThread, AdapterLoader), WorkerError>;

struct Worker {
    options: WorkerOptions,
    state: WorkerState,
    engine: Option<(EngineThread, AdapterLoader)>,
    model_task: Option<JoinHandle<Loaded>>,
    /// The adapter that is being fetched, if there is one.
    fetches: JoinSet<(PolicyVersion, Result<ReadyAdapter, String>)>,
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
                self.model_task = Some(platform::run_blocking(move || {
                    load(run, &offer, &options, &links)
                }));
            }
            Action::Fetch {
                version,
                bytes,
                gpu_link,
            } => {
                let max_bytes = if bytes == 0 { MAX_ADAPTER_BYTES } else { bytes };
                let fetch = AdapterFetch {
                    version: version.clone(),
                    bytes,
                    max_bytes,
                    gpu_link,
                    coordinator: session
                        .adapters()
                        .with_limit(max_bytes.min(MAX_ADAPTER_BYTES)),
                    links: self.links.clone(),
                    stored: self.stored.clone(),
                    loader: self.engine()?.1.clone(),
                };
                self.fetches.spawn(async { (version, fetch.run().await) });
            }
            Action::Engine(command) => {
                if !self.engine()?.0.send(command) {
                    return Err(engine_gone("its thread ended").into());
                }
            }
            Action::Stop(stop) if stop.over => return Err(End::Stopped(stop.reason)),
            Action::Stop(stop) => return Err(WorkerError::Stopped(stop.reason).into()),
            Action::BadConfig(problem) => return Err(WorkerError::Spec(problem).into()),
            Action::Fail(problem) => {
                let url = &self.options.coordinator.url;
                let problem = format!(
                    "the coordinator at {url} breaks the protocol: {problem}; check that it runs the same version of Tina as this worker"
                );
                return Err(WorkerError::Other(problem).into());
            }
        }
        Ok(())
    }

    fn engine(&self) -> Result<&(EngineThread, AdapterLoader), WorkerError> {
        self.engine
            .as_ref()
            .ok_or_else(|| engine_gone("it was never started"))
    }

    fn heartbeat(&mut self) {
        let Some((engine, _)) = &self.engine else {
            return self.state.heartbeat(WorkerHeartbeat::default());
        };
        let gauges = engine.gauges();
        let tokens_total = gauges.tokens.load(Ordering::Relaxed);
        let now = (Instant::now(), tokens_total);
        let (then, before) = std::mem::replace(&mut self.last_heartbeat, now);
        let seconds = (now.0 - then).as_secs_f64();
        let sampled = tokens_total.saturating_sub(before) as f64;
        self.state.heartbeat(WorkerHeartbeat {
            slots_used: gauges.slots_used.load(Ordering::Relaxed),
            queued: gauges.queued.load(Ordering::Relaxed),
            slots: gauges.slots.load(Ordering::Relaxed),
            kv_bytes: gauges.kv_bytes.load(Ordering::Relaxed),
            kv_limit_bytes: gauges.kv_limit.load(Ordering::Relaxed),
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

    fn client(&self) -> Result<ClientOptions, String> {
        Ok(self.options.coordinator.clone())
    }

    fn hello(&mut self) -> Message {
        Message::Hello(self.state.connected())
    }

    fn goodbye() -> Option<Message> {
        Some(Message::Goodbye(Goodbye {}))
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
            // Branches are polled in a fixed order, so that runs are reproducible. Rare events come
            // first, so that frequent ones can't starve them.
            let actions = tokio::select! {
                biased;
                _ = heartbeats.tick(), if self.state.welcomed => {
                    self.heartbeat();
                    Vec::new()
                }
                Some(loaded) = OptionFuture::from(self.model_task.as_mut()) => {
                    self.model_task = None;
                    let loaded = loaded.map_err(|e| engine_gone(&format!("loading the model: {e}")));
                    let (model, engine, loader) = loaded??;
                    info!(digest = model.ready.model_digest, slots = model.ready.slots, "model loaded");
                    self.engine = Some((engine, loader));
                    self.last_heartbeat = (Instant::now(), 0);
                    self.state.model_loaded(model)
                }
                Some(fetched) = self.fetches.join_next() => {
                    let fetched = fetched.map_err(|e| engine_gone(&format!("fetching an adapter: {e}")));
                    let (version, adapter) = fetched?;
                    self.state.fetched(version, adapter)
                }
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
                Some(event) = OptionFuture::from(self.engine.as_mut().map(|engine| engine.0.event())) => {
                    let event = event.ok_or_else(|| engine_gone("its thread ended"))?;
                    self.state.engine_event(event)
                }
            };
            for action in actions {
                self.act(action, session)?;
            }
        }
    }
}

fn engine_gone(why: &str) -> WorkerError {
    WorkerError::Other(format!("the sampling engine stopped unexpectedly: {why}"))
}

/// Opens and loads the run's model, and builds the engine. This blocks for seconds.
fn load(
    run: Arc<ParsedRunSpec>,
    offer: &WorkerWelcome,
    options: &WorkerOptions,
    links: &NcclTransport,
) -> Loaded {
    let [slots, max_slots] = slots(options.slots, offer)?;
    let config = &run.config;
    let source: ModelSource = config.model.source.parse()?;
    info!(source = %source, device = options.device, "loading the model");
    let model = tina_model::open(&source)?;
    let plan = check::run_plan(&run, &model.text.config).map_err(WorkerError::Spec)?;
    let dtype = config.model.dtype;
    let decoder = if options.with_learner {
        Decoder::load_shared(&model, &options.device, dtype)?
    } else {
        let load_options = LoadOptions {
            dtype,
            ..LoadOptions::for_sampling(parse_device(&options.device)?)
        };
        let decoder = Decoder::load_verified(&model, &load_options)?;
        Arc::new(decoder)
    };
    let text = model.text;
    let engine_options = EngineOptions {
        seed: plan.seed,
        max_sequence_tokens: plan.max_sequence_tokens,
        slots: slots as usize,
        max_slots: max_slots as usize,
        kv_bytes: match offer.kv_memory_mb {
            0 => kv_bytes(config, &decoder, options, plan.max_sequence_tokens)?,
            mb => usize::try_from(mb << 20).ok(),
        },
        shares_gpu: config.learner.device == options.device,
        has_environment: config.has_environment(),
        swap: plan.swap,
        grammars: Some(Arc::new(GrammarCompiler::new(&text))),
        ..EngineOptions::new(Arc::new(text.tokenizer))
    };
    let wants_link = config.cluster.adapter_transport == AdapterTransport::Nccl
        && options.device.starts_with("cuda");
    let ready = WorkerReady {
        model_digest: model.digest,
        slots,
        device: Some(device_info(&options.device, decoder.numerics())),
        gpu_link: if wants_link {
            Handle::current().block_on(links.unique_id())
        } else {
            Vec::new()
        },
        // A colocated learner reports the same warning.
        warning: if options.with_learner {
            String::new()
        } else {
            decoder.device_warning()
        },
    };
    let engine = Engine::new(Arc::clone(&decoder), engine_options)?;
    let engine = EngineThread::start(engine).map_err(|error| engine_gone(&error.to_string()))?;
    let loader = AdapterLoader {
        decoder,
        plan: plan.clone(),
    };
    Ok((LoadedModel { run, ready, plan }, engine, loader))
}

/// The default KV cache limit: half of the free memory on a CPU, and all of it on a GPU. If other
/// processes of the run share the GPU, their planned memory is left free.
fn kv_bytes(
    config: &RunConfig,
    decoder: &Decoder,
    options: &WorkerOptions,
    longest: usize,
) -> Result<Option<usize>, ModelError> {
    let free = decoder.available_bytes();
    let Device::Cuda(gpu) = decoder.device() else {
        return Ok(free.map(|bytes| bytes / 2));
    };
    let mut config = config.clone();
    let workers = &mut config.rollout.workers;
    if !host::is_loopback_url(&options.coordinator.url) {
        // The coordinator is remote, so the devices in the config belong to another machine.
        config.learner.device.clear();
        workers.clear();
    }
    if workers.iter().all(|worker| worker.device != options.device) {
        // This worker was started manually and isn't in the config, so add it to the memory plan.
        workers.push(WorkerSection {
            device: options.device.clone(),
            slots: options.slots,
        });
    }
    let plan = GpuPlan::new(&config, decoder.config(), &options.device, longest)?;
    if plan.processes == 1 {
        return Ok(free);
    }
    let planned = plan.kv_bytes(gpu.total_bytes()?);
    Ok(Some(free.map_or(planned, |free| planned.min(free))))
}

/// Returns the initial and the maximum number of sequences to decode at a time.
fn slots(own: Option<u32>, offer: &WorkerWelcome) -> Result<[u32; 2], WorkerError> {
    let own = own.filter(|&own| own > 0);
    let slots = match (own, offer.slots) {
        (Some(own), 0) => own,
        (Some(own), suggested) => own.min(suggested),
        (None, suggested) => suggested,
    };
    if !(1..=MAX_SLOTS).contains(&slots) {
        return Err(WorkerError::Spec(format!(
            "{slots} slots are invalid: the number must be 1 to {MAX_SLOTS} (a slot is one concurrently sampled sequence)"
        )));
    }
    // If the user set the number of concurrent sequences, the engine doesn't scale it
    // automatically.
    let most = match own {
        Some(_) => slots,
        None => offer.max_slots.clamp(slots, MAX_SLOTS),
    };
    Ok([slots, most])
}

fn device_info(device: &str, numerics: String) -> DeviceInfo {
    host::device_info(
        device,
        numerics,
        tina_model::kernels::thread_pool::threads(),
    )
}

#[cfg(test)]
mod tests;
