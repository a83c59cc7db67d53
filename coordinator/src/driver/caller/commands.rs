//! The messages that the caller sends.

use serde::Deserialize;
use tina_scoring::CallerRewards;

/// A request for the next turn of an episode.
#[derive(Debug, Deserialize)]
pub(super) struct TurnRequest {
    /// The episode's position in the batch, which is ordered by group.
    pub(super) episode: usize,
    /// The tokens since the model's previous turn: the prompt, or the results of tools.
    pub(super) context: Vec<u32>,
    pub(super) max_tokens: u32,
}

/// The outcome of all episodes of a step or evaluation.
#[derive(Debug, Deserialize)]
pub(super) struct EpisodeResults {
    /// Whether each episode was cut off by a limit.
    pub(super) truncated: Vec<bool>,
    pub(super) scores: CallerRewards,
}

/// The caller's answer to a request of the run.
#[derive(Debug, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub(super) enum CallerReply {
    Rewards(CallerRewards),
    Generate { turns: Vec<TurnRequest> },
    Episodes(EpisodeResults),
}

/// A request of the caller.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub(crate) enum CallerCommand {
    Train { step: u64 },
    Evaluate,
    SaveAdapter,
    Stop,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum CallerMessage {
    Reply(CallerReply),
    Command(CallerCommand),
}
