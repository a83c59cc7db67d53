//! Standalone evaluation (`tina eval`): scores adapters on benchmark suites without training.
//!
//! 1. `options` are validated. `load` finds the suites, opens the run and its model
//!    (`subject`), finds the adapters (`adapters`), and tokenizes the prompts (`prompts`).
//! 2. The coordinator runs one evaluation round per adapter, over the examples of all suites.
//!    Repeating the command finds the same folder (`stored`), and resumes after a crash.
//! 3. The results are read from the journal (`report`, with `majority` for voting) and written as
//!    JSON and Markdown (`table`), with what undermines them (`caveats`). `completions` writes each
//!    completion, and the examples that flipped.
//!
//! `forecast` stops after the first step, and estimates the second.

pub(crate) mod adapters;
mod caveats;
mod completions;
pub(crate) mod forecast;
mod load;
mod majority;
pub(crate) mod options;
mod prompts;
mod report;
mod stored;
mod subject;
mod table;

use std::path::{Path, PathBuf};

use tina_coordinator::{RunEvent, StopRequests, evaluation::EvaluationFolder};
use tina_prepare::{LocalDevices, run_unless_stopped};
use tina_results::measure::Measure;
use tina_run::folder::JOURNAL_FILE;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use self::load::{LoadedEvaluation, load};
pub use self::{
    completions::{COMPLETIONS_FILE, FLIPPED_FILE},
    forecast::{EvaluationForecast, forecast},
    options::{EvaluationOptions, RunArgument},
    prompts::SuiteExamples,
    report::{AccuracyChange, AdapterReport, EvaluationReport, SuiteReport},
    stored::is_evaluation_folder,
};
use crate::EvalError;

#[derive(Clone, Debug)]
pub struct EvaluationResult {
    /// The results of the adapters whose evaluation has finished.
    pub report: EvaluationReport,
    /// The evaluation directory, which also contains the report files.
    pub folder: PathBuf,
    /// Whether the evaluation was stopped early. Repeating the command resumes it.
    pub stopped_early: bool,
    /// The examples of each suite. The list is empty unless [`EvaluationOptions::keeps_examples`]
    /// is set.
    pub examples: Vec<SuiteExamples>,
}

/// What a display of an evaluation's progress needs to know.
#[derive(Clone, Debug)]
pub struct EvaluationPlan {
    /// The names of the adapters, in the order of their evaluations.
    pub names: Vec<String>,
    pub run_measure: Measure,
    pub is_scored: bool,
}

/// Runs an evaluation until it finishes, is stopped or fails, reusing the results of earlier
/// attempts. `plan` is called before sampling starts. `events`
/// and `shutdown` work as in [`tina_coordinator::run()`].
///
/// # Errors
/// See [`EvalError`]. Partial results stay in the evaluation directory.
pub async fn evaluate(
    options: EvaluationOptions,
    plan: impl FnOnce(EvaluationPlan),
    events: mpsc::UnboundedSender<RunEvent>,
    mut shutdown: watch::Receiver<StopRequests>,
) -> Result<EvaluationResult, EvalError> {
    let started = Instant::now();
    options.check()?;
    // Printing the report of a finished evaluation needs no workers, so postpone the GPU check if
    // the evaluation may already be finished.
    let may_be_finished =
        options.config.run_dir().exists() || options.out.as_deref().is_some_and(Path::exists);
    if options.launch && !may_be_finished {
        LocalDevices::for_evaluation(&options.config).check()?;
    }

    let _ = events.send(RunEvent::Note(tina_prepare::opening_note(
        &options.config.model.source,
    )));
    let is_scored = options.is_scored;
    let sender = events.clone();
    let note = move |text| drop(sender.send(RunEvent::Note(text)));
    let LoadedEvaluation {
        run,
        spec,
        examples,
        model_digest,
    } = run_unless_stopped(&mut shutdown, move || load(options, &note)).await?;
    let _ = events.send(RunEvent::Note(describe(&spec)));
    plan(EvaluationPlan {
        names: spec.names.clone(),
        run_measure: spec.run_measure,
        is_scored,
    });

    completions::check_unused(&run.config.run_dir())?;
    let claimed = EvaluationFolder::claim(&run.config)?;
    let folder = claimed.path().to_owned();
    let mut stopped_early = false;
    if stored::adapters_done(&folder, &run, model_digest.as_deref())? < spec.names.len() {
        let summary = run.run(claimed, started, events, shutdown).await?;
        stopped_early = summary.stopped_early;
    } else {
        let _ = events.send(RunEvent::Note(format!(
            "this evaluation has been done before; to sample and score it again, delete {}",
            folder.display()
        )));
    }

    let report = report::read(&folder.join(JOURNAL_FILE), &spec)?;
    completions::write(&folder, &spec, &report)?;
    if is_scored {
        report::write(&folder, &report)?;
        completions::write_flipped(&folder, &spec, &report)?;
    }
    Ok(EvaluationResult {
        report,
        folder,
        stopped_early,
        examples,
    })
}

/// Tells the user how much is going to be sampled, and for which adapters.
fn describe(spec: &report::EvaluationSpec) -> String {
    let suites = spec.suites.iter();
    let counts = suites.map(|(name, count)| format!("{name} {count}"));
    format!(
        "{} examples ({}), {} each, for {}",
        spec.prompts.len(),
        counts.collect::<Vec<_>>().join(", "),
        table::completions(spec.config.eval.samples),
        spec.names.join(", "),
    )
}
