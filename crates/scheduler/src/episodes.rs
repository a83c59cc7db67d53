//! Episodes: samples that a program of the user's plays.
//!
//! The program may call the model as often as it likes, also several times at once. Workers sample
//! the answer to a call like any completion: another one takes over if a worker is lost, and a
//! second one if it stalls. Only the finished episode is written to the journal, and not its answers. If
//! the coordinator ends during an episode, the episode is played again and gives the same tokens.
//!
//! Episodes and calls are both named by a [`SampleId`], so that workers need not tell them apart:
//! - An episode has the id of its sample, in which [`GroupId::call`] is 0. No worker gets this id.
//! - A call has the id of its episode with a call number from 1. When the call is answered, a later
//!   call may get the same number, so only the prompt's key tells which of them an answer is for.

use tina_run_state::{Completion, GroupId, SampleId};

use crate::{Command, PromptKey, Scheduler, StreamId};

pub(super) fn is_call(id: SampleId) -> bool {
    id.group.call() > 0
}

pub fn episode_of(call: SampleId) -> SampleId {
    call.with_call(0)
}

/// The ids that an episode has for its calls, one for each call that it may make at the same time.
pub fn call_ids(episode: SampleId) -> impl Iterator<Item = SampleId> {
    (1..=GroupId::MAX_CALLS).map(move |number| episode.with_call(number))
}

impl Scheduler {
    /// Starts the episodes that the open rounds lack.
    pub(super) fn begin_episodes(&mut self) {
        if self.plan.episodes {
            let rounds = self.rounds.open.values_mut();
            let begun = rounds.flat_map(|round| round.begin_episodes());
            self.out.extend(begun.map(Command::Play));
        }
    }

    pub(super) fn called(&mut self, call: SampleId, prompt: PromptKey) {
        if let Some(round) = self.rounds.of(call.group) {
            round.begin_call(call, prompt);
        }
    }

    /// Whether a completion answers the call that has its id now, and not an earlier one.
    pub(super) fn answers_open_call(&self, answer: &Completion) -> bool {
        let call = answer.id();
        let round = self.rounds.open.get(&call.group.round());
        let open = round.and_then(|round| round.sample(call));
        is_call(call) && open.is_some_and(|open| open.prompt[..] == answer.wire().prompt_key[..])
    }

    /// Tells a worker to forget its answer to a call that is over. A worker that samples a later
    /// call with the same id isn't told, because it would stop that one.
    pub(super) fn discard_answer(&mut self, stream: StreamId, call: SampleId) {
        let worker = self.workers.open.get(&stream);
        if !worker.is_some_and(|worker| worker.in_flight.contains_key(&call)) {
            self.out.push(Command::cancel(stream, call));
        }
    }

    /// Ends an episode. If its program didn't wait for an answer, workers that still sample for it
    /// stop.
    pub(super) fn end_episode(&mut self, episode: SampleId) {
        let Some(round) = self.rounds.of(episode.group) else {
            return;
        };
        round.end_sampling(episode, self.now);
        for call in call_ids(episode) {
            for stream in round.end_call(call) {
                self.workers.forget(stream, call);
                self.out.push(Command::cancel(stream, call));
            }
        }
    }
}
