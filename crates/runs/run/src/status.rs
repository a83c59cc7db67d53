//! Builds a run's status from its records and its folder.

use std::path::Path;

use tina_config::RunConfig;
use tina_metrics::StepRecord;
use tina_proto::v1;
use tina_results::{
    advice::{
        bottleneck::bottleneck,
        notes::{Audience, LOOK_BACK, diagnose},
    },
    measure::Measure,
    summary::{TAIL, best_by, comparable},
};

use crate::{
    adapters,
    attempt::end_reason,
    folder::{ADAPTERS, JOURNAL_FILE},
    improvement::current_improvement,
    journal::{Counters, JournalError, JournalReader},
    messages,
};

/// Returns the best among the steps whose adapters are in the folder `adapters`, and
/// `pending`, whose adapters may still be on their way there. A fork lacks the adapters that its
/// parent had deleted.
pub fn best_kept_step(evals: &[v1::EvalRecord], adapters: &Path, pending: &[u64]) -> Option<u64> {
    let evals = comparable(evals);
    let kept = evals.iter().filter(|record| {
        pending.contains(&record.step) || adapters.join(adapters::name(record.step)).is_dir()
    });
    best_by(Measure::from_evals(evals), kept)
}

/// Fills in the status fields that derive from the config, the counters and the step and evaluation
/// records.
pub fn complete_report(
    report: v1::RunStatus,
    config: &RunConfig,
    counters: &Counters,
    steps: &[StepRecord],
    evals: Vec<v1::EvalRecord>,
) -> v1::RunStatus {
    let tail = &steps[steps.len().saturating_sub(TAIL)..];
    v1::RunStatus {
        // A run that was extended may be resumed with its original number of steps.
        steps: config.run.steps.max(report.step),
        bottleneck: bottleneck(steps, config).unwrap_or_default(),
        phases: Some(counters.phases),
        tail: tail.iter().cloned().map(Into::into).collect(),
        evals,
        elapsed_seconds: counters.elapsed_seconds,
        learner_wait_seconds: counters.learner_wait_seconds,
        rollout_wait_seconds: counters.rollout_wait_seconds,
        coordinator_seconds: counters.coordinator_seconds,
        cost_usd: counters.cost_usd(config),
        tokens_sampled: counters.tokens_sampled,
        tokens_trained: counters.tokens_trained,
        ..report
    }
}

/// Adds the diagnostic notes on a status's evaluations, and on the run's last [`LOOK_BACK`] steps.
pub fn add_notes(report: &mut v1::RunStatus, steps: &[StepRecord], config: &RunConfig) {
    for note in diagnose(Audience::Operator, steps, &report.evals, Some(config)) {
        report.note_causes.push(note.cause.name().to_owned());
        report.notes.push(note.text);
    }
}

/// Builds the status of a run from its directory and config, without asking its coordinator. Returns
/// `None` if the run never started. The phase of a run in progress is left unspecified.
pub fn status_from_folder(
    run_dir: &Path,
    config: &RunConfig,
) -> Result<Option<v1::RunStatus>, JournalError> {
    let Some(journal) = JournalReader::open(&run_dir.join(JOURNAL_FILE))? else {
        return Ok(None);
    };
    let step = journal.steps_done()?;
    let tail = journal.steps(step.saturating_sub(LOOK_BACK as u64))?;
    let (counters, evals) = (journal.counters()?, journal.evals()?);
    let report = v1::RunStatus {
        run_id: journal.run_id()?,
        run_dir: run_dir.display().to_string(),
        step,
        version: tail.last().and_then(|record| record.version.clone()),
        warnings: messages::warnings(run_dir),
        changes: crate::changes::read(&journal, run_dir)?,
        improvement: current_improvement(&run_dir.join(ADAPTERS)).unwrap_or_default(),
        ..v1::RunStatus::default()
    };
    let mut report = complete_report(report, config, &counters, &tail, evals);

    // The notes' commands must find the run from here, also if it has been moved.
    let mut located = config.clone();
    if let (Some(parent), Some(name)) = (run_dir.parent(), run_dir.file_name()) {
        located.run.dir = tina_base::shell::short_path(parent).display().to_string();
        located.run.name = name.display().to_string();
    }
    add_notes(&mut report, &tail, &located);

    if let Some(reason) = end_reason(run_dir, &journal, Some(config))? {
        reason.apply_to(&mut report);
    }
    Ok(Some(report))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_adapter_that_is_still_being_written_stays_the_best() {
        let adapters = tempfile::tempdir().unwrap();
        let evals = [(1, 0.9), (2, 0.6), (3, 0.3)].map(|(step, accuracy)| v1::EvalRecord {
            step,
            accuracy,
            ..Default::default()
        });
        assert_eq!(best_kept_step(&evals, adapters.path(), &[3, 2]), Some(2));

        std::fs::create_dir(adapters.path().join(adapters::name(1))).unwrap();
        assert_eq!(best_kept_step(&evals, adapters.path(), &[3, 2]), Some(1));
    }
}
