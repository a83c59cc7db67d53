//! The connection from a client process to the server that sends it commands. Such a client is
//! called a role: a rollout worker, the learner or a data-parallel rank. All of them use [`run`].
//!
//! 1. The role connects, opens the stream and sends Hello.
//! 2. [`Role::serve`] receives commands. The first must come within 30 s.
//! 3. When the stream breaks, the role reconnects with backoff until it has been disconnected for
//!    too long. On a permanent error it reports the error, if the service has a message for that,
//!    and gives up.
//! 4. On shutdown the role sends Goodbye, so that the server doesn't treat the exit as a crash.
//!
//! A client keeps its state (model, adapter, completions) when it reconnects. Every wait has a
//! timeout, except the wait for the next command, where the connection's keep-alive detects a dead
//! peer.

use std::{
    convert::Infallible,
    fmt,
    future::Future,
    pin::{Pin, pin},
    time::Duration,
};

use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use tokio::{
    sync::mpsc,
    time::{Instant, Interval, MissedTickBehavior, interval, sleep, timeout, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, Streaming, transport::Channel};
use tracing::warn;

use crate::{
    adapters::GrpcTransport,
    backoff::{self, Backoff},
    client::{
        AuthInterceptor, ClientError, ClientOptions, LocateError, STREAM_OPEN_DEADLINE, connect,
        reason, tls_remedy,
    },
};

/// The timeout for the server's response to Hello.
const WELCOME_DEADLINE: Duration = Duration::from_secs(30);
/// How long a send may block on a full stream.
const SEND_DEADLINE: Duration = Duration::from_secs(30);
/// How long the server may take to read a client's last message and close the stream.
const FAREWELL_DEADLINE: Duration = Duration::from_secs(2);
/// The minimum and maximum heartbeat interval that a server may request, in milliseconds.
const HEARTBEAT_MS: (u32, u32) = (100, 60_000);
/// The capacity of the queue of outgoing messages.
const OUTGOING: usize = 16;

/// A client's outgoing messages, as the stream type that tonic takes.
pub type Messages<M> = ReceiverStream<M>;
/// The stream of commands from a server. A `None` item is a command that this version of Tina
/// doesn't know.
pub type Commands<C> = BoxStream<'static, Result<Option<C>, Status>>;

/// Converts a response stream into commands. `inner` extracts the command from each message.
pub fn commands<M: Send + 'static, C: 'static>(
    opened: Response<Streaming<M>>,
    inner: fn(M) -> Option<C>,
) -> Commands<C> {
    opened.into_inner().map_ok(inner).boxed()
}

/// The behaviour that differs between the kinds of client: rollout worker, learner and
/// data-parallel rank.
pub trait Role: Send + Sized {
    type Message: Send + 'static;
    type Command: Send + 'static;
    /// An error that stops the client before the training run has ended.
    type Error: From<SessionError> + fmt::Display + Send;

    /// The name of this kind of client in log and error messages, such as "worker".
    const NAME: &'static str;
    /// The maximum delay before reconnecting.
    const LONGEST_WAIT: Duration = backoff::MAX_DELAY;

    /// Describes the server for messages, such as "the coordinator at URL".
    fn server(&self) -> String;

    /// Returns the current connection options. If this method fails, the client tries again later.
    fn client(&self) -> Result<ClientOptions, LocateError>;

    fn hello(&mut self) -> Self::Message;

    fn open(
        channel: Channel,
        auth: AuthInterceptor,
        messages: Messages<Self::Message>,
    ) -> impl Future<Output = Result<Commands<Self::Command>, Status>> + Send;

    /// Executes commands until the session ends.
    fn serve(
        &mut self,
        session: &mut Session<Self>,
    ) -> impl Future<Output = Result<Infallible, End<Self::Error>>> + Send;

    /// Returns the message that reports an error to the server, or `None` if the service has no
    /// such message.
    fn error_message(_error: &Self::Error) -> Option<Self::Message> {
        None
    }

    /// Returns the message that announces an orderly exit, or `None` if the service has no such
    /// message.
    fn goodbye() -> Option<Self::Message> {
        None
    }

    /// Returns whether this status is a permanent rejection, so that reconnecting would not help.
    /// `welcomed` is true if a command was received in this session.
    fn is_refusal(code: Code, _welcomed: bool) -> bool {
        is_refusal(code)
    }
}

/// Returns whether a status code permanently rejects the caller or its call.
pub fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::Unauthenticated
            | Code::PermissionDenied
            | Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::Unimplemented
    )
}

#[derive(Debug)]
pub enum End<E> {
    /// The server ended the training run. The string is the reason that it gave.
    Stopped(String),
    /// This process received a shutdown request.
    Shutdown,
    /// The stream broke, and reconnecting may help.
    Lost(String),
    /// The server has turned this client away for a reason that may pass.
    NotAdmitted(String),
    /// A permanent error occurred, so reconnecting would not help.
    Failed(E),
}

impl<E> End<E> {
    pub fn lost(why: impl Into<String>) -> Self {
        Self::Lost(why.into())
    }
}

impl<E> From<E> for End<E> {
    fn from(error: E) -> Self {
        Self::Failed(error)
    }
}

/// A connection error that makes the client (a worker, learner or rank) exit.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The connection options are invalid.
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{server} refuses this {role}: {}", status.message())]
    Refused {
        server: String,
        role: &'static str,
        status: Box<Status>,
    },
    /// The TLS settings of the two sides don't match. `reason` includes the remedy.
    #[error("this {role} can't connect to {server}: {reason}")]
    Tls {
        server: String,
        role: &'static str,
        reason: String,
    },
    #[error("{server} has not admitted this {role} for {seconds} s: {reason}")]
    NotAdmitted {
        server: String,
        role: &'static str,
        seconds: u64,
        reason: String,
    },
    #[error(
        "no contact with {server} for {seconds} s: {last}; restart this {role} once the server is running, \
         or let it wait longer with --reconnect-timeout"
    )]
    Away {
        server: String,
        role: &'static str,
        seconds: u64,
        /// The error of the last connection attempt.
        last: String,
    },
}

/// The reason why a client (a worker, learner or rank) exited without an error.
#[derive(Debug)]
pub enum Exit {
    /// The server ended the training run. The string is the reason that it gave.
    RunOver(String),
    /// This process received a shutdown request before the run was over.
    Shutdown,
}

impl Exit {
    pub fn reason(&self) -> &str {
        match self {
            Self::RunOver(reason) => reason,
            Self::Shutdown => "shutdown requested",
        }
    }
}

/// Runs sessions, and reconnects between them, until the run is over or `shutdown` completes. Gives
/// up after being disconnected for `give_up_after`. `id` names this process and seeds its backoff.
pub async fn run<R: Role>(
    role: &mut R,
    id: String,
    give_up_after: Duration,
    shutdown: impl Future<Output = ()>,
) -> Result<Exit, R::Error> {
    let mut shutdown = pin!(shutdown);
    let mut backoff = Backoff::new(R::LONGEST_WAIT, Backoff::seed_for(&id));
    let mut last_contact = Instant::now();
    loop {
        let (welcomed, end) = run_session(role, shutdown.as_mut()).await;
        let has_answered = matches!(end, End::NotAdmitted(_));
        let last = match end {
            End::Stopped(reason) => return Ok(Exit::RunOver(reason)),
            End::Shutdown => return Ok(Exit::Shutdown),
            End::Failed(error) => return Err(error),
            End::Lost(why) | End::NotAdmitted(why) => why,
        };
        if welcomed {
            last_contact = Instant::now();
            backoff.reset();
        } else if tls_remedy(&last).is_some() {
            return Err(R::Error::from(SessionError::Tls {
                server: role.server(),
                role: R::NAME,
                reason: last,
            }));
        }
        let (server, away) = (role.server(), last_contact.elapsed());
        if away >= give_up_after && has_answered {
            return Err(R::Error::from(SessionError::NotAdmitted {
                server,
                role: R::NAME,
                seconds: away.as_secs(),
                reason: last,
            }));
        }
        if away >= give_up_after {
            return Err(R::Error::from(SessionError::Away {
                server,
                role: R::NAME,
                seconds: away.as_secs(),
                last,
            }));
        }
        let wait = backoff.next_wait();
        let wait_ms = wait.as_millis() as u64;
        if has_answered {
            warn!(wait_ms, "{server} says: {last}; trying again");
        } else {
            warn!(
                why = last,
                wait_ms, "no contact with {server}; reconnecting"
            );
        }
        tokio::select! {
            biased;
            () = shutdown.as_mut() => return Ok(Exit::Shutdown),
            () = sleep(wait.min(give_up_after.saturating_sub(away))) => {}
        }
    }
}

/// Connects to the server and executes its commands until the session ends. Returns how the session
/// ended, and whether any command was received.
async fn run_session<R: Role>(
    role: &mut R,
    mut shutdown: Pin<&mut impl Future<Output = ()>>,
) -> (bool, End<R::Error>) {
    let opened = tokio::select! {
        biased;
        () = shutdown.as_mut() => Err(End::Shutdown),
        opened = Session::open(role) => opened,
    };
    let mut session = match opened {
        Ok(session) => session,
        Err(end) => return (false, end),
    };
    let Err(end) = tokio::select! {
        biased;
        () = shutdown => Err(End::Shutdown),
        served = role.serve(&mut session) => served,
    };
    let last_message = match &end {
        End::Failed(error) => R::error_message(error),
        End::Shutdown => R::goodbye(),
        End::Stopped(_) | End::Lost(_) | End::NotAdmitted(_) => None,
    };
    if let Some(message) = last_message {
        session.close_with(message).await;
    }
    (session.welcome_by.is_none(), end)
}

pub struct Session<R: Role> {
    server: String,
    messages: mpsc::Sender<R::Message>,
    commands: Commands<R::Command>,
    /// The deadline for the server's first command, or `None` once that command has arrived.
    welcome_by: Option<Instant>,
    adapters: GrpcTransport,
}

impl<R: Role> Session<R> {
    /// Connects, opens the stream and sends Hello.
    async fn open(role: &mut R) -> Result<Self, End<R::Error>> {
        let server = role.server();
        let client = role.client().and_then(|client| client.current());
        let client = client.map_err(|error| End::Lost(error.to_string()))?;
        let failed = |error: ClientError| End::Failed(SessionError::from(error).into());
        let auth = client.interceptor().map_err(failed)?;
        let channel = match connect(&client).await {
            Ok(channel) => channel,
            Err(error @ ClientError::Connect { .. }) => return Err(End::Lost(error.to_string())),
            Err(error) => return Err(failed(error)),
        };
        let (messages, outgoing) = mpsc::channel(OUTGOING);
        // The channel is new, so this send can't fail.
        let _ = messages.try_send(role.hello());
        let opening = R::open(channel.clone(), auth.clone(), ReceiverStream::new(outgoing));
        let commands = match timeout(STREAM_OPEN_DEADLINE, opening).await {
            Ok(Ok(commands)) => commands,
            Ok(Err(status)) => return Err(ended::<R>(server, status, false)),
            Err(_) => return Err(End::Lost(format!("{server} did not respond"))),
        };
        Ok(Self {
            server,
            messages,
            commands,
            welcome_by: Some(Instant::now() + WELCOME_DEADLINE),
            adapters: GrpcTransport::new(channel, auth),
        })
    }

    /// Waits for the next command. This is cancel-safe.
    pub async fn next(&mut self) -> Result<R::Command, End<R::Error>> {
        loop {
            let next = self.commands.next();
            let next = match self.welcome_by {
                Some(deadline) => timeout_at(deadline, next).await,
                None => Ok(next.await),
            };
            let server = &self.server;
            match next {
                Ok(Some(Ok(Some(command)))) => {
                    self.welcome_by = None;
                    return Ok(command);
                }
                // The server runs a newer version of Tina.
                Ok(Some(Ok(None))) => warn!("{server} sent an unknown command"),
                Ok(Some(Err(status))) => {
                    let welcomed = self.welcome_by.is_none();
                    return Err(ended::<R>(server.clone(), status, welcomed));
                }
                Ok(None) => return Err(End::Lost(format!("{server} closed the stream"))),
                Err(_) => {
                    return Err(End::Lost(format!(
                        "{server} did not respond to Hello in time"
                    )));
                }
            }
        }
    }

    pub async fn send(&mut self, message: R::Message) -> Result<(), End<R::Error>> {
        let server = &self.server;
        match timeout(SEND_DEADLINE, self.messages.send(message)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(End::Lost(format!("the stream to {server} closed"))),
            Err(_) => Err(End::Lost(format!("sending to {server} timed out"))),
        }
    }

    /// Sends the client's last message, and waits until the server ends the stream. Without this
    /// wait the process could exit while the message is still in a buffer.
    async fn close_with(&mut self, last: R::Message) {
        let delivered = async {
            if self.messages.send(last).await.is_ok() {
                while let Some(Ok(_)) = self.commands.next().await {}
            }
        };
        let _ = timeout(FAREWELL_DEADLINE, delivered).await;
    }

    /// Returns a sender, so that other tasks can send messages on this session.
    pub fn sender(&self) -> mpsc::Sender<R::Message> {
        self.messages.clone()
    }

    /// Returns an adapter transport that shares this session's connection.
    pub fn adapters(&self) -> GrpcTransport {
        self.adapters.clone()
    }
}

/// Classifies the status that ended a stream as a permanent rejection or a lost connection.
fn ended<R: Role>(server: String, status: Status, welcomed: bool) -> End<R::Error> {
    if !R::is_refusal(status.code(), welcomed) {
        if status.code() == Code::Aborted && !welcomed {
            return End::NotAdmitted(reason(&status));
        }
        return End::Lost(reason(&status));
    }
    let (role, status) = (R::NAME, Box::new(status));
    let refused = SessionError::Refused {
        server,
        role,
        status,
    };
    End::Failed(refused.into())
}

/// Creates the heartbeat timer. `every_ms` is the interval that the server requested in its Welcome
/// message, where 0 means one second.
pub fn heartbeats(every_ms: u32) -> Interval {
    let (least, most) = HEARTBEAT_MS;
    let every = match every_ms {
        0 => 1000,
        every => every.clamp(least, most),
    };
    let mut ticks = interval(Duration::from_millis(every.into()));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
