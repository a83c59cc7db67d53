//! Verifies a journal, and reads the state from which its run resumes.

use tina_base::{RoundId, Version};
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1;
use tina_results::{
    RestoredState,
    advice::notes::LOOK_BACK,
    curve::Curve,
    summary::{comparable, since_last_change},
};

use super::{JournalError, JournalReader, ResumeState, checksums};

type Result<T> = std::result::Result<T, JournalError>;

impl JournalReader {
    /// Verifies the integrity of the whole database and the checksum of every row.
    pub(super) fn check(&self) -> Result<()> {
        let found: String = self.value("PRAGMA integrity_check(1)")?;
        if found != "ok" {
            return Err(self.damaged(found.replace('\n', " ")));
        }
        for table in checksums::TABLES {
            let sound = self.rows(&format!("SELECT * FROM {table}"), [], checksums::is_valid)?;
            if let Some(at) = sound.iter().position(|sound| !sound) {
                let message = format!("row {} of {table} has an invalid checksum", at + 1);
                return Err(self.damaged(message));
            }
        }
        Ok(())
    }

    pub(super) fn first_unfinished_round(&self) -> Result<RoundId> {
        let done = self.steps_done()?;
        if self.evals()?.iter().any(|record| record.step == done) {
            Ok(RoundId::train(done + 1))
        } else {
            Ok(RoundId::eval(done))
        }
    }

    pub fn resume(&self) -> Result<ResumeState> {
        let select = "SELECT step, digest FROM steps ORDER BY step";
        let steps: Vec<(i64, Vec<u8>)> = self.rows(select, [], |row| row.try_into())?;
        let mut versions = Vec::new();
        for (step, digest) in steps {
            let digest = digest.try_into();
            if step as usize != versions.len() {
                return Err(self.damaged(format!("step {} is missing", versions.len())));
            }
            versions.push(Version {
                step: step as u64,
                digest: digest.map_err(|_| self.damaged("a digest isn't 32 bytes"))?,
            });
        }
        let evals = self.evals()?;
        let done = versions.len().saturating_sub(1) as u64;
        let first = self.first_unfinished_round()?;
        let completions = if versions.is_empty() {
            Vec::new()
        } else {
            self.completions("group_id >= ?1", [first.groups()[0]])?
        };
        let records = self.steps(0)?;
        let before_tail = done.saturating_sub(LOOK_BACK as u64);
        let (earlier, tail) =
            records.split_at(records.partition_point(|record| record.step <= before_tail));

        Ok(ResumeState {
            restored: RestoredState {
                versions,
                evals: comparable(&evals)
                    .iter()
                    .map(|record| record.step)
                    .collect(),
                completions,
                model_digest: self.meta("model_digest")?,
            },
            counters: self.counters()?,
            tail: tail.to_vec(),
            earlier_steps: Curve::from_steps(earlier),
            first_distilled_step: records
                .iter()
                .find(|record| record.get(Metric::TeacherKl).is_some())
                .cloned(),
            evals,
            inherited_steps: self.inherited_steps()?,
            without_signal: latest_without_signal(&records),
            run_id: self.run_id()?,
        })
    }
}

fn latest_without_signal(steps: &[StepRecord]) -> Vec<v1::NoSignal> {
    let steps = since_last_change(steps).iter();
    let reasons: Vec<v1::NoSignal> = steps.map(|step| step.no_signal).collect();
    let mut streaks = reasons.rsplit(|reason| *reason == v1::NoSignal::Unspecified);
    streaks.next().unwrap_or_default().to_vec()
}
