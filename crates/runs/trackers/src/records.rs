//! Finds the steps and evaluations of the journal that a tracker lacks.

use std::collections::BTreeSet;

use serde::Serialize;
use tina_metrics::StepRecord;
use tina_proto::v1;
use tina_run::journal::{Journal, JournalError};

use super::scalars::{Scalars, eval_scalars, step_scalars};

/// A step is ordered before the evaluation of its adapter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RecordKind {
    Step,
    Eval,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecordId {
    pub(super) step: u64,
    pub(super) kind: RecordKind,
}

#[derive(Clone, Debug)]
pub(super) enum Record {
    Step(Box<StepRecord>),
    Eval(Box<v1::EvalRecord>),
}

impl Record {
    pub(super) fn id(&self) -> RecordId {
        let (step, kind) = match self {
            Self::Step(record) => (record.step, RecordKind::Step),
            Self::Eval(record) => (record.step, RecordKind::Eval),
        };
        RecordId { step, kind }
    }

    pub(super) fn scalars(&self) -> Scalars {
        match self {
            Self::Step(record) => step_scalars(record),
            Self::Eval(record) => eval_scalars(record),
        }
    }
}

/// What a tracker has of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Logged {
    /// The tracker has all steps before this one.
    pub(super) next_step: u64,
    /// Evaluations are listed singly, because they may finish after later steps.
    pub(super) evals: BTreeSet<u64>,
}

impl Logged {
    pub(super) fn add(&mut self, records: &[Record]) {
        for RecordId { step, kind } in records.iter().map(Record::id) {
            match kind {
                RecordKind::Step => self.next_step = step + 1,
                RecordKind::Eval => {
                    self.evals.insert(step);
                }
            }
        }
    }

    /// Makes `step`, all later steps and their evaluations count as missing.
    pub(super) fn forget_from(&mut self, step: u64) {
        self.next_step = self.next_step.min(step);
        self.evals.retain(|evaluated| *evaluated < step);
    }

    /// Returns the journal's records that the tracker lacks, in order.
    pub(super) async fn read_missing(
        &self,
        journal: &Journal,
    ) -> Result<Vec<Record>, JournalError> {
        let after = self.next_step.saturating_sub(1);
        let read = journal.read(move |reader| Ok((reader.steps(after)?, reader.evals()?)));
        let (steps, mut evals) = read.await?;
        evals.retain(|record| !self.evals.contains(&record.step));

        let steps = steps.into_iter().map(Box::new).map(Record::Step);
        let evals = evals.into_iter().map(Box::new).map(Record::Eval);
        let mut missing: Vec<Record> = steps.chain(evals).collect();
        missing.sort_by_key(Record::id);
        Ok(missing)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use tina_base::Version;
    use tina_run::journal::{Counters, JournalWrite};

    use super::*;

    pub(in super::super) fn version(step: u64) -> Version {
        let digest = [step as u8; 32];
        Version { step, digest }
    }

    pub(in super::super) fn new_journal(folder: &std::path::Path) -> Journal {
        let (journal, _) = Journal::open(&folder.join("run.db"), "", "", "", drop).unwrap();
        journal.write(JournalWrite::Start(version(0), "model".into()));
        journal
    }

    pub(in super::super) fn write_step(journal: &Journal, step: u64) {
        let record = StepRecord {
            step,
            metrics: [(tina_metrics::Metric::RewardMean, 0.5)].into(),
            rewards: vec![v1::RewardRecord::default()],
            version: Some(version(step).into()),
            ..Default::default()
        };
        journal.write(JournalWrite::Step(Box::new(record), Counters::default()));
    }

    pub(in super::super) fn write_eval(journal: &Journal, step: u64) {
        let record = v1::EvalRecord {
            step,
            ..Default::default()
        };
        journal.write(JournalWrite::Eval(Box::new(record), Counters::default()));
    }

    async fn catch_up(logged: &mut Logged, journal: &Journal) -> String {
        let missing = logged.read_missing(journal).await.unwrap();
        logged.add(&missing);
        let ids = missing.iter().map(Record::id);
        let names: Vec<_> = ids.map(|id| format!("{:?} {}", id.kind, id.step)).collect();
        names.join(", ")
    }

    #[tokio::test]
    async fn late_evaluations_are_logged_once_and_repeated_steps_again() {
        let folder = tempfile::tempdir().unwrap();
        let journal = new_journal(folder.path());
        let mut logged = Logged::default();
        (1..=3).for_each(|step| write_step(&journal, step));
        write_eval(&journal, 2);
        let first = catch_up(&mut logged, &journal).await;
        assert_eq!(first, "Step 1, Step 2, Eval 2, Step 3");

        write_eval(&journal, 0);
        assert_eq!(catch_up(&mut logged, &journal).await, "Eval 0");
        assert_eq!(catch_up(&mut logged, &journal).await, "");

        journal.write(JournalWrite::Rollback(version(2)));
        logged.forget_from(2);
        write_eval(&journal, 2);
        write_step(&journal, 3);
        let repeated = catch_up(&mut logged, &journal).await;
        assert_eq!(repeated, "Step 2, Eval 2, Step 3");
    }
}
