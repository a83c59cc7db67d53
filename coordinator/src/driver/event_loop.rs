//! The coordinator's event loop: the task that owns the scheduler.
//!
//! 1. It waits for the next event: a stop request, a process exit, a timer tick, the result of a
//!    background task, or a message from a worker or the learner.
//! 2. It passes the event to the scheduler and executes the returned commands (`execute`).
//! 3. It starts scoring (`scoring`), and reports the run's status.
//!
//! If a Python script drives the run, `pacing` handles its commands. `ending` handles those of an
//! operator and of the stop policy, and ends the run. `step` sends a step's batch to the learner and records
//! it, and `replay` sends a recorded one again.
//! `advantages` calls the user's advantage function. `scaling` starts and ends local workers.
//! `update` changes the run's settings, and `reload` its programs. `stall` notices the loop's own pauses.
//! `setup` starts the components of a training run or an evaluation. `evaluation` records its results.
//!
//! The loop never blocks on anything else. Scoring, journal writes and file I/O run on other
//! threads, which send a [`TaskResult`] when they are done.

mod advantages;
mod ending;
mod evaluation;
mod execute;
mod pacing;
mod reload;
mod replay;
mod scaling;
mod scoring;
mod setup;
mod stall;
mod step;
mod update;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tina_base::{GroupId, RoundId, Version};
use tina_batch::Exploration;
use tina_config::RunConfig;
use tina_data::{PromptFrame, SftSchedule};
use tina_environment::ModelCall;
use tina_proto::v1::{self, worker_command};
use tina_results::{Completion, Group};
use tina_run::{
    EndReason, TeacherPromptRule, adapters::AdapterChange, journal::JournalWrite,
    settings_history::SettingsHistory,
};
use tina_run_store::StoreUploader;
use tina_scheduler::{Event, Scheduler, StopPolicy, StreamId};
use tina_scoring::failures::Failure;
use tina_trackers::TrackerTasks;
use tokio::{
    sync::{
        mpsc::{Receiver, UnboundedReceiver, UnboundedSender},
        watch,
    },
    time::Instant,
};

pub(super) use self::{scaling::Scaling, setup::Channels};
use super::{
    caller::{Caller, CallerCommand, FinishedRollout},
    episodes::Episodes,
    plan,
    policies::Policies,
    prompts::Prompts,
    reporter::Reporter,
    roles::Roles,
    round_tasks::RoundTasks,
    scoring::Scoring,
};
use crate::{
    StopRequests,
    services::{Inbound, Shared},
    supervise::ProcessExit,
};

const TICK: Duration = Duration::from_millis(100);
/// The maximum number of queued messages to handle before scoring and status reporting run again.
const BURST: usize = 256;

/// A message from a background task to the event loop.
#[derive(Debug)]
pub(super) enum TaskResult {
    /// Completions that have been scored, and the time spent on decoding them and computing the
    /// built-in rewards.
    Scored(Vec<Completion>, Duration),
    /// The controls of the rewards that a round is waiting for have been scored again.
    HealthChecked(RoundId, Result<(), Failure>),
    /// Completions that have been committed to the journal (the run's database), and the time that
    /// the write took.
    Recorded(Vec<Arc<Completion>>, Duration),
    Called(ModelCall),
    /// An episode has ended. The number counts how often all episodes had been aborted when the
    /// episode started, so that outdated results can be discarded.
    Played(u64, Completion),
    /// The caller has played all episodes of a step or evaluation.
    RolledOut(FinishedRollout),
    /// A recorded batch, with the stream of the learner that replays it.
    Replay(StreamId, replay::StoredBatch),
    /// Groups of completions that LLM judges have ranked, with the stream and the current policy
    /// version of the learner that will train on them.
    Ranked(StreamId, Version, Vec<Group>),
    /// Like `Ranked`, for groups with the advantages of the user's function.
    Advantages(StreamId, Version, Vec<Group>),
    /// The pending evaluation can be recorded.
    StatisticsComputed,
    /// A command from the program that drives the run.
    Command(CallerCommand),
    /// The run's folder has the newest update or reload.
    ChangeSaved,
    /// The text is a warning.
    ProgramEdited(String),
    Reload(reload::ReloadProgress),
    /// A task has failed, which ends the run.
    Failed(Box<dyn std::error::Error + Send + Sync>),
}

/// The scheduler and the state needed to execute its commands.
pub(super) struct EventLoop {
    config: Arc<RunConfig>,
    settings: SettingsHistory,
    changes: update::LiveChanges,
    scheduler: Scheduler,
    stop_policy: StopPolicy,
    /// Events that resulted from executing commands and still have to be passed to the scheduler.
    pending: VecDeque<Event>,
    roles: Roles,
    scaling: Scaling,
    reporter: Reporter,
    policies: Policies,
    /// The digest of the base model that the adapter of `lora.init_from` was trained on.
    initial_model_digest: Option<String>,
    frame: PromptFrame,
    /// The adapter of `tina improve` that a resumed run still uses, and the steps that the run had
    /// completed before it was resumed.
    improvement: Option<(String, u64)>,
    prompts: Prompts,
    teacher_prompts: Option<TeacherPromptRule>,
    sft_schedule: SftSchedule,
    episodes: Option<Episodes>,
    /// The program that requests each step, if there is one.
    caller: Option<Caller>,
    /// Whether that program waits for the newest adapter to be written.
    is_save_requested: bool,
    scoring: Scoring,
    exploration: Exploration,
    reloader: reload::Reloader,
    stalls: stall::StallWatch,
    /// The tokens that the model's context has left after the longest prompt.
    max_tokens_limit: u32,
    evaluation: Option<Arc<evaluation::PendingEvaluation>>,
    in_training: Option<step::StepBatch>,
    /// The task that uploads the run to `run.store`. The task must outlive the learner, because the
    /// learner writes a checkpoint on exit.
    pub(super) uploader: Option<StoreUploader>,
    pub(super) tracker_tasks: Option<TrackerTasks>,
    shared: Arc<Shared>,
    tasks: RoundTasks,
    /// Background tasks send their results here.
    results: UnboundedSender<TaskResult>,
    /// Whether the run has ended without waiting for its step, or for its processes to save their state.
    is_interrupted: bool,
}

impl EventLoop {
    pub(super) async fn run(
        &mut self,
        arrivals: &mut Receiver<Inbound>,
        results: &mut UnboundedReceiver<TaskResult>,
        mut exits: UnboundedReceiver<ProcessExit>,
        mut shutdown: watch::Receiver<StopRequests>,
    ) -> EndReason {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut watched = true;

        // The loop still has to see a request to stop, so this gets a copy of the receiver.
        self.prepare_scoring(shutdown.clone()).await;
        // There were no ticks so far.
        self.stalls = stall::StallWatch::default();
        self.consult_stop_policy(StopPolicy::at_start);

        loop {
            if let Some(reason) = self.scheduler.end_reason() {
                return reason.clone();
            }

            // The polling order is fixed to keep runs reproducible. Rare events come first so that
            // they can't be starved.
            tokio::select! {
                biased;
                changed = shutdown.changed(), if watched => {
                    watched = changed.is_ok();
                    let requests = *shutdown.borrow_and_update();
                    if requests.is_immediate() {
                        self.interrupt(requests.first_cause());
                    } else if requests.any() {
                        self.handle(Event::Stop(requests.first_cause()));
                    }
                }
                Some(exit) = exits.recv() => self.process_exited(exit),
                _ = tick.tick() => {
                    self.timed(|this| this.handle(Event::Tick));
                    self.enforce_limit();
                    self.policies.write_if_due(self.reporter.now());
                    // Reset the timer so that a slow tick can't starve other events.
                    tick.reset();
                }
                Some(result) = results.recv() => self.timed(|this| this.handle_result(result)),
                Some(inbound) = arrivals.recv() => self.timed(|this| {
                    this.arrive(inbound);
                    for _ in 0..BURST {
                        let Ok(inbound) = arrivals.try_recv() else { break };
                        this.arrive(inbound);
                    }
                }),
            }
            self.timed(|this| {
                this.switch_programs_if_due();
                this.score();
                // The last report waits for the reason why the run has ended.
                if this.scheduler.end_reason().is_none() {
                    this.reporter.report(&this.scheduler);
                }
            });
        }
    }

    /// Runs `task` until its round is cancelled. An error ends the run.
    fn spawn_task<E: std::error::Error + Send + Sync + 'static>(
        &mut self,
        round: RoundId,
        task: impl Future<Output = Result<TaskResult, E>> + Send + 'static,
    ) {
        let results = self.results.clone();
        self.tasks.spawn(round, async move {
            let result = task.await;
            let _ = results.send(result.unwrap_or_else(|error| TaskResult::Failed(error.into())));
        });
    }

    /// Runs `work` and adds its duration to the coordinator's busy time.
    fn timed(&mut self, work: impl FnOnce(&mut Self)) {
        let began = Instant::now();
        work(self);
        self.reporter.add_work(began.elapsed());
    }

    fn arrive(&mut self, inbound: Inbound) {
        match inbound {
            Inbound::Worker(stream, address, hello, outbox) => {
                let welcome = self.welcome(&hello.worker_id);
                self.roles.workers.insert(stream, outbox);
                self.handle(Event::WorkerHello {
                    stream,
                    address,
                    hello,
                    max_slots: welcome.max_slots,
                });
                self.send_to_worker(stream, worker_command::Command::Welcome(welcome));
                self.handle_pending();
            }
            Inbound::Learner(stream, address, hello, outbox) => {
                self.roles.learners.insert(stream, outbox);
                self.handle(Event::LearnerHello(stream, address, hello));
            }
            Inbound::Order(order, address) => self.obey_operator(order, address),
            Inbound::Scaling(order) => self.change_workers(order),
            Inbound::Change(order) => self.obey_change(order),
            Inbound::Note(text) => self.reporter.announce(text),
            Inbound::Refused(text) => self.reporter.warn(text),
            Inbound::Event(Event::Left(stream)) => {
                self.handle(Event::Left(stream));
                // The departing process exits when its stream closes. By then the published status
                // must show that the process left on purpose, or the supervisor would restart it.
                self.reporter.report_now(&self.scheduler);
                self.roles.close(stream, "goodbye");
            }
            Inbound::Event(event) => {
                if let Event::Lost(stream, _) = &event {
                    self.roles.forget(*stream);
                }
                self.handle(event);
            }
        }
    }

    fn welcome(&self, worker: &str) -> v1::WorkerWelcome {
        let rollout = &self.config.rollout;
        let slots = plan::slots_of(&self.config, worker);
        v1::WorkerWelcome {
            spec: Some(self.shared.spec.clone()),
            slots,
            heartbeat_ms: self.shared.heartbeat_ms,
            max_slots: self.config.max_slots(slots),
            kv_memory_mb: rollout.kv_memory_mb.unwrap_or(0),
            model_digest: self.scheduler.model_digest().unwrap_or_default().to_owned(),
        }
    }

    fn handle_result(&mut self, result: TaskResult) {
        match result {
            TaskResult::Scored(all, took) => {
                self.reporter.add_work(took);
                self.scored(all);
            }
            TaskResult::HealthChecked(round, result) => self.health_checked(round, result),
            TaskResult::Recorded(samples, took) => {
                self.reporter.add_work(took);
                if !samples.is_empty() {
                    self.handle(Event::Recorded(samples));
                }
            }
            TaskResult::Called(call) => {
                // Dropping the call of a cancelled episode tells its player that no response will come.
                let round = GroupId::from_wire(call.group_id).round();
                if let Some(episodes) = &mut self.episodes
                    && self.scheduler.round_progress(round).is_some()
                {
                    self.pending.extend(episodes.called(call));
                }
            }
            TaskResult::Played(generation, completion) => {
                let episodes = self.episodes.as_ref();
                if episodes.is_some_and(|episodes| episodes.is_current(generation)) {
                    self.scored(vec![completion]);
                }
            }
            TaskResult::RolledOut(rollout) => self.finish_rollout(rollout),
            TaskResult::Replay(stream, batch) => self.send_stored_batch(stream, batch),
            TaskResult::Ranked(stream, version, groups) => {
                self.pending.push_back(Event::RankingEnded);
                self.write(JournalWrite::Rewards(
                    groups.iter().flatten().cloned().collect(),
                ));
                self.train(stream, version, groups);
            }
            TaskResult::StatisticsComputed => self.record_evaluation(),
            TaskResult::Advantages(stream, version, groups) => {
                self.finish_advantages(stream, version, groups)
            }
            TaskResult::Command(command) => self.obey_caller(command),
            TaskResult::ChangeSaved => self.save_run(),
            TaskResult::ProgramEdited(warning) => self.report_edited_program(warning),
            TaskResult::Reload(progress) => self.continue_reload(progress),
            TaskResult::Failed(error) => self.fail(error.to_string()),
        }
        self.handle_pending();
    }

    fn handle(&mut self, event: Event) {
        self.pending.push_back(event);
        self.handle_pending();
    }

    /// Passes pending events to the scheduler and executes its commands until no events remain.
    fn handle_pending(&mut self) {
        let mut commands = Vec::new();
        while let Some(event) = self.pending.pop_front() {
            let now = self.reporter.now();
            self.notice_stall(now);
            self.scheduler.handle(now, event, &mut commands);
            // A process should have its threads before it gets the work.
            self.scaling.launcher.thread_shares.update(&self.scheduler);
            let policy = self.scheduler.policy();
            let is_first = self.policies.current().is_none();
            // The commands may start a weight sync, so the adapter must be in memory first.
            let is_new = policy.is_some_and(|version| self.adopt_policy(version));
            for command in commands.drain(..) {
                self.execute(command);
            }
            if is_new && let Some(version) = policy {
                self.leave_improvement(version.step);
                if is_first {
                    self.report_ready(version);
                }
            }
            // Save the adapter after executing the commands, because one of the commands may be a
            // rollback, which deletes the adapters of later steps.
            self.policies.save_current(now);
            self.save_for_caller();
        }
    }

    /// Hands `best` and `latest` back to the run's own adapters if `step` is a new one. Steps that
    /// are only repeated after a restart add nothing, so they leave an improvement in place.
    fn leave_improvement(&mut self, step: u64) {
        let Some((name, _)) = self.improvement.take_if(|(_, done)| step > *done) else {
            return;
        };
        self.policies.change(AdapterChange::LeaveImprovement);
        self.reporter.warn(format!(
            "training continues without the corrections that `tina improve` added, so `best` and `latest` no \
             longer point to {name}, which stays in adapters/; run `tina improve` again when the run has ended"
        ));
    }

    /// Makes a version's adapter available to the workers, and returns whether the version is new.
    /// The run fails if the adapter can't be read.
    fn adopt_policy(&mut self, version: Version) -> bool {
        match self.policies.adopt(version) {
            Ok(is_new) => is_new,
            Err(error) => {
                self.fail(error.to_string());
                false
            }
        }
    }
}

/// Returns the message of the first failure among the queued results, and discards the results
/// before it.
pub(super) fn first_failure(results: &mut UnboundedReceiver<TaskResult>) -> Option<String> {
    std::iter::from_fn(|| results.try_recv().ok()).find_map(|result| match result {
        TaskResult::Failed(error) => Some(error.to_string()),
        _ => None,
    })
}
