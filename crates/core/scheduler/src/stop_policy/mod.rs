//! Decides when a run ends before `run.steps`, and why.
//!
//! | Reason | Is checked | Ends the run |
//! |---|---|---|
//! | `eval.patience` | after an evaluation, and at the start | with the newest step |
//! | a solved task | after a step, and at the start | with the newest step |
//! | no learning signal | after a step | at once, as a failure |
//! | no completion was ever scored | after the last step, and at the start | at once, as a failure |
//! | a limit of time or cost lies ahead | after a step | with the last step that fits |
//! | that limit is reached | all the time | at once, after a grace period for work under way |
//!
//! The checks at the start make a resumed run end where it would have without the interruption. The
//! user's own requests to stop need no decision, and go straight to the scheduler.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use tina_config::RunConfig;
use tina_metrics::StepRecord;
use tina_proto::v1::{self, NoSignal};
use tina_results::{
    advice::notes::{no_signal_reason, trains_despite},
    end::EndReason,
    summary::{EARLY_STOPPING_MESSAGE, has_stopped_improving, since_last_change},
};

use crate::budget::Budget;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopDecision {
    pub when: StopTime,
    pub reason: EndReason,
    pub message: Option<StopMessage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopTime {
    /// This step is the last one, and the final evaluation still follows it.
    AfterStep(u64),
    Now,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopMessage {
    /// It is only shown.
    Note(String),
    /// It is also kept with the run's warnings.
    Warning(String),
}

/// How far the scheduler has come.
#[derive(Clone, Copy, Debug)]
pub struct StepCounts {
    pub done: u64,
    /// This includes the step that the learner is training, which can't be dropped any more.
    pub committed: u64,
    /// This includes all open steps.
    pub begun: u64,
    /// The run's last step, as far as that is decided.
    pub last: u64,
}

/// What the policy knows about a run at one time.
#[derive(Clone, Copy, Debug)]
pub struct RunProgress<'a> {
    pub counts: StepCounts,
    /// The most recent steps, oldest first.
    pub steps: &'a [StepRecord],
    pub evals: &'a [v1::EvalRecord],
    /// This is `None` if the run has no limit of time or cost.
    pub budget: Option<Budget>,
}

/// Why a run makes no progress, although its machines cost money.
#[derive(Clone, Copy, Debug)]
pub enum Standstill {
    Pause,
    RewardOutage,
    MissingProcess,
}

#[derive(Debug)]
pub struct StopPolicy {
    config: Arc<RunConfig>,
    /// The number of consecutive steps, up to the latest, without a learning signal.
    steps_without_signal: u64,
    /// The reason of the first decision that shortened the run. Later ones keep it.
    early_end: Option<EndReason>,
}

impl StopPolicy {
    /// `without_signal` says why the latest recorded steps had no learning signal, oldest first.
    pub fn new(config: Arc<RunConfig>, without_signal: &[NoSignal]) -> Self {
        let has_signal = |reason: &NoSignal| trains_despite(*reason, &config);
        let streak = without_signal.rsplit(has_signal).next().unwrap_or_default();
        Self {
            steps_without_signal: streak.len() as u64,
            early_end: None,
            config,
        }
    }

    pub fn at_start(&mut self, run: &RunProgress<'_>) -> Option<StopDecision> {
        if let Some(decision) = self.after_evaluation(run) {
            return Some(decision);
        }
        if let Some(decision) = self.check_any_score(run) {
            return Some(decision);
        }

        // A run that has failed at the limit may continue, and reach it once more.
        let (reason, text) = self.at_limit_without_signal(run)?;
        if reason != NoSignal::Solved || run.counts.done >= run.counts.last {
            return None;
        }
        let note = StopMessage::Note(format!("{text} To continue, raise that limit."));
        Some(self.end_after(run, run.counts.done, EndReason::Solved, Some(note)))
    }

    pub fn set_config(&mut self, config: Arc<RunConfig>) {
        self.config = config;
    }

    /// With other rewards or another learning rate, the count starts again.
    pub fn forget_steps_without_signal(&mut self) {
        self.steps_without_signal = 0;
    }

    /// Whether the run is ending for a reason that neither more steps nor a higher limit would remove.
    pub fn has_nothing_to_learn(&self) -> bool {
        matches!(
            self.early_end,
            Some(EndReason::Patience | EndReason::Solved)
        )
    }

    /// The scheduler has taken back any early end, so this decides again what fits into the limit.
    pub fn after_rescheduling(&mut self, run: &RunProgress<'_>) -> Option<StopDecision> {
        self.early_end = None;
        self.check_budget(run)
    }

    /// This must be called once for each new step, whose record is the last of `run.steps`. The
    /// decisions are applied in order.
    pub fn after_step(&mut self, run: &RunProgress<'_>) -> Vec<StopDecision> {
        let of_signal = self.check_signal(run).or_else(|| self.check_any_score(run));
        let of_budget = self.check_budget(run);
        of_signal.into_iter().chain(of_budget).collect()
    }

    /// Checks for early stopping (`eval.patience`).
    pub fn after_evaluation(&mut self, run: &RunProgress<'_>) -> Option<StopDecision> {
        let done = run.counts.done;
        if done >= self.config.run.steps || !has_stopped_improving(run.evals, &self.config) {
            return None;
        }
        let note = StopMessage::Note(EARLY_STOPPING_MESSAGE.to_owned());
        Some(self.end_after(run, done, EndReason::Patience, Some(note)))
    }

    /// Ends a run that has reached its limit, whatever it is doing.
    pub fn at_limit(budget: &Budget, standstill: Option<Standstill>) -> Option<StopDecision> {
        if !budget.is_spent() {
            return None;
        }
        let when = match standstill {
            Some(Standstill::Pause) => "during a pause",
            Some(Standstill::RewardOutage) => "while a reward was down",
            Some(Standstill::MissingProcess) => "while a worker or the learner was missing",
            None if budget.is_grace_over() => "before the current step or evaluation was done",
            None => return None,
        };

        let warning = format!(
            "{} was reached {when}, so the run ends; to continue, raise the limit and use `--resume`",
            budget.limit
        );
        Some(StopDecision {
            when: StopTime::Now,
            reason: budget.limit.into(),
            message: Some(StopMessage::Warning(warning)),
        })
    }

    fn check_signal(&mut self, run: &RunProgress<'_>) -> Option<StopDecision> {
        self.steps_without_signal += 1;
        if self.no_signal_reason(run).is_none() {
            self.steps_without_signal = 0;
        }

        let (reason, text) = self.at_limit_without_signal(run)?;
        if reason == NoSignal::Solved {
            let warning = StopMessage::Warning(text);
            return Some(self.end_after(run, run.counts.done, EndReason::Solved, Some(warning)));
        }
        Some(StopDecision {
            when: StopTime::Now,
            reason: EndReason::NoSignal(text),
            message: None,
        })
    }

    /// A run that is shorter than `run.max_steps_without_signal` mustn't succeed without any score.
    fn check_any_score(&self, run: &RunProgress<'_>) -> Option<StopDecision> {
        let limit = self.config.run.max_steps_without_signal;
        if limit == 0 || run.counts.done < self.config.run.steps {
            return None;
        }
        // The steps before a fork or a reload were scored by another reward.
        let steps = since_last_change(run.steps).iter();
        let mut sampled = steps.filter(|step| step.has_completions()).peekable();
        if sampled.peek().is_none() || !sampled.all(|step| step.no_signal == NoSignal::NotJudged) {
            return None;
        }

        let (_, cause) = self.no_signal_reason(run)?;
        let text = format!(
            "{cause}\nThis happened in every RL step with these settings, and no step is left: \
             start a new run, or raise run.steps when you resume."
        );
        Some(StopDecision {
            when: StopTime::Now,
            reason: EndReason::NoSignal(text),
            message: None,
        })
    }

    /// Returns why the latest step had no signal, and a message for the user, each time that the
    /// streak has grown by `run.max_steps_without_signal` steps.
    fn at_limit_without_signal(&self, run: &RunProgress<'_>) -> Option<(NoSignal, String)> {
        let count = self.steps_without_signal;
        if count == 0 || !count.is_multiple_of(self.config.run.max_steps_without_signal) {
            return None;
        }
        let (reason, cause) = self.no_signal_reason(run)?;
        let how_often = format!("{count} steps in a row (run.max_steps_without_signal)");
        Some((reason, format!("{cause}\nThis happened {how_often}.")))
    }

    fn no_signal_reason(&self, run: &RunProgress<'_>) -> Option<(NoSignal, String)> {
        let streak = self.steps_without_signal as usize;
        no_signal_reason(run.steps, streak, run.evals, &self.config)
    }

    /// Makes the run end after the last step that fits into its limit.
    fn check_budget(&mut self, run: &RunProgress<'_>) -> Option<StopDecision> {
        let budget = run.budget?;
        let counts = run.counts;
        let affordable = budget.last_step(counts.done, counts.begun)?;
        if affordable.max(counts.committed) >= counts.last {
            return None;
        }

        let mut warning = None;
        if self.early_end.is_none() {
            warning = Some(StopMessage::Warning(format!(
                "{} is nearly reached, so the run begins no further step; to continue, \
                 raise the limit with `tina control update`, or later with `--resume`",
                budget.limit
            )));
        }
        Some(self.end_after(run, affordable, budget.limit.into(), warning))
    }

    /// Decides to end with `step`, or with the step that the learner is training if that is later.
    fn end_after(
        &mut self,
        run: &RunProgress<'_>,
        step: u64,
        reason: EndReason,
        message: Option<StopMessage>,
    ) -> StopDecision {
        let last = step.max(run.counts.committed);
        let reason = if last >= self.config.run.steps {
            EndReason::Finished
        } else {
            self.early_end.get_or_insert(reason).clone()
        };
        StopDecision {
            when: StopTime::AfterStep(last),
            reason,
            message,
        }
    }
}
