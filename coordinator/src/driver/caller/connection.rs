//! The channels between a run and the threads that read and write the caller's lines.

use std::{future::pending, sync::Arc};

use futures::future::BoxFuture;
use tina_scoring::{CallerError, CallerRewards, RewardCaller, StepRequest};
use tokio::sync::{Mutex, mpsc};

use super::{
    CallerEvent,
    commands::{CallerCommand, CallerMessage, CallerReply},
};

/// What the caller decides in place of the config.
#[derive(Clone, Debug, Default)]
pub struct CallerOptions {
    /// The ids of each step's rows. Without them, the run orders the rows itself.
    pub batches: Option<Vec<Vec<u32>>>,
    /// If this is set, the caller writes the prompts and runs the episodes, and the dataset's rows
    /// are placeholders. The value limits the length of a conversation.
    pub episode_tokens: Option<u32>,
    /// A digest of the code of each reward function, in the order of the config.
    pub reward_digests: Vec<String>,
}

#[derive(Debug)]
enum Outgoing {
    Event(CallerEvent),
    /// Background tasks may still hold senders when the run ends, so the end is marked explicitly.
    End,
}

#[derive(Clone, Debug)]
pub struct EventSender(mpsc::UnboundedSender<Outgoing>);

#[derive(Debug)]
pub struct EventReceiver(mpsc::UnboundedReceiver<Outgoing>);

/// Creates the queue of events for the caller.
pub fn event_channel() -> (EventSender, EventReceiver) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (EventSender(sender), EventReceiver(receiver))
}

impl EventSender {
    pub fn send(&self, event: CallerEvent) {
        // If the caller is gone, the run is being stopped.
        let _ = self.0.send(Outgoing::Event(event));
    }

    /// Marks the end of the events, for all clones of this sender.
    pub fn close(self) {
        let _ = self.0.send(Outgoing::End);
    }
}

impl EventReceiver {
    /// Blocks until there is an event. Returns `None` at the end.
    pub fn blocking_recv(&mut self) -> Option<CallerEvent> {
        match self.0.blocking_recv()? {
            Outgoing::Event(event) => Some(event),
            Outgoing::End => None,
        }
    }
}

#[derive(Debug)]
struct Replies {
    received: mpsc::UnboundedReceiver<CallerReply>,
    /// Whether a request has been sent and not answered, which outlasts a request that is cancelled.
    is_one_due: bool,
}

impl Replies {
    async fn next(&mut self) -> CallerReply {
        let Some(reply) = self.received.recv().await else {
            return pending().await;
        };
        self.is_one_due = false;
        reply
    }
}

/// The run's end of the connection.
#[derive(Clone, Debug)]
pub struct Caller {
    events: EventSender,
    commands: Arc<Mutex<mpsc::UnboundedReceiver<CallerCommand>>>,
    replies: Arc<Mutex<Replies>>,
    pub options: Arc<CallerOptions>,
}

/// Passes the caller's messages on to the run.
#[derive(Debug)]
pub struct CallerInput {
    commands: mpsc::UnboundedSender<CallerCommand>,
    replies: mpsc::UnboundedSender<CallerReply>,
}

impl CallerInput {
    /// Delivers one line of JSON. A message that arrives after the run has ended has no effect.
    pub fn deliver(&self, line: &str) -> Result<(), serde_json::Error> {
        match serde_json::from_str(line)? {
            CallerMessage::Reply(reply) => drop(self.replies.send(reply)),
            CallerMessage::Command(command) => drop(self.commands.send(command)),
        }
        Ok(())
    }
}

impl Caller {
    /// Creates both ends of a connection. Events for the caller are sent to `events`.
    pub fn new(events: EventSender, options: CallerOptions) -> (Self, CallerInput) {
        let (commands, received_commands) = mpsc::unbounded_channel();
        let (replies, received_replies) = mpsc::unbounded_channel();
        let caller = Self {
            events,
            commands: Arc::new(Mutex::new(received_commands)),
            replies: Arc::new(Mutex::new(Replies {
                received: received_replies,
                is_one_due: false,
            })),
            options: Arc::new(options),
        };
        (caller, CallerInput { commands, replies })
    }

    /// Returns the part of the connection that a scorer needs.
    pub(crate) fn for_rewards(&self) -> Arc<dyn RewardCaller> {
        Arc::new(self.clone())
    }

    pub(crate) fn send(&self, event: CallerEvent) {
        self.events.send(event);
    }

    /// Waits for the next command. Returns `None` once the caller is gone.
    pub(crate) async fn next_command(&self) -> Option<CallerCommand> {
        self.commands.lock().await.recv().await
    }

    /// Sends an event and waits for the answer. If the caller is gone, this never returns, so that
    /// the run ends as stopped and not as failed.
    pub(super) async fn request(&self, event: CallerEvent) -> CallerReply {
        // Holding the lock keeps a second request from being sent before this one is answered.
        let mut replies = self.replies.lock().await;
        if replies.is_one_due {
            // The caller also answers a request that was cancelled.
            replies.next().await;
        }

        self.send(event);
        replies.is_one_due = true;
        replies.next().await
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the caller must answer `score` with `rewards`")]
struct ExpectedRewards;

impl RewardCaller for Caller {
    fn rewards(&self, request: StepRequest) -> BoxFuture<'_, Result<CallerRewards, CallerError>> {
        Box::pin(async move {
            match self.request(CallerEvent::Score(request)).await {
                CallerReply::Rewards(scores) => Ok(scores),
                _ => Err(ExpectedRewards.into()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn the_reply_to_a_cancelled_request_is_not_taken_for_the_next_one() {
        let (events, _receiver) = event_channel();
        let (caller, input) = Caller::new(events, CallerOptions::default());
        let request = |step| StepRequest {
            step,
            evaluation: false,
            completions: Vec::new(),
        };
        assert!(caller.rewards(request(1)).now_or_never().is_none());

        for total in [1, 2] {
            let reply = format!(r#"{{"command": "rewards", "rewards": [], "totals": [{total}]}}"#);
            input.deliver(&reply).unwrap();
        }
        let scores = caller.rewards(request(2)).await.unwrap();
        assert_eq!(scores.totals, [Some(2.0)]);
    }
}
