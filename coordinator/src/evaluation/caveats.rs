//! Finds what the figures of `tina eval` don't show about their examples and their reward.

use std::{collections::HashSet, path::Path};

use tina_config::RunConfig;
use tina_data::PromptRenderer;
use tina_model::TextModel;
use tina_run_state::{RoundId, caveats, folder::JOURNAL_FILE, journal::JournalReader};

use super::{
    EvaluationOptions, PromptStyle,
    suites::{self, Suite},
};
use crate::{driver::CoordinatorError, program_files::ProgramDigests};

/// Returns the caveats of the suites. `sizes` has the name and the number of rows of each.
pub(super) fn of_suites(
    options: &EvaluationOptions,
    suites: &[Suite],
    sizes: &[(String, usize)],
    text: &TextModel,
) -> Result<Vec<String>, CoordinatorError> {
    let journal = JournalReader::open(&options.config.run_dir().join(JOURNAL_FILE))?;
    let mut found = Vec::new();
    for suite in suites {
        let Some(source) = &suite.source else {
            if let Some(journal) = &journal
                && options.adapters.iter().any(|name| name == "best")
            {
                found.extend(caveats::selection(&journal.evals()?));
            }
            continue;
        };
        if let Some(limit) = options.limit
            && sizes.contains(&(suite.name.clone(), limit))
        {
            found.push(format!(
                "--limit stopped at row {limit} of {}. Its first rows may be easier or harder \
                 than the whole suite.",
                suite.name
            ));
        }
        if let Some(journal) = &journal {
            let prompts = prompts_as_in_training(options, suite, source, text)?;
            found.extend(training_overlap(&suite.name, prompts, journal)?);
        }
    }
    Ok(found)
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
    // Rows that the run's templates can't read or render can't have been trained on.
    let examples = suites::read(suite, source, run, PromptStyle::Config, limit).unwrap_or_default();
    let mut text = text.clone();
    let renderer = PromptRenderer::new(run, &mut text)?;
    let system = run.data.system_prompt.as_deref();
    let prompts = examples
        .iter()
        .filter_map(|example| renderer.render_as(example, system).ok());
    Ok(prompts.map(|prompt| prompt.text).collect())
}

fn training_overlap(
    suite: &str,
    mut prompts: HashSet<String>,
    journal: &JournalReader,
) -> Result<Option<String>, CoordinatorError> {
    let total = prompts.len();
    for step in 1..=journal.steps_done()? {
        for trained in journal.prompts(RoundId::train(step))? {
            prompts.remove(&trained.text);
        }
    }
    let seen = total - prompts.len();
    Ok((seen > 0).then(|| {
        format!(
            "The run trained on {seen} of the {total} prompts of {suite}, so its adapters' results \
             there are optimistic."
        )
    }))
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
