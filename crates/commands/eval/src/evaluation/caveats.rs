//! Finds what the figures of `tina eval` don't show about their examples.

use tina_config::PromptStyle;
use tina_data::{Prompt, PromptFrame, PromptRenderer, suites::Suite};
use tina_results::advice::caveats;
use tina_run::{
    ProgramIdentity,
    journal::JournalReader,
    open::{
        Run,
        overlap::{self, EvaluatedPrompts},
    },
    provenance::{Provenance, prompt_settings},
};

use super::{EvaluationOptions, subject::Subject};
use crate::EvalError;

/// Returns the caveats of the adapters and the suites. `prompts` are those of all suites.
pub(super) fn of_evaluation(
    options: &EvaluationOptions,
    subject: &Subject,
    suites: &[Suite],
    prompts: &[Prompt],
) -> Result<Vec<String>, EvalError> {
    let mut adapters = Vec::new();
    for (name, adapter) in &subject.adapters {
        if let Some(adapter) = adapter
            && let Some(found) =
                Provenance::find(&adapter.folder).map_err(tina_run::open::RunError::from)?
        {
            adapters.push((name, found));
        }
    }

    let mut found = Vec::new();
    let evaluated = subject.model_digest.as_ref();
    let evaluated = evaluated.or(subject.required_model_digest.as_ref());
    for (name, adapter) in &adapters {
        let trained = adapter.model_digest.as_ref();
        if trained.zip(evaluated).is_some_and(|(was, is)| was != is) {
            found.push(format!(
                "The adapter {name} was trained on other base weights than those that it is evaluated with."
            ));
        }
        if let Some(settings) = adapter.missing_prompt_settings(&prompt_settings(&subject.config)) {
            found.push(format!(
                "The adapter {name} was trained with {settings}, and is evaluated with other prompts."
            ));
        }
        if let Some(settings) = adapter.other_context(&subject.config) {
            found.push(format!(
                "The adapter {name} was trained with {settings}, and is evaluated with another RoPE."
            ));
        }
    }

    let run = subject.run.as_ref();
    for suite in suites {
        match (&suite.source, run.and_then(Run::journal)) {
            (Some(_), _) => found.extend(cut_short(options, suite)),
            (None, Some(journal)) => found.extend(selection(subject, journal)?),
            (None, None) => {}
        }
        if !adapters.is_empty() {
            let prompts = prompts_as_in_training(options, subject, suite, prompts);
            found.extend(training_overlap(suite, prompts, run, &adapters));
        }
    }
    Ok(found)
}

/// Returns a warning for each adapter from elsewhere that was trained with another chat template.
pub(super) fn of_templates(
    subject: &Subject,
    suites: &[Suite],
) -> Result<Vec<String>, tina_run::open::RunError> {
    let text = &subject.text;
    let has_benchmark = suites
        .iter()
        .any(|suite| suite.source.is_some() && suite.style == PromptStyle::Paper);
    let mut config = subject.config.clone();
    let mut remedy = "";
    if has_benchmark && text.chat.is_some() {
        config.data.chat_template = None;
        remedy = " Benchmarks use that key only with `--prompt config`.";
    }
    let used = tina_run::open::chat_template(&config, text.chat.as_ref(), text)?;

    let mut warnings = Vec::new();
    let adapters = subject.adapters.iter().flat_map(|(_, adapter)| adapter);
    for adapter in adapters.filter(|adapter| !adapter.is_own) {
        let provenance = Provenance::find(&adapter.folder)?;
        let warning =
            tina_run::open::template_warning(&adapter.folder, provenance.as_ref(), used.as_deref());
        warnings.extend(warning.map(|warning| warning + remedy));
    }
    Ok(warnings)
}

/// Returns a warning for each file of `programs` that the run has had in another version.
pub(super) fn of_programs(
    run: Option<&Run>,
    programs: &ProgramIdentity,
) -> Result<Vec<String>, EvalError> {
    let Some(journal) = run.and_then(Run::journal) else {
        return Ok(Vec::new());
    };
    let earlier = ProgramIdentity::from_json(&journal.program_digests()?);
    let warning = |file| {
        format!(
            "The program file {file} differs from the run's, so these scores aren't comparable with those \
             of its training."
        )
    };
    let changed = programs.changed_since(&earlier).into_iter();
    Ok(changed.map(warning).collect())
}

fn cut_short(options: &EvaluationOptions, suite: &Suite) -> Option<String> {
    let limit = options.limit?;
    let one_more = limit.saturating_add(1);
    let rows = suite.examples(&options.config, one_more);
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

fn selection(subject: &Subject, journal: &JournalReader) -> Result<Option<String>, EvalError> {
    let adapters = subject.adapters.iter().flat_map(|(_, adapter)| adapter);
    for adapter in adapters.filter(|adapter| adapter.is_own) {
        // An improved adapter has no step, and starts from the best one.
        let is_selected = match adapter.step {
            Some(step) => journal.is_selected(step)?,
            None => true,
        };
        if is_selected {
            return Ok(caveats::selection(&journal.evals()?));
        }
    }
    Ok(None)
}

/// Returns a suite's prompts as the run would have rendered them, whichever prompt style the
/// evaluation uses.
fn prompts_as_in_training(
    options: &EvaluationOptions,
    subject: &Subject,
    suite: &Suite,
    all_prompts: &[Prompt],
) -> Result<EvaluatedPrompts, EvalError> {
    let config = &options.config;
    let mut text = subject.text.clone();
    let renderer = PromptRenderer::new(config, &mut text)?;

    let (name, texts): (String, Vec<String>) = match &suite.source {
        None => {
            let prefix = format!("{}/", suite.name);
            let own = all_prompts.iter().filter(|one| one.id.starts_with(&prefix));
            let texts = own.map(|prompt| prompt.text.clone());
            (overlap::HELD_OUT.to_owned(), texts.collect())
        }
        Some(_) => {
            let limit = options.limit.unwrap_or(usize::MAX);
            let examples = suite.as_in_training().examples(config, limit)?;
            let system = config.data.system_prompt.as_deref();
            // A row that the run's chat template can't render can't have been trained on.
            let rendered = examples
                .iter()
                .flat_map(|one| renderer.render_as(one, system));
            let texts = rendered.map(|prompt| prompt.text);
            (format!("prompts of {}", suite.name), texts.collect())
        }
    };

    let frame = PromptFrame::new(config, &text);
    Ok(EvaluatedPrompts::new(
        &name,
        &frame,
        texts.iter().map(String::as_str),
    ))
}

fn training_overlap(
    suite: &Suite,
    prompts: Result<EvaluatedPrompts, EvalError>,
    run: Option<&Run>,
    adapters: &[(&String, Provenance)],
) -> Vec<String> {
    let prompts = match prompts {
        Ok(prompts) => prompts,
        Err(error) => {
            return vec![format!(
                "Whether the run trained on prompts of {} is unknown, because the suite can't be read \
                 like the run's dataset: {error}",
                suite.name
            )];
        }
    };
    let own = adapters.iter();
    let own = own.filter_map(|(name, adapter)| prompts.caveat(name, adapter));
    let inherited = run.and_then(|run| run.initial_adapter_caveat(&prompts));
    own.chain(inherited).collect()
}
