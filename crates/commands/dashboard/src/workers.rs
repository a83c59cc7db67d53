//! Finds where a run's rollout workers joined or left.
//!
//! Only the steps are stored. They show a change late, and a quick restart not at all, so the events of a
//! coordinator in this process take their place.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
};

use serde::Serialize;
use tina_metrics::StepRecord;
use tina_proto::v1::{StatusEvent, WorkerActivity};
use tina_run::fork::ForkPoint;

use crate::{DashboardError, open_run::OpenRun};

/// A worker that was connected for this share of a step has stayed until its end.
const WHOLE_STEP: f64 = 0.99;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum Movement {
    #[serde(rename = "joined")]
    Joined,
    #[serde(rename = "left")]
    Left,
    #[serde(rename = "was drained")]
    Drained,
    #[serde(rename = "was lost")]
    Lost,
}

/// These are the words of `crates/core/scheduler/src/workers/membership.rs`.
const ANNOUNCEMENTS: [(&str, Movement); 4] = [
    (" joined (", Movement::Joined),
    (" left;", Movement::Left),
    (" was drained;", Movement::Drained),
    (" was lost:", Movement::Lost),
];

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct WorkerChange {
    /// The change happened after this step.
    pub(crate) step: u64,
    worker: String,
    pub(crate) verb: Movement,
}

impl WorkerChange {
    fn from_event(event: &StatusEvent) -> Option<Self> {
        let text = event.text.strip_prefix("worker ")?;
        let found = ANNOUNCEMENTS.iter();
        let found = found.filter_map(|(words, verb)| Some((text.find(words)?, *verb)));
        let (end, verb) = found.min_by_key(|(end, _)| *end)?;
        Some(Self {
            step: event.step,
            worker: text[..end].to_owned(),
            verb,
        })
    }

    fn is_join(&self) -> bool {
        self.verb == Movement::Joined
    }

    /// Whether this announcement is of a change that the steps show.
    fn announces(&self, recorded: &Self) -> bool {
        if self.worker != recorded.worker || self.is_join() != recorded.is_join() {
            return false;
        }
        // A worker that has joined may take several steps to load the model.
        self.step <= recorded.step && (self.is_join() || recorded.step - self.step <= 1)
    }
}

/// What the steps of one run have shown so far.
#[derive(Debug, Default)]
struct WorkerHistory {
    run_id: String,
    last_step: u64,
    /// The newest step that had workers, and their activity in it.
    newest: Option<(u64, Vec<WorkerActivity>)>,
    changes: Vec<WorkerChange>,
    /// Each worker, with the first step that it took part in.
    first_steps: HashMap<String, u64>,
}

impl WorkerHistory {
    fn add(&mut self, record: &StepRecord, forks: &[ForkPoint]) {
        self.last_step = record.step;
        if record.activity.is_empty() {
            return;
        }
        for one in &record.activity {
            let first = self.first_steps.entry(one.worker_id.clone());
            first.or_insert(record.step);
        }
        let Some((step, before)) = self.newest.replace((record.step, record.activity.clone()))
        else {
            return;
        };
        // A fork has workers of its own, and its parent's haven't left.
        let is_between = |fork: &ForkPoint| (step..record.step).contains(&fork.step);
        if forks.iter().any(is_between) {
            return;
        }

        let seconds = |one: &WorkerActivity| one.busy_seconds + one.idle_seconds;
        let longest = before.iter().map(seconds).fold(0.0, f64::max);
        for one in absent(&before, &record.activity) {
            // A step's activity includes the workers that left during it.
            let has_stayed = seconds(one) > WHOLE_STEP * longest;
            self.changes.push(WorkerChange {
                step: if has_stayed { step } else { step - 1 },
                worker: one.worker_id.clone(),
                verb: Movement::Left,
            });
        }
        for one in absent(&record.activity, &before) {
            self.changes.push(WorkerChange {
                step: record.step - 1,
                worker: one.worker_id.clone(),
                verb: Movement::Joined,
            });
        }
    }

    /// Whether the steps show that a worker was part of the run in `step`.
    fn was_present(&self, worker: &str, step: u64) -> bool {
        let mut own = self.changes.iter().filter(|one| one.worker == worker);
        let last = own.rfind(|one| one.step < step);
        let has_begun = self
            .first_steps
            .get(worker)
            .is_some_and(|first| *first <= step);
        has_begun && last.is_none_or(WorkerChange::is_join)
    }

    fn with_events(&self, events: &[StatusEvent], forks: &[ForkPoint]) -> Vec<WorkerChange> {
        let mut announced: Vec<WorkerChange> = Vec::new();
        for change in events.iter().filter_map(WorkerChange::from_event) {
            // The workers with which a run, a fork or a resume starts are no change.
            let is_start = change.step == 0
                || forks.iter().any(|fork| fork.step == change.step)
                || self.was_present(&change.worker, change.step);
            let has_left = announced.iter().any(|one| one.worker == change.worker);
            if !change.is_join() || has_left || !is_start {
                announced.push(change);
            }
        }

        let mut all = self.changes.clone();
        all.retain(|recorded| !announced.iter().any(|one| one.announces(recorded)));
        all.extend(announced);
        all.sort_by_key(|change| change.step);
        all
    }
}

/// Returns the workers of `these` that `others` doesn't have.
fn absent<'a>(
    these: &'a [WorkerActivity],
    others: &'a [WorkerActivity],
) -> impl Iterator<Item = &'a WorkerActivity> {
    let is_absent =
        |one: &&WorkerActivity| others.iter().all(|other| other.worker_id != one.worker_id);
    these.iter().filter(is_absent)
}

/// The histories by the runs' names. They are kept, because a poll reads only a run's newest steps.
#[derive(Debug, Default)]
pub(crate) struct WorkerHistories(Mutex<HashMap<String, WorkerHistory>>);

impl WorkerHistories {
    /// Returns all changes of a run's workers, oldest first. `newest` has the run's last steps.
    pub(crate) fn changes(
        &self,
        run: &OpenRun,
        newest: &[StepRecord],
        forks: &[ForkPoint],
        events: &[StatusEvent],
    ) -> Result<Vec<WorkerChange>, DashboardError> {
        let run_id = run.reader.run_id()?;
        let done = newest.last().map_or(0, |record| record.step);
        let mut histories = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let history = histories.entry(run.name.clone()).or_default();
        if history.run_id != run_id || history.last_step > done {
            *history = WorkerHistory {
                run_id,
                ..WorkerHistory::default()
            };
        }

        let known = history.last_step;
        let missed;
        let mut steps = newest;
        if newest.first().is_some_and(|first| first.step > known + 1) {
            missed = run.reader.steps(known)?;
            steps = &missed;
        }
        for record in steps.iter().filter(|record| record.step > known) {
            history.add(record, forks);
        }
        Ok(history.with_events(events, forks))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step lists its workers. One in upper case was connected for only a part of the step.
    fn changes(steps: &[&str], fork: Option<u64>, events: &[(u64, &str)]) -> String {
        let forks = Vec::from_iter(fork.map(|step| ForkPoint {
            step,
            ..ForkPoint::default()
        }));
        let mut history = WorkerHistory::default();
        for (step, workers) in (1..).zip(steps) {
            let activity = workers.chars().map(|name| WorkerActivity {
                worker_id: name.to_lowercase().to_string(),
                busy_seconds: if name.is_uppercase() { 1.0 } else { 5.0 },
                ..WorkerActivity::default()
            });
            let record = StepRecord {
                step,
                activity: activity.collect(),
                ..StepRecord::default()
            };
            history.add(&record, &forks);
        }

        let events = events.iter().map(|(step, text)| StatusEvent {
            step: *step,
            text: format!("worker {text}; 1 worker connected"),
            ..StatusEvent::default()
        });
        let found = history.with_events(&Vec::from_iter(events), &forks);
        let texts = found
            .iter()
            .map(|one| format!("{} {:?} {}", one.worker, one.verb, one.step));
        Vec::from_iter(texts).join(", ")
    }

    #[test]
    fn a_fork_or_a_resume_with_the_same_workers_changes_none() {
        assert_eq!(changes(&["ab", "ab", "a"], Some(2), &[]), "");
        let joins = [(2, "a joined (cpu)"), (2, "b joined (cpu)")];
        assert_eq!(changes(&["a", "a", "ab"], Some(2), &joins), "");
        assert_eq!(changes(&["ab", "ab", "ab"], None, &joins), "");
        assert_eq!(changes(&["ab", "ab"], None, &joins), "");
    }

    #[test]
    fn a_resume_with_other_workers_is_marked_at_its_step() {
        assert_eq!(changes(&["ab", "ab", "a"], None, &[]), "b Left 2");
        let joins = [(2, "a joined (cpu)"), (2, "b joined (cpu)")];
        assert_eq!(changes(&["a", "a", "ab"], None, &joins), "b Joined 2");
        let returned = changes(&["aB", "a", "ab"], None, &joins);
        assert_eq!(returned, "b Left 0, b Joined 2");
    }

    #[test]
    fn a_restart_within_a_step_is_known_from_the_events() {
        let events = [(1, "a was lost: it left; sorry"), (1, "a joined (cpu)")];
        assert_eq!(changes(&["a", "a"], None, &events), "a Lost 1, a Joined 1");
    }
}
