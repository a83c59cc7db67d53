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
//! At any time the run may send a `note` for the user, or `score`, with all completions of a step or
//! evaluation. The caller answers `score` with the command `rewards`, and may take as long as it likes.
//!
//! A caller that writes its own prompts ([`CallerOptions::episode_tokens`]) gets `rollout` instead,
//! when a step or evaluation begins. It then sends any number of `generate` commands, and ends with
//! `episodes`. The run answers each `generate` with `generated`, or with `cancelled` if the rollout
//! is no longer needed.
//!
//! The package and the binary ship in one wheel, so this protocol is internal.
//!
//! `commands` and `events` define the messages, and `connection` carries them. `episodes` samples the
//! turns of a rollout. The event loop's `pacing` executes the other commands.

mod commands;
mod connection;
mod episodes;
mod events;

pub(super) use self::{
    commands::CallerCommand,
    episodes::{CallerEpisodes, FinishedRollout, Rollout},
};
pub use self::{
    connection::{Caller, CallerInput, CallerOptions, EventReceiver, EventSender, event_channel},
    events::{CallerEvent, ScoredCompletion, TurnResponse},
};
