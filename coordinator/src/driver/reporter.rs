//! Records steps and evaluations, and reports progress to the journal, to status subscribers and to
//! experiment trackers (`run.trackers`).

mod changes;

use std::{mem::replace, path::Path, sync::Arc, time::Duration};

use tina_config::RunConfig;
use tina_data::Prompt;
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::{self, Phase};
use tina_records::{
    add_evaluation,
    step::{StepContext, step_record},
};
use tina_results::{
    Completion,
    advice::{caveats, notes::LOOK_BACK},
    curve::Curve,
    measure::{Measure, format_rewards},
    suites,
    summary::{accuracy_of, comparable, reward_of, since_last_change},
    unscored::is_unscored_eval,
};
use tina_run::{
    EndReason,
    folder::{ADAPTERS, RunFolder},
    journal::{Counters, JournalWrite, ResumeState},
    messages,
    status::{add_notes, best_kept_step, complete_report},
};
use tina_scheduler::{
    RunProgress, Scheduler, StepDone,
    budget::{self, Budget},
};
use tina_scoring::Scorer;
use tina_trackers::Trackers;
use tokio::{
    sync::{mpsc::UnboundedSender, watch},
    time::Instant,
};

use super::{
    RunEvent, RunSummary, TeacherKl, event_log::EventLog, newest_completions::NewestCompletions,
};
use crate::services::Shared;

/// How often the status is reported while phase and step stay the same.
const REPORT: Duration = Duration::from_millis(250);
/// How often the counters are written to the journal, so that a run that is killed keeps its costs.
const COUNT: Duration = Duration::from_secs(10);
/// The number of recent steps whose median duration is used to estimate the remaining time.
const ESTIMATE: usize = 8;

pub(super) struct Reporter {
    config: Arc<RunConfig>,
    shared: Arc<Shared>,
    /// The scorer tracks the cost of LLM judges.
    scorer: Scorer,
    status: watch::Sender<Arc<v1::RunStatus>>,
    events: UnboundedSender<RunEvent>,
    trackers: Trackers,
    /// The most recent steps, oldest first.
    tail: Vec<StepRecord>,
    /// The steps before `tail`.
    earlier_steps: Curve,
    /// The first step that measured the divergence from a teacher.
    first_distilled_step: Option<StepRecord>,
    completions: NewestCompletions,
    evals: Vec<v1::EvalRecord>,
    /// The number of prompts in `eval.suites`.
    suite_prompts: usize,
    /// The best step as of the last evaluation. A slow disk may not have its adapter yet.
    selected_step: Option<u64>,
    /// The most recent warnings, oldest first.
    warnings: Vec<String>,
    event_log: EventLog,
    changes: Vec<v1::RunChange>,
    /// The last step before the newest change of a learning rate or a reward. It may still be in training.
    step_before_change: Option<u64>,
    /// When this process started to work on the run.
    started: Instant,
    /// The run's cumulative counters: the times from before this process resumed the run, and the
    /// token counts of all recorded steps and evaluations.
    counters: Counters,
    /// The coordinator's own busy time since this process started.
    busy: Duration,
    /// The values that the time and token counters had when the last step was recorded, or at
    /// startup.
    at_last_step: Counters,
    /// The time of the last report, with its phase and step.
    reported: (Instant, Phase, u64),
    /// When the time and token counters were last written to the run's database.
    counted: Instant,
    end: Option<EndReason>,
}

impl Reporter {
    pub(super) fn new(
        config: Arc<RunConfig>,
        shared: Arc<Shared>,
        status: watch::Sender<Arc<v1::RunStatus>>,
        events: UnboundedSender<RunEvent>,
        trackers: Trackers,
        resumed: ResumeState,
        started: Instant,
        scorer: Scorer,
        suite_prompts: usize,
    ) -> Self {
        Self {
            warnings: messages::warnings(shared.spec.run_dir.as_ref()),
            event_log: EventLog::default(),
            changes: Vec::new(),
            step_before_change: None,
            config,
            scorer,
            shared,
            status,
            events,
            trackers,
            tail: resumed.tail,
            earlier_steps: resumed.earlier_steps,
            first_distilled_step: resumed.first_distilled_step,
            completions: NewestCompletions::default(),
            evals: resumed.evals,
            suite_prompts,
            selected_step: None,
            started,
            counters: resumed.counters,
            busy: Duration::ZERO,
            at_last_step: resumed.counters,
            reported: (started, Phase::Unspecified, 0),
            counted: started,
            end: None,
        }
    }

    /// Returns the time since startup, which is the scheduler's clock.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn add_work(&mut self, time: Duration) {
        self.busy += time;
    }

    pub(super) fn counters(&self, scheduler: &Scheduler) -> Counters {
        let (learner_wait, rollout_wait) = scheduler.waits();
        let before = self.counters;
        Counters {
            elapsed_seconds: before.elapsed_seconds + self.now().as_secs_f64(),
            learner_wait_seconds: before.learner_wait_seconds + learner_wait.as_secs_f64(),
            rollout_wait_seconds: before.rollout_wait_seconds + rollout_wait.as_secs_f64(),
            coordinator_seconds: before.coordinator_seconds + self.busy.as_secs_f64(),
            phases: before.phases + scheduler.phase_times(),
            judge_usd: before.judge_usd + self.scorer.judge_usd(),
            ..before
        }
    }

    pub(super) fn send(&self, event: RunEvent) {
        let _ = self.events.send(event); // There may be no subscriber.
    }

    /// Stores a warning for `tina status` and the dashboard.
    pub(super) fn keep_warning(&mut self, text: &str) {
        let step = self.tail.last().map_or(0, |record| record.step);
        let warning = format!("after step {step}: {text}");
        messages::record_warning(self.shared.spec.run_dir.as_ref(), &warning);
        self.warnings.push(messages::as_line(&warning));
        if self.warnings.len() > messages::SHOWN_WARNINGS {
            self.warnings.remove(0);
        }
        self.event_log.add(v1::StatusEvent {
            is_warning: true,
            ..self.status_event(text)
        });
    }

    fn status_event(&self, text: &str) -> v1::StatusEvent {
        v1::StatusEvent {
            step: self.tail.last().map_or(0, |record| record.step),
            elapsed_seconds: self.counters.elapsed_seconds + self.now().as_secs_f64(),
            text: text.to_owned(),
            ..v1::StatusEvent::default()
        }
    }

    /// Prints and logs a change in cluster membership, or an order.
    pub(super) fn announce(&mut self, text: String) {
        tracing::info!("{text}");
        self.event_log.add(self.status_event(&text));
        self.send(RunEvent::Note(text));
    }

    pub(super) fn warn(&mut self, text: String) {
        self.keep_warning(&text);
        // Log at info level: the event is shown to the user, and a warning would print the text
        // twice.
        tracing::info!("warning: {text}");
        self.send(RunEvent::Note(text));
    }

    pub(super) fn record_step(
        &mut self,
        done: StepDone,
        prompts: &[Arc<Prompt>],
        scheduler: &Scheduler,
    ) {
        self.counters.tokens_sampled += done.record.amount(Metric::TokensSampled) as u64;
        self.counters.tokens_trained += done.record.amount(Metric::TokensTrained) as u64;
        let counters = self.counters(scheduler);
        let before = replace(&mut self.at_last_step, counters);
        let trained = since_last_change(&self.tail).last().map(Measure::from_step);
        let context = StepContext {
            config: &self.config,
            before,
            now: counters,
            measure: Measure::from_evals(comparable(&self.evals))
                .merge(trained.unwrap_or_default()),
        };
        let mut record = step_record(done, prompts, &context);
        record.precedes_change = self.step_before_change == Some(record.step);
        let mut timeline = record.timeline.take();
        if let Some(timeline) = &mut timeline {
            // The scheduler's clock doesn't include the time before the run was resumed.
            timeline.start_seconds += self.counters.elapsed_seconds;
        }
        log_step(&record);
        if self.tail.len() == LOOK_BACK {
            self.earlier_steps.add(&self.tail.remove(0));
        }
        self.tail.push(record.clone());
        if self.first_distilled_step.is_none() && record.get(Metric::TeacherKl).is_some() {
            self.first_distilled_step = Some(record.clone());
        }
        self.send(RunEvent::Step(Box::new(record.clone())));
        let stored = Box::new(StepRecord { timeline, ..record });
        self.shared
            .journal
            .write(JournalWrite::Step(stored, counters));
        self.trackers.recorded();
    }

    pub(super) fn record_completion(&mut self, completion: Arc<Completion>, prompt: Arc<Prompt>) {
        self.completions.add(completion, prompt);
    }

    pub(super) fn add_sampled_tokens(&mut self, tokens: u64) {
        self.counters.tokens_sampled += tokens;
    }

    pub(super) fn record_eval(&mut self, mut record: v1::EvalRecord, scheduler: &Scheduler) {
        let counters = self.counters(scheduler);
        if scheduler.has_fixed_policies() {
            // In a standalone evaluation this process does nothing else, so the evaluation's time
            // includes model loading and earlier attempts.
            let before: f64 = self.evals.iter().map(|record| record.seconds).sum();
            record.seconds = (counters.elapsed_seconds - before).max(0.0);
        }
        let is_replaced =
            |earlier: &v1::EvalRecord| earlier.step == record.step && earlier.superseded;
        let replaced_step = self.evals.iter().any(is_replaced).then_some(record.step);
        let record = add_evaluation(&mut self.evals, record, &self.tail, &self.config);
        self.selected_step = self.best_step();
        log_evaluation(&record);
        let write = JournalWrite::Eval(Box::new(record.clone()), counters);
        self.shared.journal.write(write);
        if let Some(step) = replaced_step {
            self.trackers.rolled_back(step);
        }
        self.trackers.recorded();
        self.send(RunEvent::Eval(Box::new(record)));
    }

    pub(super) fn roll_back(&mut self, step: u64) {
        self.tail.retain(|record| record.step <= step);
        self.earlier_steps.roll_back(step);
        self.first_distilled_step
            .take_if(|record| record.step > step);
        self.evals.retain(|record| record.step < step);
        self.trackers.rolled_back(step);
    }

    pub(super) fn best_step(&self) -> Option<u64> {
        let adapters = Path::new(&self.shared.spec.run_dir).join(ADAPTERS);
        let newest = self.tail.last().map_or(0, |record| record.step);
        let pending = [newest, self.selected_step.unwrap_or(newest)];
        best_kept_step(&self.evals, &adapters, &pending)
    }

    /// Returns what the stop policy decides on.
    pub(super) fn progress(&self, scheduler: &Scheduler) -> RunProgress<'_> {
        RunProgress {
            counts: scheduler.step_counts(),
            steps: &self.tail,
            evals: &self.evals,
            budget: self.budget(scheduler),
        }
    }

    /// Returns `None` if the run has no limit of time or cost.
    pub(super) fn budget(&self, scheduler: &Scheduler) -> Option<Budget> {
        let counters = self.counters(scheduler);
        let (seconds, limit) = counters.time_limit(&self.config)?;
        Some(Budget {
            limit,
            seconds_left: seconds - counters.elapsed_seconds,
            step_seconds: self.step_seconds(),
            eval_seconds: budget::eval_seconds(
                &self.config,
                self.suite_prompts,
                &self.tail,
                &self.evals,
            ),
            eval_every: self.config.eval.every,
        })
    }

    fn step_seconds(&self) -> f64 {
        let seconds: Vec<f64> = self
            .tail
            .iter()
            .map(|record| record.amount(Metric::SecondsTotal))
            .collect();
        typical_step_seconds(&seconds, self.config.algorithm.max_staleness)
    }

    /// Estimates the seconds of the steps and evaluations after step `done`. Returns 0 if there is no
    /// data yet.
    fn estimate(&self, done: u64) -> f64 {
        let last = self.config.run.steps;
        if self.tail.is_empty() || done >= last {
            return 0.0;
        }

        let periodic_until = |step: u64| step.checked_div(self.config.eval.every).unwrap_or(0);
        let evals =
            periodic_until(last - 1) - periodic_until(done) + u64::from(self.config.eval.after);
        let latest = self.evals.last();
        let per_eval = latest.map_or(0.0, |eval| {
            budget::seconds_with_suites(eval, self.suite_prompts)
        });
        self.step_seconds() * (last - done) as f64 + per_eval * evals as f64
    }

    /// Publishes the run's status if the phase or step changed, or if the report interval has
    /// passed.
    pub(super) fn report(&mut self, scheduler: &Scheduler) {
        let phase = scheduler.phase();
        let step = scheduler.steps_done();
        let (last, last_phase, last_step) = self.reported;
        if (phase, step) != (last_phase, last_step) || last.elapsed() >= REPORT {
            self.report_now(scheduler);
        }
    }

    pub(super) fn report_end(&mut self, reason: EndReason, scheduler: &Scheduler) {
        self.end = Some(reason);
        self.report_now(scheduler);
    }

    pub(super) fn report_now(&mut self, scheduler: &Scheduler) {
        for warning in self.trackers.take_warnings() {
            self.warn(warning);
        }

        let phase = scheduler.phase();
        let step = scheduler.steps_done();
        self.reported = (Instant::now(), phase, step);

        let mut counters = self.counters(scheduler);
        if self.counted.elapsed() > COUNT {
            self.counted = Instant::now();
            self.shared.journal.write(JournalWrite::Counters(counters));
        }
        let snapshot = scheduler.snapshot();
        counters.tokens_sampled += scheduler.unrecorded_tokens() + snapshot.tokens_in_flight;

        let elapsed = counters.elapsed_seconds;
        let remaining = match phase {
            // The run ends after this step, without an evaluation.
            Phase::Stopping => self.step_seconds() - (elapsed - self.at_last_step.elapsed_seconds),
            Phase::Done | Phase::Failed => 0.0,
            _ => self.estimate(step),
        };
        let limit = counters.time_limit(&self.config);
        let left = limit.map_or(f64::INFINITY, |(limit, _)| limit - elapsed);

        let mut partial = v1::RunStatus {
            run_id: self.shared.spec.run_id.clone(),
            run_dir: self.shared.spec.run_dir.clone(),
            remaining_seconds: remaining.min(left).max(0.0),
            warnings: self.warnings.clone(),
            events: self.event_log.to_vec(),
            completions: self.completions.report(&self.config),
            changes: self.changes.clone(),
            ..snapshot
        };
        if let Some(reason) = &self.end {
            reason.apply_to(&mut partial);
        } else if matches!(phase, Phase::Done | Phase::Failed) {
            // Clients take these phases for the last word, so they come only with their reason.
            partial.phase = Phase::Stopping.into();
        }

        let mut report = complete_report(
            partial,
            &self.config,
            &counters,
            &self.tail,
            self.evals.clone(),
        );
        // A diagnosis reads hundreds of steps, so it is repeated only for new records.
        let previous = self.status.borrow().clone();
        if previous.tail.last() == report.tail.last() && previous.evals == report.evals {
            report.notes.clone_from(&previous.notes);
            report.note_causes.clone_from(&previous.note_causes);
            report.curve.clone_from(&previous.curve);
        } else {
            add_notes(&mut report, &self.tail, &self.config);
            report.curve = self.earlier_steps.points_with(&self.tail);
        }

        let report = Arc::new(report);
        let _ = self.status.send_replace(report.clone());
        self.send(RunEvent::Status(report));
    }

    fn teacher_kl(&self) -> Option<TeacherKl> {
        // A fork may have inherited the steps of a teacher that it no longer has.
        if !self.config.has_teacher() {
            return None;
        }
        let first = self.first_distilled_step.as_ref()?;
        let is_measured = |record: &&StepRecord| record.get(Metric::TeacherKl).is_some();
        let last = self.tail.iter().rfind(is_measured).unwrap_or(first);
        Some(TeacherKl {
            first_step: first.step,
            first: first.get(Metric::TeacherKl)?,
            last_step: last.step,
            last: last.get(Metric::TeacherKl)?,
        })
    }

    /// Builds the summary of a run that ends after `steps` steps.
    pub(super) fn summary(
        &self,
        steps: u64,
        counters: &Counters,
        folder: &RunFolder,
        end: EndReason,
    ) -> RunSummary {
        let evaluation = |step: u64| {
            comparable(&self.evals)
                .iter()
                .find(|record| record.step == step && !is_unscored_eval(record))
        };
        let before = evaluation(0);
        let after = if steps > 0 { evaluation(steps) } else { None };
        let earlier_best = self.best_step().filter(|best| *best != steps);
        let end_of_sft = self.config.end_of_sft().unwrap_or(0);
        let shown = [0, end_of_sft, earlier_best.unwrap_or(steps), steps];

        RunSummary {
            caveats: caveats::of_steps(&self.evals, &shown),
            earlier_best: earlier_best.and_then(evaluation).cloned(),
            eval_examples: self.evals.last().map_or(0, |record| record.problems),
            accuracy_before: before.map(accuracy_of),
            after_sft: self.config.end_of_sft().and_then(evaluation).cloned(),
            accuracy_after: after.map(accuracy_of),
            reward_before: before.and_then(reward_of),
            reward_after: after.and_then(reward_of),
            labels: after.map_or_else(Vec::new, |record| record.labels.clone()),
            sources: after.map_or_else(Vec::new, |record| record.sources.clone()),
            suites: after.map_or_else(Vec::new, |record| record.suites.clone()),
            metrics_before: before.map_or_else(Vec::new, |record| record.metrics.clone()),
            metrics_after: after.map_or_else(Vec::new, |record| record.metrics.clone()),
            held_out_loss: self
                .tail
                .last()
                .and_then(|record| record.get(Metric::HeldOutLoss)),
            teacher_kl: self.teacher_kl(),
            steps,
            planned_steps: self.config.run.steps,
            seconds: counters.elapsed_seconds,
            tokens: counters.tokens_sampled,
            cost_usd: counters.cost_usd(&self.config),
            adapter: folder.adapters().join("latest").canonicalize().ok(),
            stopped_early: matches!(end, EndReason::Stopped(_)),
            end,
            unsaved: None,
            run_dir: folder.path().to_owned(),
        }
    }
}

/// Returns the median duration of the recent steps, or 0 if there are none. A mean would treat one
/// outage as if it happened in every step.
///
/// Steps that are sampled together end in a burst, whose first step has all the sampling time. So
/// the median is taken over the means of as many steps as are in flight.
fn typical_step_seconds(seconds: &[f64], max_staleness: u64) -> f64 {
    let in_flight = (max_staleness as usize + 1).min(seconds.len().max(1));
    let bursts = seconds.rchunks_exact(in_flight).take(ESTIMATE);
    let mut sums: Vec<f64> = bursts.map(|burst| burst.iter().sum()).collect();
    sums.sort_by(f64::total_cmp);
    sums.get(sums.len() / 2)
        .map_or(0.0, |sum| sum / in_flight as f64)
}

fn log_step(record: &StepRecord) {
    let length = record.get(Metric::CompletionTokensMean);
    let result = match (length, record.get(Metric::RewardMean)) {
        (Some(length), Some(reward)) => {
            let [reward] = format_rewards([reward]);
            format!("reward {reward}, length {length:.1}")
        }
        (Some(length), None) if record.is_pure_distillation() => {
            match record.get(Metric::TeacherKl) {
                Some(kl) => format!("teacher KL {kl:.3}, length {length:.1}"),
                None => format!("length {length:.1}"),
            }
        }
        (Some(length), None) => format!("unscored, length {length:.1}"),
        (None, _) => match record.get(Metric::Loss) {
            Some(loss) => format!("SFT loss {loss:.3}"),
            None => "SFT".to_owned(),
        },
    };
    tracing::info!(
        "step {}: {result}, {:.1} s",
        record.step,
        record.amount(Metric::SecondsTotal)
    );
}

fn log_evaluation(record: &v1::EvalRecord) {
    let result = match record.reward {
        _ if is_unscored_eval(record) => "unscored".to_owned(),
        Some(reward) => format!("mean reward {}", format_rewards([reward.mean])[0]),
        None => format!("accuracy {:.1} %", 100.0 * record.accuracy),
    };
    tracing::info!("evaluation after step {}: {result}", record.step);
    for suite in &record.suites {
        let results = suites::fields(suite).join(", ");
        tracing::info!("{} after step {}: {results}", suite.name, record.step);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_step_includes_the_sampling_before_a_burst_and_no_outage() {
        assert_eq!(typical_step_seconds(&[], 4), 0.0);
        assert_eq!(typical_step_seconds(&[2.0, 900.0, 2.0], 0), 2.0);
        assert_eq!(typical_step_seconds(&[50.0, 4.0], 4), 27.0);

        let mut bursts = [54.0, 4.0, 4.0, 4.0, 4.0].repeat(4);
        bursts[6] = 900.0;
        for steps in 15..=20 {
            assert_eq!(typical_step_seconds(&bursts[..steps], 4), 14.0);
        }
    }
}
