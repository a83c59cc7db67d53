//! Episodes: multi-turn rollouts that an environment program runs.
//!
//! The program may call the model any number of times, also concurrently. Workers sample the
//! response to a call like any completion, with the same failover and duplication. Only the finished
//! episode is written to the journal. If the coordinator crashes during an episode, the episode is
//! run again and gives the same tokens.
//!
//! Episodes and calls are both named by a [`SampleId`], so that workers need not tell them apart:
//! - An episode has the id of its sample, in which [`GroupId::call`] is 0. No worker gets this id.
//! - A model call has the id of its episode plus a call number, counting from 1. A later call may
//!   reuse the number of a finished call, so responses are matched to calls by the hash of the
//!   prompt.

use tina_base::{GroupId, SampleId};
use tina_results::Completion;

use crate::{Command, PromptKey, Scheduler, StreamId};

pub(crate) fn is_call(id: SampleId) -> bool {
    id.group.call() > 0
}

pub fn episode_of(call: SampleId) -> SampleId {
    call.with_call(0)
}

/// Returns the ids that an episode can use for its concurrent model calls.
pub fn call_ids(episode: SampleId) -> impl Iterator<Item = SampleId> {
    (1..=GroupId::MAX_CALLS).map(move |number| episode.with_call(number))
}

impl Scheduler {
    /// Starts all pending episodes of the steps and evaluations that are being sampled.
    pub(crate) fn begin_episodes(&mut self) {
        if self.plan.episodes {
            let rounds = self.rounds.open.values_mut();
            let begun = rounds.flat_map(|round| round.begin_episodes());
            self.out.extend(begun.map(Command::StartEpisode));
        }
    }

    pub(crate) fn called(&mut self, call: SampleId, prompt: PromptKey) {
        if let Some(round) = self.rounds.for_group(call.group) {
            round.begin_call(call, prompt);
        }
    }

    /// Whether a completion is the response to a model call that is still waiting. Call ids are
    /// reused, so the completion could instead belong to an earlier call with the same id.
    pub(crate) fn answers_open_call(&self, answer: &Completion) -> bool {
        let call = answer.id();
        let round = self.rounds.open.get(&call.group.round());
        let open = round.and_then(|round| round.sample(call));
        is_call(call) && open.is_some_and(|open| open.prompt[..] == answer.wire().prompt_key[..])
    }

    /// Tells a worker to drop its response to a model call that has already finished. Nothing is
    /// sent if the worker is sampling a later call that reuses the id, because the command would
    /// cancel the later call.
    pub(crate) fn discard_answer(&mut self, stream: StreamId, call: SampleId) {
        let worker = self.workers.open.get(&stream);
        if !worker.is_some_and(|worker| worker.in_flight.contains(&call)) {
            self.out.push(Command::cancel(stream, call));
        }
    }

    /// Ends an episode, and cancels any of its calls that workers are still sampling.
    pub(crate) fn end_episode(&mut self, episode: SampleId) {
        let Some(round) = self.rounds.for_group(episode.group) else {
            return;
        };
        round.end_sampling(episode, self.now);
        for call in call_ids(episode) {
            for stream in round.end_call(call) {
                self.workers.cancel_sample(stream, call, self.now);
                self.out.push(Command::cancel(stream, call));
            }
        }
    }
}
