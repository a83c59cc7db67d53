//! The bidirectional gRPC streams on which the workers and the learner send messages and receive
//! commands.
//!
//! A stream starts with Hello, which is passed to the event loop together with the stream's
//! [`Outbox`]. Every later message becomes an event, as does the end of the stream, whichever side
//! closes it.

use std::{
    error::Error as _,
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tina_base::threads;
use tina_data::HELD_OUT_LOSS_EXAMPLES;
use tina_proto::v1::{
    self, LearnerCommand, LearnerMessage, WorkerCommand, WorkerMessage, learner_message,
    learning_server, rollouts_server, worker_message,
};
use tina_scheduler::{Address, Event, StreamId};
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::{ChangeOrder, MessageError, Order, ScalingOrder, Service, Shared, limits::check_hello};

/// The capacity of a worker's command queue.
const WORKER_OUTBOX: usize = 4096;
/// The capacity of the learner's command queue, in addition to the groups of one step.
const LEARNER_OUTBOX: usize = 64;
const HELLO_DEADLINE: Duration = Duration::from_secs(10);
/// The maximum length of a peer's description of its host and process, in characters.
const MAX_PROCESS: usize = 256;

/// The reason that users see for every transport error. The details of HTTP/2 wouldn't help them.
const CONNECTION_BROKE: &str = "the connection broke";

/// The sending end of one stream. `C` is the type of its commands.
#[derive(Clone, Debug)]
pub struct Outbox<C> {
    commands: mpsc::Sender<Result<C, Status>>,
    open: CancellationToken,
}

impl<C> Outbox<C> {
    /// Queues a command. The error is the reason why the peer counts as lost.
    pub fn send(&self, command: C) -> Result<(), &'static str> {
        match self.commands.try_send(Ok(command)) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(_)) => Err("the process is not reading its commands"),
            Err(TrySendError::Closed(_)) => Err(CONNECTION_BROKE),
        }
    }

    pub fn is_closed(&self) -> bool {
        self.commands.is_closed()
    }

    pub fn close(self, reason: &str) {
        let _ = self.commands.try_send(Err(Status::aborted(reason)));
        self.open.cancel();
    }

    /// Closes the stream of a peer that connected too early. The peer will reconnect.
    pub fn close_for_retry(self, reason: &str) {
        let _ = self.commands.try_send(Err(Status::unavailable(reason)));
        self.open.cancel();
    }

    /// Sends a final command and closes the stream.
    pub fn finish(self, last: C) {
        let _ = self.commands.try_send(Ok(last));
        self.open.cancel();
    }

    /// Waits for either side to close the stream and returns the reason. If the peer sent an
    /// invalid message, it receives the error.
    async fn ended(self, messages: impl Future<Output = Result<(), Status>>) -> String {
        let outcome = tokio::select! {
            biased;
            outcome = messages => outcome,
            () = self.open.cancelled() => return "closed by the coordinator".into(),
            () = self.commands.closed() => return CONNECTION_BROKE.into(),
        };
        match outcome {
            // Treat a normal end of the stream as a broken connection. A peer that leaves on
            // purpose sends Goodbye first, and tonic reports some connection resets as a normal
            // end.
            Ok(()) => CONNECTION_BROKE.into(),
            Err(status) => {
                // Only transport errors have a `source()`. Any other status describes an invalid
                // message from the peer.
                let reason = if status.source().is_some() {
                    tracing::debug!(?status, "{CONNECTION_BROKE}");
                    CONNECTION_BROKE.to_owned()
                } else {
                    status.message().to_owned()
                };
                let _ = self.commands.try_send(Err(status));
                reason
            }
        }
    }
}

#[derive(Debug)]
pub enum Inbound {
    /// A worker has connected. The variant carries its Hello message and its command channel.
    Worker(StreamId, Address, v1::WorkerHello, Outbox<WorkerCommand>),
    Learner(StreamId, Address, v1::LearnerHello, Outbox<LearnerCommand>),
    /// A client was turned away before it could join. The string says who and why.
    Refused(String),
    /// An operator's order, with the address that it came from.
    Order(Order, Option<IpAddr>),
    Scaling(ScalingOrder),
    Change(ChangeOrder),
    /// A line to show to the user.
    Note(String),
    Event(Event),
}

impl Service {
    /// Opens a stream with a command queue of capacity `room`. `read` handles its incoming
    /// messages.
    fn open<C: Clone + Send + 'static, F>(
        &self,
        room: usize,
        read: impl FnOnce(StreamId, Outbox<C>) -> F,
    ) -> Response<ReceiverStream<Result<C, Status>>>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let stream = self.0.streams.fetch_add(1, Ordering::Relaxed);
        let (commands, receiver) = mpsc::channel(room);
        let open = CancellationToken::new();
        let outbox = Outbox { commands, open };
        let (shared, messages) = (self.0.clone(), read(stream, outbox.clone()));
        threads::spawn(async move {
            let reason = outbox.ended(messages).await;
            let lost = Event::Lost(stream, reason);
            let _ = shared.send(Inbound::Event(lost)).await;
        });
        Response::new(ReceiverStream::new(receiver))
    }
}

impl Shared {
    pub(super) async fn send(&self, inbound: Inbound) -> Result<(), Status> {
        let sent = self.inbound.send(inbound).await;
        sent.map_err(|_| Status::unavailable("the run is over"))
    }
}

#[tonic::async_trait]
impl rollouts_server::Rollouts for Service {
    type WorkStream = ReceiverStream<Result<WorkerCommand, Status>>;

    async fn work(
        &self,
        request: Request<Streaming<WorkerMessage>>,
    ) -> Result<Response<Self::WorkStream>, Status> {
        let (shared, peer) = (self.0.clone(), request.remote_addr());
        let messages = request.into_inner();
        let read = |stream, outbox| read_worker(shared, stream, outbox, messages, peer);
        Ok(self.open(WORKER_OUTBOX, read))
    }
}

#[tonic::async_trait]
impl learning_server::Learning for Service {
    type LearnStream = ReceiverStream<Result<LearnerCommand, Status>>;

    async fn learn(
        &self,
        request: Request<Streaming<LearnerMessage>>,
    ) -> Result<Response<Self::LearnStream>, Status> {
        let (shared, peer) = (self.0.clone(), request.remote_addr());
        let messages = request.into_inner();
        // A step's batch and its held-out examples are queued at once, before any of them is sent.
        let room = LEARNER_OUTBOX + shared.limits.groups as usize + HELD_OUT_LOSS_EXAMPLES;
        let read = |stream, outbox| read_learner(shared, stream, outbox, messages, peer);
        Ok(self.open(room, read))
    }
}

async fn read_worker(
    shared: Arc<Shared>,
    stream: StreamId,
    outbox: Outbox<WorkerCommand>,
    mut messages: Streaming<WorkerMessage>,
    peer: Option<SocketAddr>,
) -> Result<(), Status> {
    let first = first(&mut messages).await?.and_then(|first| first.message);
    let Some(worker_message::Message::Hello(hello)) = first else {
        let reason = "a worker's first message must be Hello";
        return Err(Status::failed_precondition(reason));
    };
    let name = shown(&hello.worker_id);
    let bad = |what: MessageError| Status::invalid_argument(format!("worker {name}: {what}"));
    check_hello(&hello.worker_id, &hello.version, hello.device.as_ref())
        .map_err(bad)
        .inspect_err(|status| shared.refusals.refused(peer, status.message()))?;

    let address = address(&hello.address, peer);
    let opened = Inbound::Worker(stream, address, hello, outbox);
    shared.send(opened).await?;

    while let Some(message) = messages.message().await? {
        let Some(message) = message.message else {
            continue;
        };
        let event = shared.limits.worker_event(stream, message).map_err(bad)?;
        let is_last = matches!(event, Event::Lost(..));
        shared.send(Inbound::Event(event)).await?;
        if is_last {
            break;
        }
    }
    Ok(())
}

async fn read_learner(
    shared: Arc<Shared>,
    stream: StreamId,
    outbox: Outbox<LearnerCommand>,
    mut messages: Streaming<LearnerMessage>,
    peer: Option<SocketAddr>,
) -> Result<(), Status> {
    let first = first(&mut messages).await?.and_then(|first| first.message);
    let Some(learner_message::Message::Hello(hello)) = first else {
        let reason = "a learner's first message must be Hello";
        return Err(Status::failed_precondition(reason));
    };
    let name = shown(&hello.learner_id);
    let bad = |what: MessageError| Status::invalid_argument(format!("learner {name}: {what}"));
    check_hello(&hello.learner_id, &hello.version, hello.device.as_ref())
        .map_err(bad)
        .inspect_err(|status| shared.refusals.refused(peer, status.message()))?;

    let address = address(&hello.address, peer);
    let opened = Inbound::Learner(stream, address, hello, outbox);
    shared.send(opened).await?;

    while let Some(message) = messages.message().await? {
        let Some(message) = message.message else {
            continue;
        };
        let event = shared.limits.learner_event(stream, message).map_err(bad)?;
        // Workers fetch the adapter as soon as it is announced, so it must have been published.
        if let Event::LearnerReady(_, version, _) | Event::StepResult(_, version, _) = &event
            && shared.adapters.get(&version.digest).is_none()
        {
            return Err(bad(MessageError::UnpublishedAdapter));
        }
        shared.send(Inbound::Event(event)).await?;
    }
    Ok(())
}

async fn first<M>(messages: &mut Streaming<M>) -> Result<Option<M>, Status> {
    let first = tokio::time::timeout(HELLO_DEADLINE, messages.message()).await;
    first.map_err(|_| Status::deadline_exceeded("timed out waiting for Hello"))?
}

/// Truncates an unvalidated name for use in error messages.
fn shown(name: &str) -> String {
    name.chars().take(64).collect()
}

/// Builds a peer's address from its Hello message and its connection.
fn address(said: &str, peer: Option<SocketAddr>) -> Address {
    // Remove control characters, because the text is printed to the user's terminal.
    let printable = said.chars().filter(|c| !c.is_control());
    let process = printable.take(MAX_PROCESS).collect();
    Address { process, peer }
}
