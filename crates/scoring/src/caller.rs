//! The connection to a program that drives a run step by step, which is the Python package
//! `tina_rl` (`python/tina_rl/_run.py` is the other end). Both sides send JSON objects.
//!
//! | The caller sends `command` | The run answers with `event` |
//! |---|---|
//! | nothing | `ready`, once the model is loaded, with the number of finished steps |
//! | `train`, with a step number | `step`, with the step's record and scored completions |
//! | `evaluate` | `evaluation`, with the scored completions of the held-out set |
//! | `save_adapter` | `adapter`, once the newest adapter is on disk |
//! | `stop`, or the end of its output | nothing; it finishes the learner's update and exits |
//!
//! At any time the run may send `score`, with all completions of a step or evaluation. The caller
//! answers with the command `rewards`, and may take as long as it likes.
//!
//! A caller that writes its own prompts ([`CallerOptions::episode_tokens`]) gets `rollout` instead,
//! when a step or evaluation begins. It then sends any number of `generate` commands, and ends with
//! `episodes`. The run answers each `generate` with `generated`, or with `cancelled` if the rollout
//! is no longer needed.
//!
//! The package and the binary ship in one wheel, so this protocol is internal.

use std::{future::pending, sync::Arc};

use serde::Deserialize;
use serde_json::{Value, json};
use tina_data::Prompt;
use tina_results::Group;
use tokio::sync::{Mutex, mpsc};

/// What the caller decides in place of the config.
#[derive(Clone, Debug, Default)]
pub struct CallerOptions {
    /// The ids of each step's rows. Without them, the run orders the rows itself.
    pub batches: Option<Vec<Vec<u32>>>,
    /// If this is set, the caller writes the prompts and runs the episodes, and the dataset's rows
    /// are placeholders. The value limits the length of a conversation.
    pub episode_tokens: Option<u32>,
}

/// The caller's rewards for all completions of a step or evaluation. `None` is unscored.
#[derive(Debug, Deserialize)]
pub struct CallerRewards {
    /// For each `caller` reward in config order, the value for each completion.
    pub rewards: Vec<Vec<Option<f64>>>,
    /// The caller sums the rewards itself, because a script may change their weights at any time.
    pub totals: Vec<Option<f64>>,
}

/// A request for the next turn of an episode.
#[derive(Debug, Deserialize)]
pub struct TurnRequest {
    /// The episode's position in the batch, which is ordered by group.
    pub episode: usize,
    /// The tokens since the model's previous turn: the prompt, or the results of tools.
    pub context: Vec<u32>,
    pub max_tokens: u32,
}

/// The outcome of all episodes of a step or evaluation.
#[derive(Debug, Deserialize)]
pub struct EpisodeResults {
    /// Whether each episode was cut off by a limit.
    pub truncated: Vec<bool>,
    pub scores: CallerRewards,
}

/// The caller's answer to a request of the run.
#[derive(Debug, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub enum CallerReply {
    Rewards(CallerRewards),
    Generate { turns: Vec<TurnRequest> },
    Episodes(EpisodeResults),
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub enum CallerCommand {
    Train { step: u64 },
    Evaluate,
    SaveAdapter,
    Stop,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum CallerMessage {
    Reply(CallerReply),
    Command(CallerCommand),
}

/// The run's end of the connection.
#[derive(Clone, Debug)]
pub struct Caller {
    events: mpsc::UnboundedSender<Value>,
    commands: Arc<Mutex<mpsc::UnboundedReceiver<CallerCommand>>>,
    replies: Arc<Mutex<mpsc::UnboundedReceiver<CallerReply>>>,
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
    pub fn new(
        events: mpsc::UnboundedSender<Value>,
        options: CallerOptions,
    ) -> (Self, CallerInput) {
        let (commands, received_commands) = mpsc::unbounded_channel();
        let (replies, received_replies) = mpsc::unbounded_channel();
        let caller = Self {
            events,
            commands: Arc::new(Mutex::new(received_commands)),
            replies: Arc::new(Mutex::new(received_replies)),
            options: Arc::new(options),
        };
        (caller, CallerInput { commands, replies })
    }

    pub fn send(&self, event: Value) {
        let _ = self.events.send(event); // If the caller is gone, the run is being stopped.
    }

    /// Waits for the next command. Returns `None` once the caller is gone.
    pub async fn next_command(&self) -> Option<CallerCommand> {
        self.commands.lock().await.recv().await
    }

    /// Sends an event and waits for the answer. If the caller is gone, this never returns, so that
    /// the run ends as stopped and not as failed.
    pub async fn request(&self, event: Value) -> CallerReply {
        // Holding the lock keeps a second request from being sent before this one is answered.
        let mut replies = self.replies.lock().await;
        self.send(event);
        match replies.recv().await {
            Some(reply) => reply,
            None => pending().await,
        }
    }
}

/// Describes the scored completions of a step or evaluation, from which the caller computes its
/// metrics. `prompts` has the prompt of each group.
pub fn describe_groups(groups: &[Group], prompts: &[Arc<Prompt>]) -> Vec<Value> {
    let mut described = Vec::new();
    for (group, prompt) in groups.iter().zip(prompts) {
        for completion in group {
            // The episodes of a group may begin with different observations.
            let episode = completion.wire().episode.as_ref();
            let first_turn = episode.and_then(|one| one.conversations.first()?.turns.first());
            let prompt_tokens = first_turn.map_or(&prompt.tokens, |turn| &turn.context_tokens);
            let rewards: Vec<_> = completion.rewards.iter().map(|one| one.value).collect();
            described.push(json!({
                "prompt_tokens": prompt_tokens.len(),
                "completion": completion.text,
                "tokens": completion.tokens().len(),
                "truncated": completion.is_truncated(),
                "rewards": rewards,
                "reward": completion.judged.then_some(completion.reward),
            }));
        }
    }
    described
}
