//! Handles completions. Each passes the coordinator's event loop three times:
//!
//! 1. A worker sends it (`Event::Completion`). If its sample is open, it has to be scored (`Command::Score`).
//! 2. Its rewards are computed (`Event::Scored`), and it has to be written to the journal
//!    (`Command::Record`).
//! 3. It is in the journal (`Event::Recorded`). Now the worker gets an acknowledgement (`Command::Ack`).
//!
//! With an environment (`SchedulerPlan::episodes`), workers only send responses to an episode's model calls.
//! A response is acknowledged at once and passed to the episode (`Command::RespondToEpisode`). The whole
//! episode arrives with its reward when it ends, and goes through steps 2 and 3.
//!
//! If a reward function needs the whole batch (`SchedulerPlan::scores_whole_rounds`), step 1 waits for
//! the last completion, and then has all of them scored (`Command::ScoreRound`).
//!
//! A completion that is no longer needed is cancelled, so that the worker drops it.

use std::sync::Arc;

use tina_base::{Purpose, RoundId, SampleId};
use tina_results::{Completion, RoundProgress};
use tina_reward::RequestScope;

use super::{round::RoundShape, sample::SampleState};
use crate::{Scheduler, address::StreamId, types::Command};

impl Scheduler {
    /// Accepts a completion if it is still needed and was sampled by an allowed policy version. The
    /// sender need not be the worker that currently has the assignment: the same sample id and
    /// version always give the same tokens, and the request may date from before a reconnect or a
    /// coordinator crash.
    pub(crate) fn completion(&mut self, stream: StreamId, mut completion: Completion) {
        let (id, now) = (completion.id(), self.now);
        if self.plan.episodes && !self.answers_open_call(&completion) {
            return self.discard_answer(stream, id);
        }
        let Some(worker) = self.workers.alive(stream, now) else {
            return;
        };
        if worker.in_flight.contains(&id) {
            worker.progress = now;
        }
        completion.worker = worker.id.clone();
        let was_assigned = self.workers.end_sample(stream, id, now);
        let cancel = Command::cancel(stream, id);
        let Some(round) = self.rounds.for_group(id.group) else {
            return self.completion_of_no_round(stream, completion);
        };
        let admitted = round
            .allowed_versions
            .admits(&completion, &self.done.versions);
        match round.state(id) {
            Some(SampleState::Done(_)) => self.out.push(Command::Ack(stream, id)),
            None if round.was_replaced(id) => self.out.push(Command::Ack(stream, id)),
            Some(SampleState::Arrived) if admitted => round.wait_for(id, stream),
            None | Some(SampleState::Arrived | SampleState::Playing) => self.out.push(cancel),
            Some(SampleState::Pending | SampleState::InFlight(_)) if !admitted => {
                self.out.push(cancel);
                if was_assigned {
                    let versions = completion.versions();
                    let error = format!(
                        "the completion was sampled under policy versions {versions:?} instead of {}",
                        round.allowed_versions
                    );
                    self.note_failure(stream, id, &error);
                }
            }
            Some(SampleState::Pending | SampleState::InFlight(_)) => self.take(stream, completion),
        }
    }

    /// Handles a completion for a step or evaluation that isn't currently being sampled. The
    /// completion is either already stored, or no longer needed, or has arrived before a restarted
    /// coordinator knows the current policy version.
    fn completion_of_no_round(&mut self, stream: StreamId, completion: Completion) {
        let id = completion.id();
        if self.is_recorded(id) {
            self.out.push(Command::Ack(stream, id));
        } else if self.policy.is_none() && self.rounds.early.len() < self.early_limit() {
            self.rounds.early.push((stream, completion));
        } else {
            self.out.push(Command::cancel(stream, id));
        }
    }

    /// Returns the maximum number of completions to buffer while a restarted coordinator isn't
    /// ready for them. The limit equals the number of samples that can be in flight at once.
    fn early_limit(&self) -> usize {
        let plan = &self.plan;
        let batch = plan.groups_per_step as usize * plan.samples_per_group as usize;
        let eval = plan.eval_examples as usize * plan.eval_samples as usize;
        match plan.max_staleness {
            0 => batch.max(eval),
            n => batch.saturating_mul(n as usize + 1).saturating_add(eval),
        }
    }

    /// Whether this sample is known to be stored in the run's database. Returns false for a sample
    /// that its step or evaluation never had, and for a replacement group from dynamic sampling,
    /// because such a group may date from before a rollback.
    fn is_recorded(&self, id: SampleId) -> bool {
        let round = id.group.round();
        let step = round.step();
        let is_finished = match round.purpose() {
            Purpose::Train => {
                let training = self.batch.as_ref().map(|batch| batch.step());
                step <= self.done.steps() || training == Some(step)
            }
            Purpose::Eval => self.done.evals.contains(&step),
        };
        let shape = RoundShape::new(&self.plan, round);
        is_finished && id.group.number() < shape.groups && id.index < shape.per_group
    }

    /// Accepts a completion, and cancels the same sample on any other worker.
    fn take(&mut self, stream: StreamId, completion: Completion) {
        let id = completion.id();
        let Some(round) = self.rounds.for_group(id.group) else {
            return;
        };
        round.lengths.add(completion.tokens().len());
        round.histogram.add(completion.tokens().len() as u32);
        let samplers = if self.plan.episodes {
            round.answer_call(id, stream)
        } else {
            round.wait_for(id, stream);
            round.end_sampling(id, self.now)
        };
        for other in samplers.into_iter().filter(|&other| other != stream) {
            self.workers.cancel_sample(other, id, self.now);
            self.out.push(Command::cancel(other, id));
        }
        if let Some(worker) = self.workers.open.get_mut(&stream) {
            worker.health.record_success();
        }
        if self.plan.episodes {
            self.out.push(Command::Ack(stream, id));
            self.out.push(Command::RespondToEpisode(completion));
        } else if self.plan.scores_whole_rounds {
            let round = self.rounds.for_group(id.group);
            let batch = round.and_then(|round| round.collect(completion));
            self.out.extend(batch.map(Command::ScoreRound));
        } else {
            self.out.push(Command::Score(completion));
        }
    }

    /// Sets `SchedulerPlan::scores_whole_rounds`, because a reward's need for that shows only once it
    /// is loaded. No round may be open.
    pub fn set_scoring_scope(&mut self, scope: RequestScope) {
        self.plan.scores_whole_rounds = scope == RequestScope::Step;
    }

    /// Whether a completion or episode still needs its score. One from before a rollback doesn't.
    pub fn awaits_score(&self, completion: &Completion) -> bool {
        let id = completion.id();
        let Some(round) = self.rounds.open.get(&id.group.round()) else {
            return false;
        };
        let is_waiting = matches!(
            round.state(id),
            Some(SampleState::Arrived | SampleState::Playing)
        );
        is_waiting
            && round
                .allowed_versions
                .admits(completion, &self.done.versions)
    }

    /// Returns `None` unless the step or evaluation is being sampled.
    pub fn round_progress(&self, id: RoundId) -> Option<RoundProgress> {
        let round = self.rounds.open.get(&id)?;
        Some(RoundProgress {
            total: round.total(),
            done: round.done,
            is_sampled: !round.needs_workers(),
        })
    }

    pub(crate) fn scored(&mut self, scored: Arc<Completion>) {
        if self.plan.episodes {
            self.end_episode(scored.id());
        }
        if let Some(round) = self.rounds.for_group(scored.id().group)
            && round.allowed_versions.admits(&scored, &self.done.versions)
            && round.scored(&scored)
        {
            self.out.push(Command::Record(scored));
        }
    }

    pub(crate) fn recorded(&mut self, all: &[Arc<Completion>]) {
        for scored in all {
            let id = scored.id();
            let Some(round) = self.rounds.for_group(id.group) else {
                continue;
            };
            let waiting = round.recorded(scored, self.now).into_iter();
            let open = waiting.filter(|stream| self.workers.open.contains_key(stream));
            self.out.extend(open.map(|stream| Command::Ack(stream, id)));
        }
    }
}
