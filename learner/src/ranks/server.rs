//! The gRPC service on rank 0 that the other ranks connect to, and the list of connected ranks.
//!
//! A rank sends Hello and receives Welcome, then loads the model and sends Ready. After that it
//! receives jobs from `pool` and replies with their results. An out-of-order message closes its
//! connection, but never fails the step.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc::Sender},
    time::Duration,
};

use tina_base::threads::{self, run_blocking};
use tina_proto::v1::{
    RankCommand, RankFrame, RankHello, RankMessage, RankReady, RankStop, RankWelcome, RunSpec,
    rank_command::Command, rank_message::Message, ranks_server::Ranks,
};
use tina_trainer::ranks::{AdapterRole, RankAdapter, RankEvent, RankId, RankJob, RankReply};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

pub(crate) use self::pool::ConnectedRanks;
use super::messages::{
    FrameReader, MessageError, SentAdapter, SentJob, SentWeights, decode, send_frames,
};

mod pool;

/// How long a newly connected rank may take to send its first message, Hello.
const HELLO_DEADLINE: Duration = Duration::from_secs(10);

/// The model and numerics of a rank. All ranks must agree on them for bit-identical gradients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RankIdentity {
    pub(crate) model_digest: String,
    pub(crate) numerics: String,
}

impl RankIdentity {
    /// Each rank on PyTorch falls back from f16 to f32 by itself, so the two count as the same. That
    /// backend's gradients are never bit-identical.
    fn numerics_after_overflow(&self) -> String {
        match self.numerics.strip_suffix("-f16") {
            Some(device) if device.starts_with("torch") => format!("{device}-f32"),
            _ => self.numerics.clone(),
        }
    }

    /// Compares rank 0 (`self`) with another rank (`theirs`). Returns the reason if they are
    /// incompatible, and `None` otherwise.
    fn incompatibility(&self, theirs: &Self) -> Option<String> {
        if self.model_digest != theirs.model_digest {
            return Some(format!(
                "rank 0 has model {}, but this rank has {}",
                self.model_digest, theirs.model_digest
            ));
        }
        if self.numerics_after_overflow() != theirs.numerics_after_overflow() {
            return Some(format!(
                "rank 0 uses numerics {}, but this rank uses {}: their gradients would differ in \
                 the last bits; use the same kind of CPU or GPU, the same backend and the same TINA_CPU for all ranks",
                self.numerics, theirs.numerics
            ));
        }
        None
    }
}

/// Why rank 0 stops reading a rank's messages.
#[derive(Debug, thiserror::Error)]
enum Disconnect {
    #[error("it closed its stream")]
    Closed,
    #[error("{}", tina_net::client::reason(.0))]
    Transport(Box<Status>),
    /// The rank has reported an error, whose text this is.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Message(#[from] MessageError),
    #[error("it sent an unexpected message")]
    UnexpectedMessage,
    #[error("it sent Ready twice")]
    ReadyTwice,
    #[error("it sent a reply without having a job")]
    ReplyWithoutJob,
    #[error("it was already disconnected")]
    AlreadyGone,
}

/// The gRPC service that tracks all connected ranks. Clones share the same state.
#[derive(Clone)]
pub(super) struct RankServer {
    spec: RunSpec,
    /// The maximum number of ranks other than rank 0.
    max_others: usize,
    members: Arc<Mutex<Members>>,
    /// Delivers rank events to the running step. Nothing reads the channel between steps.
    events: Sender<RankEvent>,
}

#[derive(Default)]
struct Members {
    last_id: u64,
    /// The reason why the server no longer admits ranks, or `None` while it still does.
    closed: Option<String>,
    by_id: BTreeMap<RankId, Member>,
}

struct Member {
    name: String,
    /// The queue of outgoing frames. It needs no bound, because a rank has one job at a time.
    commands: CommandSender,
    /// The rank's model and numerics, which are known once it has sent Ready.
    ready: Option<RankIdentity>,
    /// The files of the adapters that the rank holds. A rank that reconnects starts without any.
    adapters: BTreeMap<AdapterRole, Arc<Vec<u8>>>,
    /// The number of sums that the rank still has to send for its job.
    sums_due: usize,
    /// A job whose adapter was only named by its digest. It is kept until the rank's first reply.
    job_by_digest: Option<(RankJob, RankAdapter)>,
}

impl Member {
    /// Returns whether the rank has this adapter from an earlier job. The policy's, for example,
    /// serves all passes up to the next update.
    fn has(&self, adapter: &RankAdapter) -> bool {
        let held = self.adapters.get(&adapter.role);
        held.is_some_and(|file| Arc::ptr_eq(file, &adapter.file) || *file == adapter.file)
    }

    fn send(&self, command: Command) {
        // If the stream has ended, the task that reads the rank's messages removes the rank.
        let _ = self.commands.send(Ok(RankCommand {
            command: Some(command),
        }));
    }

    /// Ends the rank's stream with a reason, which the rank may still read.
    fn end(&self, status: Status) {
        let _ = self.commands.send(Err(status));
    }
}

fn send_job(commands: &CommandSender, job: &RankJob, adapter: Option<SentAdapter<'_>>) {
    let job = Cow::Borrowed(job);
    // If the stream has ended, the task that reads the rank's messages removes the rank.
    let _ = send_frames(&SentJob { adapter, job }, &mut |frame| {
        let command = Some(Command::Frame(frame));
        commands
            .send(Ok(RankCommand { command }))
            .map_err(io::Error::other)
    });
}

impl RankServer {
    pub(super) fn new(spec: RunSpec, max_others: usize, events: Sender<RankEvent>) -> Self {
        Self {
            spec,
            max_others,
            members: Arc::default(),
            events,
        }
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells all ranks to stop, and admits no more. The ranks then close their streams.
    pub(super) fn close(&self, reason: &str) {
        let mut members = self.members();
        members.closed = Some(reason.to_owned());
        for member in members.by_id.values() {
            let reason = reason.to_owned();
            member.send(Command::Stop(RankStop { reason }));
        }
    }

    /// Stops admitting ranks and closes all streams, which makes the ranks try to reconnect.
    pub(super) fn disconnect_all(&self) {
        let mut members = self.members();
        members.closed.get_or_insert("the learner ended".to_owned());
        members.by_id.clear();
    }

    /// How many ranks are connected.
    pub(super) fn count(&self) -> usize {
        self.members().by_id.len()
    }

    /// Admits a rank. An older connection of the same name is closed.
    fn admit(&self, hello: RankHello) -> Result<(RankId, Commands), Status> {
        tina_base::build::check_build(&hello.version)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        let name = hello.rank_id;
        if !(1..=256).contains(&name.len()) {
            return Err(Status::invalid_argument(
                "a rank's name must have 1 to 256 bytes",
            ));
        }

        let mut members = self.members();
        if let Some(reason) = &members.closed {
            return Err(Status::unavailable(reason.clone()));
        }
        let mut connected = members.by_id.iter();
        match connected.find_map(|(rank, member)| (member.name == name).then_some(*rank)) {
            Some(older) => {
                members.by_id.remove(&older);
                let _ = (self.events).send(RankEvent::Lost(older, format!("{name} reconnected")));
            }
            None if members.by_id.len() >= self.max_others => {
                return Err(Status::resource_exhausted(format!(
                    "all {} ranks other than rank 0 are already connected (learner.ranks)",
                    self.max_others
                )));
            }
            None => {}
        }

        members.last_id += 1;
        let rank = RankId(members.last_id);
        info!(rank = name, address = hello.address, "a rank has joined");
        let (commands, outgoing) = mpsc::unbounded_channel();
        let member = Member {
            name,
            commands,
            ready: None,
            adapters: BTreeMap::new(),
            sums_due: 0,
            job_by_digest: None,
        };
        let spec = Some(self.spec.clone());
        member.send(Command::Welcome(RankWelcome { spec }));
        members.by_id.insert(rank, member);
        Ok((rank, outgoing.into()))
    }

    /// Handles a rank's messages until its stream ends or a message is invalid.
    async fn read(self, rank: RankId, mut messages: Streaming<RankMessage>) {
        let mut frames = FrameReader::default();
        let why = loop {
            let message = match messages.message().await {
                Ok(Some(message)) => message.message,
                Ok(None) => break Disconnect::Closed,
                Err(status) => break Disconnect::Transport(Box::new(status)),
            };
            let taken = match message {
                Some(Message::Ready(ready)) => self.ready(rank, ready),
                Some(Message::Failed(failed)) => Err(Disconnect::Failed(failed.error)),
                Some(Message::Frame(frame)) => self.receive_frame(rank, &mut frames, &frame),
                Some(Message::Progress(progress)) => {
                    for warning in progress.warnings {
                        tina_base::late_warnings::add(format!("on another rank, {warning}"));
                    }
                    self.forward_progress(rank)
                }
                _ => Err(Disconnect::UnexpectedMessage),
            };
            if let Err(reason) = taken {
                break reason;
            }
        };
        self.lose(rank, &why.to_string());
    }

    /// Adds a frame to the rank's current reply, and forwards the reply if it is complete.
    fn receive_frame(
        &self,
        rank: RankId,
        frames: &mut FrameReader,
        frame: &RankFrame,
    ) -> Result<(), Disconnect> {
        match frames.push(frame)? {
            Some(reply) => self.forward_reply(rank, decode(&reply)?),
            None => self.forward_progress(rank),
        }
    }

    fn ready(&self, rank: RankId, ready: RankReady) -> Result<(), Disconnect> {
        let identity = RankIdentity {
            model_digest: ready.model_digest,
            numerics: ready.device.unwrap_or_default().numerics,
        };
        let mut members = self.members();
        let member = members
            .by_id
            .get_mut(&rank)
            .ok_or(Disconnect::AlreadyGone)?;
        let name = &member.name;
        let numerics = &identity.numerics;
        info!(rank = name, numerics, "a rank is ready");
        match member.ready.replace(identity) {
            Some(_) => Err(Disconnect::ReadyTwice),
            None => Ok(()),
        }
    }

    /// Forwards a reply to the running step, which validates it.
    fn forward_reply(&self, rank: RankId, answer: RankReply) -> Result<(), Disconnect> {
        let mut members = self.members();
        let member = members
            .by_id
            .get_mut(&rank)
            .ok_or(Disconnect::AlreadyGone)?;
        // Unrequested replies are rejected, because they would pile up between steps.
        if member.sums_due == 0 {
            return Err(Disconnect::ReplyWithoutJob);
        }

        let job_by_digest = member.job_by_digest.take();
        if let RankReply::LacksAdapter = answer {
            let (job, adapter) = job_by_digest.ok_or(Disconnect::UnexpectedMessage)?;
            let commands = member.commands.clone();
            run_blocking(move || {
                let weights = SentWeights::File(&adapter.file);
                let sent = SentAdapter::new(adapter.adapter.config(), weights);
                send_job(&commands, &job, Some(sent));
            });
        }

        member.sums_due -= usize::from(matches!(answer, RankReply::Sum(_)));
        let _ = self.events.send(RankEvent::Answered(rank, answer));
        Ok(())
    }

    /// Tells the running step that a rank is still computing or sending its results.
    fn forward_progress(&self, rank: RankId) -> Result<(), Disconnect> {
        let members = self.members();
        let member = members.by_id.get(&rank).ok_or(Disconnect::AlreadyGone)?;
        // A report may arrive just after the job's last reply.
        if member.sums_due > 0 {
            let _ = self.events.send(RankEvent::Progressed);
        }
        Ok(())
    }

    pub(super) fn lose(&self, rank: RankId, why: &str) {
        if let Some(member) = self.members().by_id.remove(&rank) {
            warn!(rank = member.name, why, "a rank disconnected");
            member.end(Status::aborted(why));
            let _ = self.events.send(RankEvent::Lost(rank, why.to_owned()));
        }
    }
}

type CommandSender = mpsc::UnboundedSender<Result<RankCommand, Status>>;
type Commands = UnboundedReceiverStream<Result<RankCommand, Status>>;

#[tonic::async_trait]
impl Ranks for RankServer {
    type JoinStream = Commands;

    async fn join(
        &self,
        request: Request<Streaming<RankMessage>>,
    ) -> Result<Response<Self::JoinStream>, Status> {
        let mut messages = request.into_inner();
        let received = timeout(HELLO_DEADLINE, messages.message()).await;
        let first =
            received.map_err(|_| Status::deadline_exceeded("timed out waiting for Hello"))?;
        let Some(Message::Hello(hello)) = first?.and_then(|message| message.message) else {
            return Err(Status::invalid_argument("the first message must be Hello"));
        };
        let (rank, commands) = self.admit(hello)?;
        threads::spawn(self.clone().read(rank, messages));
        Ok(Response::new(commands))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_that_has_fallen_back_to_f32_still_joins() {
        let rank = |numerics: &str| RankIdentity {
            model_digest: "same".to_owned(),
            numerics: numerics.to_owned(),
        };
        let in_f16 = rank("torch-cuda-f16");
        let in_f32 = rank("torch-cuda-f32");
        assert_eq!(in_f16.incompatibility(&in_f32), None);
        assert_eq!(in_f32.incompatibility(&in_f16), None);
        for other in ["torch-cuda-bf16", "torch-cpu-f32", "cuda-bf16"] {
            assert!(in_f16.incompatibility(&rank(other)).is_some(), "{other}");
        }
    }
}
