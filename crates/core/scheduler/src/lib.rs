//! The scheduler: a pure state machine that makes all of a run's decisions.
//!
//! Events and the time go in, commands come out. It has no tasks, clocks, sockets or randomness of its own,
//! so it can be simulated with hundreds of workers and any order of faults (`simulation`).
//!
//! A training step:
//! 1. Workers load the policy version. The step begins when the first has acknowledged it.
//! 2. They sample the step's groups. Each completion is scored, journaled, and only then acknowledged.
//! 3. The learner gets the batch, in a fixed order. Its result is the next policy version.
//!
//! [`Scheduler`] puts these modules together:
//! - `workers` tracks the connected workers: their samples, failures, departures and use of time.
//! - `rounds` tracks the sampling for each step and evaluation, and handles arriving completions.
//! - `dispatch` assigns samples to workers, by their measured speed.
//! - `learner` has the learner and its batch, resuming and replaying. `fixed_policies` replaces it in
//!   a standalone evaluation. `early_result` lets the next step overlap the upload of an adapter.
//! - `policy` has the policy version to sample with, and the log-prob check that verifies weight sync.
//!   `numerics` says when those must be equal, and `direct` schedules weight sync over NCCL.
//! - `ending` decides what a pause, a stop or an early end means for the open steps, and keeps the reason.
//! - `scaling` starts and drains workers on an operator's request.
//! - `changes` takes a new schedule, and holds the run while its rewards are exchanged.
//! - `pacing` lets a caller, such as a Python script, request each step and evaluation.
//! - `deadlines` enforces timeouts, `timeline` records where the time goes, and `snapshot` builds
//!   status reports.
//!
//! Whether a run ends early depends on its results, which the scheduler doesn't compute. The
//! [`StopPolicy`] decides that from the records and the [`budget`], and [`Scheduler::apply_stop`] obeys.
//!
//! `types` defines the scheduler's settings, events and commands. `address` identifies a worker's
//! or learner's process.

mod address;
pub mod budget;
mod changes;
mod deadlines;
mod direct;
mod dispatch;
mod early_result;
mod ending;
mod fixed_policies;
#[cfg(test)]
mod layout_simulation;
mod learner;
mod numerics;
mod pacing;
mod policy;
mod rounds;
mod scaling;
#[cfg(test)]
mod simulation;
mod snapshot;
#[cfg(test)]
mod speed_simulation;
mod stop_policy;
#[cfg(test)]
mod tests;
mod timeline;
mod types;
mod workers;

use std::{collections::VecDeque, time::Duration};

use tina_base::Version;
use tina_results::{RestoredState, end::EndReason};

pub use self::{
    address::{Address, StreamId},
    changes::RunSchedule,
    rounds::episodes::{call_ids, episode_of},
    scaling::{
        DeviceList, LocalWorker, RequestId, ScalingCommand, ScalingError, ScalingEvent,
        WorkerOrigin,
    },
    stop_policy::{
        RunProgress, Standstill, StepCounts, StopDecision, StopMessage, StopPolicy, StopTime,
    },
    types::{Assignment, Command, EvalDone, Event, PromptKey, SchedulerPlan, StepDone},
};
use self::{
    ending::StopRequest,
    learner::{Batch, Learner},
    policy::Policy,
    rounds::{History, Rounds, round::Round},
    scaling::Scaling,
    timeline::Timeline,
    workers::{Worker, Workers, membership::Departure},
};

#[derive(Debug, Default)]
pub struct Scheduler {
    plan: SchedulerPlan,
    now: Duration,
    workers: Workers,
    scaling: Scaling,
    rounds: Rounds,
    learner: Option<Learner>,
    batch: Option<Batch>,
    policy: Option<Policy>,
    /// The policies before the current one that asynchronous training may still sample with.
    earlier_policies: VecDeque<Policy>,
    done: History,
    model_digest: Option<String>,
    /// Whether the scheduler is waiting for the last evaluation's statistics, which may end the run.
    awaits_eval_results: bool,
    /// Whether sampling for any step or evaluation has started since this process was launched.
    begun: bool,
    /// When the last step or evaluation ended, including steps that the learner replays.
    step_since: Duration,
    /// Since when the run has been blocked by a missing worker or learner.
    missing_since: Option<Duration>,
    paused: bool,
    /// Whether the run waits for other rewards.
    is_held: bool,
    /// The last step that the caller of a paced run has allowed.
    allowed_steps: u64,
    stop_request: Option<StopRequest>,
    /// This is set once the run has ended.
    end: Option<EndReason>,
    learner_wait: Duration,
    rollout_wait: Duration,
    /// The time up to which `learner_wait` and `rollout_wait` have been accumulated.
    waits_until: Duration,
    timeline: Timeline,
    events_since_forecast: usize,
    /// The commands produced so far for the event that is being handled.
    out: Vec<Command>,
}

impl Scheduler {
    /// Starts a run, or resumes it from the state that was restored from the journal.
    pub fn new(plan: SchedulerPlan, restored: RestoredState) -> Self {
        let steps_done = restored.versions.len().saturating_sub(1) as u64;
        let requested_eval = plan.eval_on_resume.then_some(steps_done);
        Self {
            plan,
            rounds: Rounds {
                restored: restored.completions,
                ..Rounds::default()
            },
            model_digest: restored.model_digest,
            done: History {
                versions: restored.versions,
                evals: restored.evals.into_iter().collect(),
                requested_eval,
            },
            ..Self::default()
        }
    }

    /// Handles one event at time `now` (since the scheduler's start), and appends the commands that
    /// follow to `out`. After [`Command::End`] it does nothing more.
    pub fn handle(&mut self, now: Duration, event: Event, out: &mut Vec<Command>) {
        if self.end.is_some() {
            return;
        }
        self.pass_time(now);
        self.workers.needs_dispatch |= !event.is_routine();
        match event {
            Event::WorkerHello {
                stream,
                address,
                hello,
                max_slots,
            } => self.worker_hello(stream, address, hello, max_slots),
            Event::WorkerReady(stream, ready) => self.worker_ready(stream, ready),
            Event::AdapterLoaded(stream, loaded) => self.adapter_loaded(stream, &loaded),
            Event::WorkerHeartbeat(stream, beat) => self.worker_heartbeat(stream, beat),
            Event::Completion(stream, completion) => self.completion(stream, completion),
            Event::SampleFailed(stream, failed) => self.samples_failed(stream, &failed),
            Event::Called(call, prompt) => self.called(call, prompt),
            Event::Scored(scored) => self.scored(scored),
            Event::Recorded(samples) => self.recorded(&samples),
            Event::Evaluated => {
                self.awaits_eval_results = false;
                self.step_since = self.now;
            }
            Event::LearnerHello(stream, address, hello) => {
                self.learner_hello(stream, address, hello);
            }
            Event::LearnerReady(stream, version, ready) => {
                self.learner_ready(stream, version, *ready);
            }
            Event::LearnerHeartbeat(stream, beat) => self.learner_heartbeat(stream, beat),
            Event::EarlyResult(stream, version, result) => {
                self.early_result(stream, version, *result);
            }
            Event::StepResult(stream, version, result) => {
                self.step_result(stream, version, *result);
            }
            Event::BatchRefused(stream, refused) => self.batch_refused(stream, &refused),
            Event::LearnerFailed(stream, error) => {
                self.learner_failed(stream, format!("the learner can't go on: {error}"));
            }
            Event::Left(stream) => self.remove_role(stream, &Departure::Left),
            Event::Lost(stream, reason) => self.lost(stream, &reason),
            Event::RankingStarted => self.timeline.is_ranking = true,
            Event::RankingEnded => self.timeline.is_ranking = false,
            Event::TrainUntil(step) => self.allowed_steps = step,
            Event::Evaluate => self.request_evaluation(),
            Event::Scaling(event) => self.scaling_event(event),
            Event::Tick => self.check_deadlines(),
            Event::Pause => self.paused = self.stop_request.is_none(),
            Event::Resume => self.paused = false,
            Event::Stop(cause) => self.stop(cause),
        }
        self.advance_scaling();
        self.advance();
        self.update_lanes();
        out.append(&mut self.out);
    }

    fn close(&mut self, stream: StreamId, reason: String) {
        self.lost(stream, &reason);
        self.out.push(Command::Close(stream, reason));
    }

    fn lost(&mut self, stream: StreamId, reason: &str) {
        self.remove_role(stream, &Departure::Lost(reason.to_owned()));
    }

    /// Removes the worker or learner that is connected on `stream`. Its unfinished samples or
    /// training batch are kept for another worker or learner.
    fn remove_role(&mut self, stream: StreamId, departure: &Departure) {
        self.remove_worker(stream, departure);
        self.remove_learner(stream, departure);
    }

    /// Advances the clock, and accumulates the idle time of the learner and the workers. Idle time
    /// is updated at most once per millisecond, because it requires counting the workers.
    fn pass_time(&mut self, now: Duration) {
        self.rounds
            .share_sampling_time(now.saturating_sub(self.now));
        self.now = self.now.max(now);
        let passed = self.now - self.waits_until;
        if passed < Duration::from_millis(1) {
            return;
        }
        self.waits_until = self.now;
        self.count_phase(passed);
        // Nobody waits for anybody else during a pause.
        if self.policy.is_none() || self.paused && self.is_between_rounds() {
            return;
        }
        if self.learner.as_ref().is_some_and(Learner::is_idle) {
            self.learner_wait += passed;
        } else if self.batch.is_some() && !self.rounds.has_pending() {
            let (mut workers, mut idle) = (0_u32, 0_u32);
            for worker in self.workers.usable() {
                workers += 1;
                idle += u32::from(worker.in_flight.is_empty());
            }
            self.rollout_wait += passed * idle / workers.max(1);
        }
    }

    /// The version that workers have to sample with, once it is known.
    pub fn policy(&self) -> Option<Version> {
        self.policy.as_ref().map(|policy| policy.version)
    }

    /// The digest of the run's base model, once it is known.
    pub fn model_digest(&self) -> Option<&str> {
        self.model_digest.as_deref()
    }

    /// Returns how long the learner waited for batches, and how long workers waited for the
    /// learner. The workers' time is weighted by the fraction of workers that were idle.
    pub fn waits(&self) -> (Duration, Duration) {
        (self.learner_wait, self.rollout_wait)
    }

    /// Returns the token count of stored completions that belong to unfinished steps or
    /// evaluations.
    pub fn unrecorded_tokens(&self) -> u64 {
        let batch = self.batch.iter().map(|batch| &batch.round);
        let rounds = self.rounds.open.values().chain(batch);
        rounds.map(|round| round.tokens).sum()
    }

    pub fn steps_done(&self) -> u64 {
        self.done.steps()
    }

    /// Advances the run as far as possible without further events.
    fn advance(&mut self) {
        while self.end.is_none() {
            if self.has_stopped() {
                return self.finish();
            }
            if self.awaits_eval_results {
                return;
            }
            if self.adopt_fixed_policy() {
                continue;
            }
            if self.fixed_policies_are_done() {
                return self.finish();
            }
            self.send_replay();
            let Some(version) = self.policy() else {
                return;
            };
            if let Some(reason) = self.plan.ends_after_rebuild.clone() {
                return self.halt(reason);
            }
            if self.workers.needs_dispatch && !self.next_step_is_offline_sft() {
                self.request_loads(version);
            }
            self.note_sync();
            if self.close_rounds() {
                continue;
            }
            self.send_batch();
            self.open_rounds();
            if self.rounds.open.values().any(Round::is_complete) && self.close_rounds() {
                continue;
            }
            let must_wait = self.is_held || self.awaits_upload();
            if !self.has_work_left() && self.may_finish() && !must_wait {
                return self.finish();
            }
            return self.dispatch();
        }
    }

    /// Marks weight sync as finished when the first worker holds the policy version. The others
    /// get their shares when they have loaded it, so no step waits for a slow one.
    fn note_sync(&mut self) {
        let policy = self.policy.as_mut();
        let Some(policy) = policy.filter(|policy| policy.synced_at.is_none()) else {
            return;
        };
        let holds_it = |worker: &Worker| worker.loaded == Some(policy.version);
        let is_synced = self.workers.usable().any(holds_it);
        policy.synced_at = is_synced.then_some(self.now);
    }

    /// Whether nothing is being sampled or trained on.
    fn is_between_rounds(&self) -> bool {
        self.rounds.open.is_empty() && self.batch.is_none()
    }

    fn is_synced(&self) -> bool {
        let policy = self.policy.as_ref();
        policy.is_some_and(|policy| policy.synced_at.is_some())
    }
}
