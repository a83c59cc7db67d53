//! Copies a journal up to a step, for a fork.

use std::path::Path;

use tina_base::{RoundId, atomic_file::sync};
use tina_metrics::Metric;
use tina_proto::v1;

use super::{
    Counters, JournalError, JournalReader, JournalWrite,
    store::{JournalWriter, copy_from},
    write::{apply, delete_rounds, set_meta, write_step},
};
use crate::fork::ForkPoint;

type Result<T> = std::result::Result<T, JournalError>;

/// What ties a journal to its run. The fields are the arguments of [`super::Journal::open`].
#[derive(Clone, Debug)]
pub struct RunHeader {
    pub run_id: String,
    pub fingerprint: String,
    pub dataset_digest: String,
}

/// Makes the copy of a parent's journal at `path` that of its fork, and returns its evaluations.
pub(crate) fn turn_into_fork(
    path: &Path,
    point: &ForkPoint,
    header: &RunHeader,
    mut writes: Vec<JournalWrite>,
) -> Result<Vec<v1::EvalRecord>> {
    let copy = JournalWriter::open(path)?;
    let mut copy = copy.ok_or_else(|| JournalError::damaged(path, &"it is empty"))?;
    copy.check()?;
    copy.upgrade()?;

    let step = point.step as i64;
    let mut forks = copy.forks()?;
    forks.retain(|earlier| earlier.step < point.step);
    forks.push(point.clone());
    writes.push(JournalWrite::Counters(copy.counters_after(point.step)?));
    let is_evaluated = copy.evals()?.iter().any(|eval| eval.step == point.step);
    let first_own_round = if is_evaluated {
        RoundId::train(point.step + 1)
    } else {
        RoundId::eval(point.step)
    };
    let select = "SELECT record FROM steps WHERE step = ?1 AND record IS NOT NULL";
    let last = copy.stored_steps(select, step)?.pop();

    copy.transaction(|db| {
        db.execute("DELETE FROM steps WHERE step > ?1", [step])?;
        db.execute("DELETE FROM evals WHERE step > ?1", [step])?;
        delete_rounds(db, first_own_round)?;
        if let Some(mut last) = last {
            last.message.precedes_change = !point.changes.is_empty();
            db.execute("DELETE FROM steps WHERE step = ?1", [step])?;
            write_step(db, &last)?;
        }
        set_meta(db, "run_id", &header.run_id)?;
        set_meta(db, "config", &header.fingerprint)?;
        set_meta(db, "problems", &header.dataset_digest)?;
        set_meta(db, "forks", &serde_json::json!(forks).to_string())?;
        writes.iter().try_for_each(|write| apply(db, write))
    })?;

    // The file is about to be renamed, so nothing may stay behind in a write-ahead log.
    copy.wrap(
        copy.db
            .execute_batch("PRAGMA journal_mode = DELETE; VACUUM"),
    )?;
    sync(path).map_err(|error| JournalError::Other(format!("{}: {error}", path.display())))?;
    copy.evals()
}

impl JournalReader {
    /// Copies the journal to `path`, without touching its own files.
    pub fn copy_to(&self, path: &Path) -> Result<()> {
        copy_from(&self.db, path).map_err(|source| JournalError::sqlite(path, &source))
    }

    /// Adds up what the steps and evaluations up to `step` have used, so that a fork's totals are those
    /// of the adapter that it ends with.
    pub fn counters_after(&self, step: u64) -> Result<Counters> {
        let mut counters = Counters::default();
        for record in self.steps(0)?.iter().filter(|record| record.step <= step) {
            counters.elapsed_seconds += record.amount(Metric::SecondsTotal);
            counters.learner_wait_seconds += record.amount(Metric::SecondsLearnerWait);
            counters.rollout_wait_seconds += record.amount(Metric::SecondsRolloutWait);
            counters.coordinator_seconds += record.amount(Metric::SecondsCoordinator);
            counters.tokens_sampled += record.amount(Metric::TokensSampled) as u64;
            counters.tokens_trained += record.amount(Metric::TokensTrained) as u64;
            counters.phases = counters.phases + record.phases.unwrap_or_default();
        }
        for record in self.evals()?.iter().filter(|record| record.step <= step) {
            counters.elapsed_seconds += record.seconds;
            counters.tokens_sampled += record.tokens;
        }

        // The timeline also counts loading and waiting, and the fork's own one continues it.
        if let Some((_, timeline)) = self.timelines(step..=step)?.pop() {
            let end = timeline.start_seconds + timeline.duration_seconds;
            counters.elapsed_seconds = counters.elapsed_seconds.max(end);
        }
        // Judges are paid by the token, and the journal only has their total cost.
        let total = self.counters()?;
        let share = counters.tokens_sampled as f64 / total.tokens_sampled.max(1) as f64;
        counters.judge_usd = total.judge_usd * share.min(1.0);
        Ok(counters)
    }
}
