//! Finds what the figures of `tina eval` don't show about their examples and their reward.

use std::{collections::HashSet, path::Path};

use tina_config::RunConfig;
use tina_data::PromptRenderer;
use tina_model::TextModel;
use tina_run_state::{
    caveats, folder::JOURNAL_FILE, journal::JournalReader, overlap, summary::best_step,
};

use super::{
    EvaluationOptions, PromptStyle,
    suites::{self, Suite},
};
use crate::{driver::CoordinatorError, program_files::ProgramDigests};

/// Returns the caveats of the suites.
pub(super) fn of_suites(
    options: &EvaluationOptions,
    suites: &[Suite],
    text: &TextModel,
) -> Result<Vec<String>, CoordinatorError> {
    let journal = JournalReader::open(&options.config.run_dir().join(JOURNAL_FILE))?;
    let mut found = Vec::new();
    for suite in suites {
        if let Some(source) = &suite.source {
            found.extend(cut_short(options, suite, source));
        }
        match (&journal, &suite.source) {
            (Some(journal), Some(source)) => {
                found.extend(training_overlap(options, suite, source, text, journal)?);
            }
            (Some(journal), None) => {
                found.extend(selection(options, journal)?);
                let prompts = overlap::held_out_prompts(journal)?;
                let run = &options.config;
                found.extend(overlap::with_initial_adapter(
                    run,
                    prompts,
                    overlap::HELD_OUT,
                ));
            }
            (None, _) => {}
        }
    }
    Ok(found)
}

fn cut_short(options: &EvaluationOptions, suite: &Suite, source: &str) -> Option<String> {
    let limit = options.limit?;
    let one_more = limit.saturating_add(1);
    let rows = suites::read(suite, source, &options.config, options.prompt, one_more);
    // The rows up to the limit have been read before, so an error comes from a row after them.
    let is_whole = rows.is_ok_and(|rows| rows.len() <= limit);
    (!is_whole).then(|| {
        format!(
            "--limit stopped at row {limit} of {}. Its first rows may be easier or harder than the \
             whole suite.",
            suite.name
        )
    })
}

fn selection(
    options: &EvaluationOptions,
    journal: &JournalReader,
) -> Result<Option<String>, CoordinatorError> {
    let evals = journal.evals()?;
    let best = best_step(&evals);
    let is_best =
        |name: &String| name == "best" || best.is_some_and(|step| name.parse() == Ok(step));
    if !options.adapters.iter().any(is_best) {
        return Ok(None);
    }
    Ok(caveats::selection(&evals))
}

/// Renders a suite's rows as the run would have, whichever prompt style the evaluation uses.
fn prompts_as_in_training(
    options: &EvaluationOptions,
    suite: &Suite,
    source: &str,
    text: &TextModel,
) -> Result<HashSet<String>, CoordinatorError> {
    let run = &options.config;
    let limit = options.limit.unwrap_or(usize::MAX);
    let examples = suites::read(suite, source, run, PromptStyle::Config, limit)?;
    let mut text = text.clone();
    let renderer = PromptRenderer::new(run, &mut text)?;
    let system = run.data.system_prompt.as_deref();
    // A row that the run's chat template can't render can't have been trained on.
    let prompts = examples
        .iter()
        .filter_map(|example| renderer.render_as(example, system).ok());
    Ok(prompts.map(|prompt| prompt.text).collect())
}

fn training_overlap(
    options: &EvaluationOptions,
    suite: &Suite,
    source: &str,
    text: &TextModel,
    journal: &JournalReader,
) -> Result<Vec<String>, CoordinatorError> {
    let name = format!("prompts of {}", suite.name);
    let mut prompts = match prompts_as_in_training(options, suite, source, text) {
        Ok(prompts) => prompts,
        Err(error) => {
            return Ok(vec![format!(
                "Whether the run trained on {name} is unknown, because the suite can't be read \
                 like the run's dataset: {error}"
            )]);
        }
    };
    let inherited = overlap::with_initial_adapter(&options.config, prompts.clone(), &name);
    let total = prompts.len();
    overlap::remove_trained(&mut prompts, journal, u64::MAX)?;
    let seen = total - prompts.len();
    let own = (seen > 0).then(|| {
        format!(
            "The run trained on {seen} of the {total} {name}, so its adapters' results there are \
             optimistic."
        )
    });
    Ok(own.into_iter().chain(inherited).collect())
}

/// Reports reward programs that have changed since they scored the stored evaluation in `folder`.
pub(super) fn changed_programs(
    config: &RunConfig,
    folder: &Path,
) -> Result<Vec<String>, CoordinatorError> {
    let Some(journal) = JournalReader::open(&folder.join(JOURNAL_FILE))? else {
        return Ok(Vec::new());
    };
    let earlier = ProgramDigests::from_json(&journal.program_digests()?);
    let now = ProgramDigests::compute(config);
    let caveat = |file| {
        format!(
            "The program file {file} has changed since it scored the stored completions. To score \
             with the new one, delete {} and repeat the command.",
            folder.display()
        )
    };
    Ok(now.changed_since(&earlier).map(caveat).collect())
}
