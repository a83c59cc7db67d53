//! The learner's service loop: carries messages between the coordinator and the [`LearnerRun`].
//!
//! 1. On Welcome it loads the run's model, restores the checkpoint that the run resumes from,
//!    publishes the adapter, and reports Ready.
//! 2. For each batch it trains, and reports the result both before and after it has published the new
//!    adapter (weight sync). Publishing, and writing a checkpoint that is due, may overlap the next step.
//! 3. When the run ends or the process is shut down, it cancels the running step and saves a
//!    checkpoint.
//!
//! Training runs on a separate thread, and continues while the coordinator is disconnected. If a
//! learner crashes, its successor receives the batches since the last checkpoint again.

mod publish;

use std::{
    convert::Infallible,
    future::Future,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::{
    StreamExt as _,
    future::{BoxFuture, FutureExt as _, OptionFuture},
};
use tina_base::{
    device::DeviceName,
    host::is_loopback_url,
    threads::{self, BlockingTask, run_blocking},
};
use tina_config::RunConfig;
use tina_http_client::openai::Outage;
use tina_model::{Device, OperationCounter, Updates};
use tina_net::{
    adapters::{GrpcTransport, Uploader},
    client::{AuthInterceptor, ClientOptions, LocateError, learning_client},
    gpu_link::NcclTransport,
    listener::ListenOptions,
    session::{self, Commands, Exit, Messages, Role, Session, SessionError},
};
use tina_proto::v1::{
    BatchRefused, Goodbye, LearnerFailed, LearnerHeartbeat, LearnerHello, LearnerMessage,
    LearnerStop, LearnerWelcome, RunSpec, learner_command::Command, learner_message::Message,
};
use tina_trainer::Progress;
use tokio::time::timeout;
use tonic::{Code, Status, transport::Channel};
use tracing::{info, warn};

use self::publish::{FetchedAdapter, Publisher, fetch_adapter};
use crate::{
    algorithm::teacher::Teacher,
    batch::{Batch, BatchAssembler},
    checkpoint::CheckpointStore,
    error::{End, LearnerError},
    host,
    model::LearnerModel,
    ranks::{ConnectedRanks, RankListener},
    replay::RecordedSettings,
    run::LearnerRun,
    settings::{Settings, TrainSettings},
};

#[derive(Clone, Debug)]
pub struct LearnerOptions {
    pub coordinator: ClientOptions,
    /// The learner's name. It stays the same over reconnects.
    pub learner_id: String,
    /// The device to train on.
    pub device: DeviceName,
    /// The folder for checkpoints. `None` means `checkpoints` in the run's folder.
    pub state_dir: Option<PathBuf>,
    /// The learner exits after this long without contact with the coordinator.
    pub give_up_after: Duration,
    /// The options for the port on which other data-parallel ranks connect.
    pub listen: ListenOptions,
    /// A rollout worker in this process pauses while a step needs their device.
    pub updates: Updates,
    /// Whether the coordinator has started this process.
    pub is_supervised: bool,
}

impl LearnerOptions {
    /// Uses the CPU, keeps checkpoints in the run's folder, and gives up after two minutes without
    /// contact.
    pub fn new(coordinator: ClientOptions, learner_id: impl Into<String>) -> Self {
        Self {
            coordinator,
            learner_id: learner_id.into(),
            device: DeviceName::Cpu,
            state_dir: None,
            give_up_after: Duration::from_secs(120),
            listen: ListenOptions::default(),
            updates: Updates::default(),
            is_supervised: false,
        }
    }
}

fn stopped(stop: LearnerStop) -> End {
    if stop.over {
        End::Stopped(stop.reason)
    } else {
        LearnerError::Stopped(stop.reason).into()
    }
}

/// Runs a learner. Returns `Ok` when the run is over or `shutdown` completes. Returns an error if
/// the coordinator stops the learner early or if retrying would not help. A shutdown cancels the
/// current step, which is repeated bit for bit when the run resumes.
pub async fn run(
    options: LearnerOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), LearnerError> {
    // Report a missing device before connecting.
    Device::keep_open(options.device)?;
    let mut learner = Learner {
        links: NcclTransport::on_device(options.device),
        options,
        listener: None,
        run: None,
        task: None,
        publisher: Publisher::default(),
        saving: None,
        is_checkpoint_due: false,
        unreported_save_time: Duration::ZERO,
        progress: Progress::default(),
        teacher: None,
        is_silence_reported: false,
        activity: Activity::Starting,
        batch: None,
        replay: None,
        fetching: None,
        rejections: 0,
    };

    let ended = learner.work(shutdown.boxed()).await;
    let saved = learner.finish().await;
    // If the run isn't over, the other ranks wait for the next learner.
    if let (Some(listener), Ok(Exit::RunOver(_))) = (learner.listener.take(), &ended) {
        listener.close("the run has ended").await;
    }

    if matches!(ended, Ok(_) | Err(LearnerError::Stopped(_))) {
        saved?;
    }
    let exit = ended?;
    info!(reason = exit.reason(), "the learner exits");
    Ok(())
}

/// The result of loading or training on the compute thread. It holds the run's state, unless
/// opening the run failed, and the message to send to the coordinator once the adapter is uploaded.
type ComputeResult = (Option<LearnerRun>, Result<Message, LearnerError>);

struct Learner {
    options: LearnerOptions,
    /// The GPU-to-GPU connections for weight sync.
    links: NcclTransport,
    listener: Option<RankListener>,
    /// The run's training state. It is `None` while `task` owns it.
    run: Option<LearnerRun>,
    /// The background task that loads the model or runs a training step. It continues if the
    /// connection is lost.
    task: Option<BlockingTask<ComputeResult>>,
    publisher: Publisher,
    /// The checkpoint that is being written, if there is one.
    saving: Option<BlockingTask<Result<Duration, LearnerError>>>,
    /// Whether the current version needs a checkpoint that hasn't begun. That holds up the next
    /// batch only if the previous checkpoint is still being written.
    is_checkpoint_due: bool,
    unreported_save_time: Duration,
    progress: Progress,
    /// The teacher of the step that `task` trains.
    teacher: Option<Arc<Teacher>>,
    /// Whether the user has been told that the teacher's server doesn't answer.
    is_silence_reported: bool,
    activity: Activity,
    /// The batch that is currently being received from the coordinator.
    batch: Option<BatchAssembler>,
    /// The settings of that batch's step, if it is a recorded one.
    replay: Option<RecordedSettings>,
    /// The download of the recorded adapter, after a replay has given another one.
    fetching: Option<BoxFuture<'static, Result<FetchedAdapter, End>>>,
    /// How often in a row the coordinator has answered that the run has another learner.
    rejections: u32,
}

/// How often a learner reconnects after the answer that the run has another learner. With the
/// backoff, these attempts take 1.5 to 3 seconds.
const REJECTION_RETRIES: u32 = 4;

/// An exiting learner abandons a cancelled step that makes no progress for this long. That loses
/// only time, because its successor replays the steps since the last checkpoint.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// What the learner is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    /// The coordinator has not said yet which model to load.
    Starting,
    Loading,
    Learning {
        step: u64,
    },
    /// The learner has finished `step`, and waits for the next batch.
    Idle {
        step: u64,
    },
}

impl Learner {
    fn uploads(&self, session: &Session<Self>) -> GrpcTransport {
        let is_local = self.options.is_supervised && is_loopback_url(&self.options.coordinator.url);
        let uploader = if is_local {
            Uploader::LocalChild
        } else {
            Uploader::Other
        };
        session.adapters().with_uploader(uploader)
    }

    /// Serves the coordinator, reconnecting as needed, until the run is over. Returns the reason
    /// for stopping. The future is boxed so that it is compiled once, in this crate, and not in
    /// every program that awaits it.
    fn work<'a>(
        &'a mut self,
        shutdown: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<Exit, LearnerError>> {
        let id = self.options.learner_id.clone();
        let give_up_after = self.options.give_up_after;
        session::run(self, id, give_up_after, shutdown).boxed()
    }

    /// Cancels the current step, and writes a checkpoint if the latest version has none.
    async fn finish(&mut self) -> Result<(), LearnerError> {
        self.progress.cancel();
        if let Some(teacher) = &self.teacher {
            teacher.give_up();
        }
        // If the model is still loading, nothing is lost.
        if self.activity != Activity::Loading
            && let Some(task) = self.task.take()
        {
            match wait_unless_hung(task, self.options.updates.operations()).await {
                Some(computed) => self.run = computed?.0,
                None => {
                    warn!("the cancelled step makes no progress; exiting without a new checkpoint")
                }
            }
        }

        if let Some(saving) = self.saving.take() {
            saving.await??;
        }
        match self.run.take() {
            Some(mut run) => run_blocking(move || run.save()).await?,
            None => Ok(()),
        }
    }

    /// Starts writing the checkpoint that is due, unless another one is being written.
    fn save_if_due(&mut self) {
        if !self.is_checkpoint_due || self.saving.is_some() {
            return;
        }
        self.is_checkpoint_due = false;
        if let Some(run) = &mut self.run
            && let Some(pending) = run.take_checkpoint()
        {
            self.saving = Some(run_blocking(move || pending.write()));
        }
    }

    /// Waits for the coordinator's Welcome message. A restarted learner can connect before the
    /// coordinator has noticed that its predecessor died, so the first rejections are retried.
    async fn welcome(&mut self, session: &mut Session<Self>) -> Result<LearnerWelcome, End> {
        match session.next().await {
            Ok(Command::Welcome(welcome)) => {
                self.rejections = 0;
                Ok(welcome)
            }
            Ok(Command::Stop(stop)) => Err(stopped(stop)),
            Ok(_) => Err(End::lost("its first message was not Welcome")),
            Err(End::Failed(LearnerError::Session(SessionError::Refused { status, .. })))
                if status.code() == Code::Aborted && self.rejections < REJECTION_RETRIES =>
            {
                self.rejections += 1;
                Err(End::lost(status.message()))
            }
            Err(end) => Err(end),
        }
    }

    /// Makes the run continue from the version that the coordinator has recorded. If the run's
    /// model isn't loaded, this loads it.
    async fn resume(&mut self, welcome: LearnerWelcome) -> Result<(), LearnerError> {
        let spec = welcome.spec.clone().unwrap_or_default();
        let mut settings = Settings::from_spec(&spec)?;
        settings.train.initial_seed = welcome.initial_seed;

        // The model of an earlier run is dropped before the next one is loaded, to free its memory.
        let mut reusable = self
            .run
            .take()
            .filter(|run| run.model.settings.is_reusable_for(&settings));
        let mut ranks = None;
        if let Some(run) = &mut reusable {
            run.model.settings.train.update(&settings.train);
        } else {
            self.activity = Activity::Loading;
            ranks = self.listen_for_ranks(&spec, &settings).await?;
        }

        let options = self.options.clone();
        self.task = Some(run_blocking(move || {
            let opened =
                checkpoints_to_resume(&settings, &options, &welcome).and_then(|checkpoints| {
                    match reusable {
                        Some(run) => run.resume(&welcome),
                        None => {
                            let model = load_model(settings, options.device, ranks)?;
                            LearnerRun::open(model, checkpoints, welcome.resume.as_ref())
                        }
                    }
                });
            with_ready_message(opened)
        }));
        Ok(())
    }

    /// Opens the port for other ranks, if the run has any. The ranks of an earlier run are stopped.
    async fn listen_for_ranks(
        &mut self,
        spec: &RunSpec,
        settings: &Settings,
    ) -> Result<Option<ConnectedRanks>, LearnerError> {
        if let Some(listener) = self.listener.take() {
            listener.close("another run has begun").await;
        }
        let config = &settings.train.learner;
        if config.ranks < 2 {
            return Ok(None);
        }
        let options = &self.options.listen;
        let token = &self.options.coordinator.token;
        let (listener, ranks) = RankListener::open(options, token.as_deref(), spec, config).await?;
        self.listener = Some(listener);
        Ok(Some(ranks))
    }

    async fn command(&mut self, session: &mut Session<Self>, command: Command) -> Result<(), End> {
        if let Command::Stop(stop) = command {
            return Err(stopped(stop));
        }
        let Some(run) = &mut self.run else {
            return Err(End::lost(
                "a command arrived before the previous one had finished",
            ));
        };

        match command {
            Command::BeginStep(begin) if !begin.replay_config.is_empty() => {
                let recorded = RecordedSettings::from_message(&begin)?;
                self.batch = Some(run.begin_replay(begin, &recorded.config));
                self.replay = Some(recorded);
            }
            Command::BeginStep(begin) => {
                self.replay = None;
                if !begin.updated_config.is_empty() {
                    let config = RunConfig::from_toml(&begin.updated_config);
                    let updated =
                        TrainSettings::new(config.map_err(LearnerError::from)?, Vec::new());
                    run.model.settings.train.update(&updated);
                }
                let limits = run.model.limits();
                self.batch = Some(BatchAssembler::begin(
                    begin,
                    &run.version,
                    &run.history,
                    limits,
                ));
            }
            Command::Group(group) => {
                if let Some(batch) = &mut self.batch {
                    batch.push(group);
                }
            }
            Command::EndStep(end) => match self.batch.take().map(|batch| batch.finish(&end)) {
                Some(Ok(batch)) => self.learn(batch),
                Some(Err(error)) => {
                    let step = end.step;
                    let error = error.to_string();
                    warn!(step, error, "refusing the batch");
                    let refused = BatchRefused { step, error };
                    session.send(Message::BatchRefused(refused)).await?;
                }
                None => return Err(End::lost("received EndStep without BeginStep")),
            },
            Command::SendAdapter(order) => {
                if order.version.as_ref() == Some(&run.version) {
                    let bytes = run.trainer.adapter_file().map_err(LearnerError::from)?;
                    threads::spawn(send_adapter(self.links.clone(), order.gpu_links, bytes));
                }
            }
            Command::RestoreAdapter(order) => {
                let version = order.version.unwrap_or_default();
                self.fetching = Some(fetch_adapter(session.adapters(), version).boxed());
            }
            _ => return Err(End::lost("received an unexpected command")),
        }
        Ok(())
    }

    fn learn(&mut self, batch: Batch) {
        let step = batch.version.step + 1;
        self.activity = Activity::Learning { step };
        self.teacher = self.run.as_ref().and_then(|run| run.model.teacher.clone());
        let progress = self.progress.clone();
        let updates = self.options.updates.clone();
        let replay = self.replay.take();
        let device = self.options.device;
        self.task = self.run.take().map(|mut run| {
            let saving = std::mem::take(&mut self.unreported_save_time);
            run.seconds_checkpoint = (!saving.is_zero()).then_some(saving.as_secs_f64());
            run.trainer.options.updates = updates.clone();
            run_blocking(move || {
                let result = updates.run(device, || match replay {
                    Some(recorded) => run.replay(&batch, recorded, &progress),
                    None => run.step(&batch, &progress),
                });
                (Some(run), result.map(Message::StepResult))
            })
        });
    }

    fn restore(&mut self, adapter: FetchedAdapter) {
        self.task = self.run.take().map(|mut run| {
            run_blocking(move || {
                let restored = run.restore_adapter(adapter.version, adapter.weights);
                with_ready_message(restored.map(|()| run))
            })
        });
    }

    fn heartbeat(&mut self) -> Message {
        let outage = self.teacher.as_ref().and_then(|teacher| teacher.outage());
        // The client reports a request that fails, but is blocked while one gets no answer.
        if let Some(Outage::Silent(waited)) = outage
            && !std::mem::replace(&mut self.is_silence_reported, true)
        {
            let seconds = waited.as_secs();
            let warning =
                format!("teacher.url: the server hasn't answered a request for {seconds} s");
            warn!("{warning}");
            tina_base::late_warnings::add(warning);
        }

        let (phase, step) = match self.activity {
            Activity::Starting => ("", 0),
            Activity::Loading => ("loading", 0),
            Activity::Learning { step } => ("learning", step),
            Activity::Idle { step } => ("idle", step),
        };
        let (done, total) = match self.activity {
            Activity::Learning { .. } => self.progress.done_of_total(),
            _ => (0, 0),
        };
        Message::Heartbeat(LearnerHeartbeat {
            phase: phase.to_owned(),
            step,
            done,
            total,
            operations_total: self.options.updates.operations().total(),
            warnings: tina_base::late_warnings::take(),
            awaits_teacher: outage.is_some(),
        })
    }
}

/// Waits for a computation for as long as it makes progress. Returns `None` if it hangs.
async fn wait_unless_hung<T>(
    mut computation: impl Future<Output = T> + Unpin,
    operations: &OperationCounter,
) -> Option<T> {
    loop {
        let before = operations.total();
        if let Ok(result) = timeout(CANCEL_TIMEOUT, &mut computation).await {
            return Some(result);
        }
        if operations.total() == before {
            return None;
        }
    }
}

/// Opens the run's checkpoints, without that of a step which the coordinator can't record. That step
/// is trained again on another batch, so a later restart must not find it. This blocks.
fn checkpoints_to_resume(
    settings: &Settings,
    options: &LearnerOptions,
    welcome: &LearnerWelcome,
) -> Result<CheckpointStore, LearnerError> {
    let folder = match &options.state_dir {
        Some(folder) => folder.clone(),
        None => Path::new(&settings.run_dir).join("checkpoints"),
    };
    let checkpoints = CheckpointStore::new(folder, &settings.run_id);

    if welcome.discard_unrecorded_step
        && let Some(recorded) = &welcome.resume
    {
        checkpoints.remove_step(recorded.step + 1)?;
    }
    Ok(checkpoints)
}

/// Loads the model and the teacher. This blocks.
fn load_model(
    settings: Settings,
    device: DeviceName,
    ranks: Option<ConnectedRanks>,
) -> Result<LearnerModel, LearnerError> {
    let device = Teacher::choose_backend(&settings, device)?;
    let mut model = LearnerModel::load(settings, device)?;
    if let Some(ranks) = ranks {
        model.share_with(ranks);
    }
    model.load_teacher()?;
    Ok(model)
}

/// Pairs a run that was just opened with its Ready message.
fn with_ready_message(opened: Result<LearnerRun, LearnerError>) -> ComputeResult {
    let run = match opened {
        Ok(run) => run,
        Err(error) => return (None, Err(error)),
    };
    match run.ready() {
        Ok(ready) => (Some(run), Ok(Message::Ready(ready))),
        Err(error) => (None, Err(error)),
    }
}

impl Role for Learner {
    type Message = Message;
    type Command = Command;
    type Error = LearnerError;

    const NAME: &'static str = "learner";

    fn server(&self) -> String {
        format!("the coordinator at {}", self.options.coordinator.url)
    }

    fn client(&self) -> Result<ClientOptions, LocateError> {
        Ok(self.options.coordinator.clone())
    }

    fn hello(&mut self) -> Message {
        Message::Hello(LearnerHello {
            learner_id: self.options.learner_id.clone(),
            device: Some(host::device_info(self.options.device, String::new())),
            version: tina_base::build::build_id(),
            address: tina_base::host::address(),
        })
    }

    fn goodbye() -> Option<Message> {
        Some(Message::Goodbye(Goodbye {}))
    }

    async fn open(
        channel: Channel,
        auth: AuthInterceptor,
        messages: Messages<Message>,
    ) -> Result<Commands<Command>, Status> {
        let messages = messages.map(Some).map(|message| LearnerMessage { message });
        let commands = learning_client(channel, auth).learn(messages).await?;
        Ok(session::commands(commands, |command| command.command))
    }

    async fn serve(&mut self, session: &mut Session<Self>) -> Result<Infallible, End> {
        let first = self.welcome(session).await?;
        let mut heartbeats = session::heartbeats(first.heartbeat_ms);
        let mut welcome = Some(first);
        self.batch = None;
        self.fetching = None;

        let mut publishing = None;
        loop {
            self.save_if_due();

            // A training step from the previous connection may still be running. The coordinator's
            // Welcome message is handled only after that step has finished.
            if self.task.is_none()
                && self.saving.is_none()
                && let Some(welcome) = welcome.take()
            {
                self.resume(welcome).await?;
            }

            tokio::select! {
                biased;
                _ = heartbeats.tick() => {
                    // If the channel is full, the heartbeat is dropped, because the queued messages
                    // already show that the learner is alive.
                    if let Ok(permit) = session.sender().try_reserve() {
                        permit.send(self.heartbeat());
                    }
                }
                // Results must stay in order, and only the newest adapter may be unpublished.
                Some(computed) = OptionFuture::from(self.task.as_mut()), if publishing.is_none() => {
                    self.task = None;
                    self.teacher = None;
                    let (run, outcome) = computed.map_err(LearnerError::from)?;
                    self.run = run;
                    let message = outcome?;

                    if let (Some(run), None) = (&self.run, &welcome) {
                        self.activity = Activity::Idle { step: run.version.step };
                        if let Some(early) = self.publisher.early_result(&message) {
                            session.send(early).await?;
                        }
                        let uploads = self.uploads(session);
                        publishing = Some(self.publisher.start(uploads, run, message));
                    }
                    let now = std::time::Instant::now();
                    self.is_checkpoint_due = self.run.as_ref().is_some_and(|run| run.is_checkpoint_due(now));
                }
                Some(saved) = OptionFuture::from(self.saving.as_mut()) => {
                    self.saving = None;
                    self.unreported_save_time += saved.map_err(LearnerError::from)??;
                }
                Some(published) = OptionFuture::from(publishing.as_mut()) => {
                    publishing = None;
                    session.send(self.publisher.finish(published?)).await?;
                }
                Some(fetched) = OptionFuture::from(self.fetching.as_mut()) => {
                    self.fetching = None;
                    self.restore(fetched?);
                }
                command = session.next(), if !self.is_checkpoint_due => {
                    self.command(session, command?).await?;
                }
            }
        }
    }

    fn error_message(error: &LearnerError) -> Option<Message> {
        // The coordinator discards a refused batch, so that a resumed run doesn't send it again.
        let refused = match error {
            LearnerError::WrongSampler(wrong) => Some((wrong.step, wrong.to_string())),
            LearnerError::WrongRank(wrong) => Some((wrong.step, wrong.to_string())),
            _ => None,
        };
        if let Some((step, error)) = refused {
            return Some(Message::BatchRefused(BatchRefused { step, error }));
        }
        let error = error.to_string();
        Some(Message::Failed(LearnerFailed { error }))
    }

    /// Returns whether a gRPC status means that the coordinator rejects this learner. Before the
    /// Welcome message, `Aborted` means that the run already has another learner.
    fn is_refusal(code: Code, welcomed: bool) -> bool {
        session::is_refusal(code) || (code == Code::Aborted && !welcomed)
    }
}

/// Sends the adapter to workers from GPU to GPU (weight sync), in the background. Workers that
/// don't receive it this way download it.
async fn send_adapter(links: NcclTransport, receivers: Vec<Vec<u8>>, bytes: Arc<Vec<u8>>) {
    for link in receivers {
        if let Err(why) = links.send(&link, bytes.to_vec()).await {
            warn!(
                why = why.to_string(),
                "GPU-to-GPU weight sync failed; the worker will download the adapter"
            );
        }
    }
}

#[cfg(test)]
mod tests;
