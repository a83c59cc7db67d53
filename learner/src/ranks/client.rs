//! A data-parallel rank other than rank 0. It loads the model and computes the jobs that it
//! receives.
//!
//! 1. On Welcome it loads the run's model, and reports Ready.
//! 2. A job consists of some micro-batches, plus its adapter if the rank lacks it. The rank
//!    computes the job on a separate thread, which sends the results.
//!
//! The rank has no state that rank 0 lacks, so a crash only costs time.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fmt,
    future::Future,
    io,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use futures::{
    StreamExt as _,
    future::{FutureExt as _, OptionFuture},
};
use tina_base::{
    device::DeviceName,
    threads::{BlockingTask, run_blocking},
};
use tina_model::{Adapter, Device, Updates, kernels::operations};
use tina_net::{
    client::{AuthInterceptor, ClientOptions, LocateError, ranks_client},
    session::{self, Commands, Messages, Role, Session},
};
use tina_proto::v1::{
    RankFailed, RankHello, RankMessage, RankProgress, RankReady, rank_command::Command,
    rank_message::Message,
};
use tina_trainer::{
    TrainError,
    ranks::{AdapterRole, RankModel, RankReply},
};
use tokio::sync::mpsc::Sender;
use tonic::{Status, transport::Channel};
use tracing::info;

use super::messages::{FrameReader, SentJob, decode, send_frames};
use crate::{
    error::{End, LearnerError},
    host,
    model::LearnerModel,
    settings::Settings,
};

/// How often a rank tells rank 0 that its job has advanced.
const PROGRESS_INTERVAL_MS: u32 = 250;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rank0 {
    At(String),
    /// The path of a file that contains rank 0's address. The file is read again for every
    /// connection attempt.
    In(PathBuf),
}

impl fmt::Display for Rank0 {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::At(url) => out.write_str(url),
            Self::In(file) => write!(out, "the address in {}", file.display()),
        }
    }
}

/// The file with rank 0's address can't be read, as is usual until rank 0 has started.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", file.display())]
struct AddressFileError {
    file: PathBuf,
    source: std::io::Error,
}

#[derive(Clone, Debug)]
pub struct RankOptions {
    pub rank0: Rank0,
    /// The credentials for connecting. The URL in these options is ignored.
    pub client: ClientOptions,
    /// The rank's name, which is unique in the run and stays the same across reconnects.
    pub rank_id: String,
    /// The device to compute on.
    pub device: DeviceName,
    /// The rank exits after this long without contact with rank 0.
    pub give_up_after: Duration,
    /// A rollout worker in this process pauses for the passes of a job, and lends its adapter.
    pub updates: Updates,
}

impl RankOptions {
    /// Uses the CPU, and gives up after two minutes without contact.
    pub fn new(rank0: Rank0, client: ClientOptions, rank_id: impl Into<String>) -> Self {
        Self {
            rank0,
            client,
            rank_id: rank_id.into(),
            device: DeviceName::Cpu,
            give_up_after: Duration::from_secs(120),
            updates: Updates::default(),
        }
    }
}

/// Runs a rank. Returns `Ok` when rank 0 ends the run or `shutdown` completes, and an error if
/// retrying would not help.
pub async fn run(
    options: RankOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), LearnerError> {
    // Report a missing device before connecting.
    Device::keep_open(options.device)?;
    let id = options.rank_id.clone();
    let give_up_after = options.give_up_after;
    let mut rank = Rank {
        options,
        model: Arc::default(),
    };
    // The future is boxed so that it is compiled here, and not in every crate that awaits it.
    let work = session::run(&mut rank, id, give_up_after, shutdown.boxed()).boxed();
    let exit = work.await?;
    info!(reason = exit.reason(), "the rank exits");
    Ok(())
}

struct Rank {
    options: RankOptions,
    /// The run's model, which stays loaded across reconnects. The lock is held while the model is
    /// loading.
    model: Arc<Mutex<Option<Arc<LearnerModel>>>>,
}

impl Role for Rank {
    type Message = Message;
    type Command = Command;
    type Error = LearnerError;

    const NAME: &'static str = "rank";
    /// Rank 0 keeps training without this rank, so the reconnect backoff is short.
    const LONGEST_WAIT: Duration = Duration::from_secs(2);

    fn server(&self) -> String {
        format!("rank 0 at {}", self.options.rank0)
    }

    fn client(&self) -> Result<ClientOptions, LocateError> {
        let url = match &self.options.rank0 {
            Rank0::At(url) => url.clone(),
            Rank0::In(file) => {
                std::fs::read_to_string(file).map_err(|source| AddressFileError {
                    file: file.clone(),
                    source,
                })?
            }
        };
        Ok(ClientOptions {
            url,
            ..self.options.client.clone()
        })
    }

    fn hello(&mut self) -> Message {
        Message::Hello(RankHello {
            rank_id: self.options.rank_id.clone(),
            device: Some(host::device_info(self.options.device, String::new())),
            version: tina_base::build::build_id(),
            address: tina_base::host::address(),
        })
    }

    async fn open(
        channel: Channel,
        auth: AuthInterceptor,
        messages: Messages<Message>,
    ) -> Result<Commands<Command>, Status> {
        let messages = messages.map(Some).map(|message| RankMessage { message });
        let commands = ranks_client(channel, auth).join(messages).await?;
        Ok(session::commands(commands, |command| command.command))
    }

    async fn serve(&mut self, session: &mut Session<Self>) -> Result<Infallible, End> {
        let mut frames = FrameReader::default();
        let adapters = Arc::default();
        let mut task: Option<BlockingTask<Result<(), End>>> = None;
        let updates = self.options.updates.clone();
        let operations = updates.operations();
        let mut reported = operations.total();
        let mut reports = session::heartbeats(PROGRESS_INTERVAL_MS);

        loop {
            let command = tokio::select! {
                _ = reports.tick(), if task.is_some() => {
                    if operations.total() != reported {
                        reported = operations.total();
                        // If the channel is full, its frames already show progress.
                        if let Ok(permit) = session.sender().try_reserve() {
                            let warnings = tina_base::late_warnings::take();
                            permit.send(Message::Progress(RankProgress { warnings }));
                        }
                    }
                    continue;
                }
                command = session.next() => command?,
                Some(done) = OptionFuture::from(task.as_mut()) => {
                    task = None;
                    done.map_err(LearnerError::from)??;
                    continue;
                }
            };

            let model = self.model.clone();
            let device = self.options.device;
            let outgoing = session.sender();
            match command {
                Command::Welcome(welcome) => {
                    let spec = welcome.spec.unwrap_or_default();
                    let settings = Settings::from_spec(&spec)?;
                    task = Some(run_blocking(move || {
                        load(&model, settings, device, &outgoing)
                    }));
                }
                Command::Frame(frame) => {
                    if let Some(job) = frames.push(&frame).map_err(invalid_job)? {
                        let adapters = Arc::clone(&adapters);
                        let updates = updates.clone();
                        // The previous job's replies have all been sent, so its task can be
                        // dropped.
                        task = Some(run_blocking(move || {
                            updates.run(device, || {
                                work(&model, &job, &adapters, &updates, &outgoing)
                            })
                        }));
                    }
                }
                Command::Stop(stop) => return Err(End::Stopped(stop.reason)),
            }
        }
    }

    fn error_message(error: &LearnerError) -> Option<Message> {
        let error = error.to_string();
        Some(Message::Failed(RankFailed { error }))
    }
}

/// Loads the run's model unless it is cached, and reports Ready. This blocks.
fn load(
    cached: &Mutex<Option<Arc<LearnerModel>>>,
    settings: Settings,
    device: DeviceName,
    outgoing: &Sender<Message>,
) -> Result<(), End> {
    let mut loaded = cached.lock().unwrap_or_else(PoisonError::into_inner);
    // Drop the model of an earlier run first, to free its memory.
    loaded.take_if(|model| !model.settings.is_reusable_for(&settings));
    let model = match &*loaded {
        Some(model) => model,
        None => loaded.insert(Arc::new(LearnerModel::load(settings, device)?)),
    };
    let device = model.decoder.device().name();
    let ready = RankReady {
        model_digest: model.digest.clone(),
        device: Some(host::device_info(device, model.decoder.numerics())),
    };
    info!("ready");
    // A send error is ignored, because the session detects a closed stream itself.
    let _ = outgoing.blocking_send(Message::Ready(ready));
    Ok(())
}

/// The latest adapter of each role that rank 0 has sent on one connection.
type ReceivedAdapters = BTreeMap<AdapterRole, Adapter>;

/// An invalid job ends the connection, but not the rank, which connects again.
fn invalid_job(error: impl std::error::Error) -> End {
    End::Lost(error.to_string())
}

fn job_failed(error: TrainError) -> End {
    match error {
        TrainError::Cancelled => End::lost("rank 0 no longer accepts replies"),
        error => LearnerError::from(error).into(),
    }
}

/// Computes a job and sends the replies. This blocks.
fn work(
    cached_model: &Mutex<Option<Arc<LearnerModel>>>,
    encoded_job: &[u8],
    cached_adapters: &Mutex<ReceivedAdapters>,
    updates: &Updates,
    outgoing: &Sender<Message>,
) -> Result<(), End> {
    let started = Instant::now();
    let loaded = cached_model
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone();
    let model = loaded.ok_or_else(|| End::lost("a job arrived before the model was loaded"))?;
    let SentJob { adapter, job } = decode(encoded_job).map_err(invalid_job)?;
    // A teacher's prompts and the sequences of a replayed step may exceed the run's length limit.
    job.check(&model.context_limits()).map_err(invalid_job)?;

    let mut adapters = cached_adapters
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let role = job.computation.adapter_role();
    if let (Some(role), Some(sent)) = (role, adapter) {
        // The old adapter is dropped first, so that the device never holds both.
        adapters.remove(&role);
        let received = sent.load(&model.decoder, updates.worker_adapter());
        let Some(received) = received.map_err(LearnerError::from)? else {
            return send_reply(outgoing, &RankReply::LacksAdapter).map_err(job_failed);
        };
        adapters.insert(role, received);
    }
    let adapter = role.and_then(|role| adapters.get(&role));
    if role.is_some() && adapter.is_none() {
        return Err(End::lost("the adapter for a job was never sent"));
    }

    let rank_model = RankModel {
        decoder: &model.decoder,
        adapter,
        memory: model.settings.train.memory,
        grammars: model.grammars.as_deref(),
        updates,
    };
    job.compute(rank_model, &mut |reply| send_reply(outgoing, &reply))
        .map_err(job_failed)?;

    let passes = job.passes.len();
    let seconds = started.elapsed().as_secs_f64();
    if job.computation.has_gradient() {
        info!(passes, seconds, "this rank's share of a gradient is done");
    } else {
        info!(
            passes,
            seconds, "this rank's share of a forward pass is done"
        );
    }
    Ok(())
}

/// Sends a reply to rank 0, frame by frame. A closed stream cancels the job.
fn send_reply(outgoing: &Sender<Message>, reply: &RankReply) -> Result<(), TrainError> {
    let sent = send_frames(reply, &mut |frame| {
        // A worker that is paused for this job must not look hung while a large gradient is sent.
        operations::record();
        outgoing
            .blocking_send(Message::Frame(frame))
            .map_err(io::Error::other)
    });
    sent.map_err(|_| TrainError::Cancelled)
}
