//! Tells the user about a run's examples before it starts.

use tina_config::{Choices, RunConfig, scheme};
use tina_data::{Dataset, PromptFrame, ReferenceReport};
use tina_run::open::overlap::{EvaluatedPrompts, HELD_OUT};

use crate::{Inputs, PrepareError};

/// Says that the model of `source` is being opened, which may take long if it isn't a local one.
pub fn opening_note(source: &str) -> String {
    match scheme(source) {
        Some(_) => format!("opening the model {source} (downloaded first if necessary)"),
        None => format!("opening the model {source}"),
    }
}

/// Tells the user what the run trains on and how it is evaluated. Fails if the rewards can't score
/// the dataset's reference answers.
pub fn describe_data(
    config: &RunConfig,
    data: &Dataset,
    note: impl Fn(String),
) -> Result<(), PrepareError> {
    note(data.summary());
    missing_references(config, data).map(&note);
    for suite in data.suites() {
        let scorer = if suite.is_benchmark() {
            "the answer verifier"
        } else {
            "the run's reward (for a math benchmark, set eval.suite_prompt = \"paper\")"
        };
        let examples = tina_results::words::count(suite.prompts.len() as u64, "example");
        note(format!(
            "suite {}: {examples}, scored by {scorer}",
            suite.name
        ));
    }
    if config.sft.source.is_some() && !config.has_sft() {
        note("sft.source isn't used, because sft.steps is 0".to_owned());
    } else if !config.sft.filter.is_empty() && !config.has_sft() {
        note("sft.filter isn't used, because sft.steps is 0".to_owned());
    }

    match ReferenceReport::new(config, data, false).error_message() {
        // SFT trains without rewards, so only its evaluations are affected.
        Some(message) if config.is_sft_only() => {
            note(format!("evaluations will say little, because {message}"))
        }
        Some(report) => return Err(PrepareError::UnusableReferences { report }),
        None => {}
    }

    for row in data.report().first_bad() {
        note(format!("skipped: {row}"));
    }
    Ok(())
}

/// Says what evaluations measure if several rewards could mean that an answer is correct.
pub(crate) fn rival_notes(config: &RunConfig) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(question) = config.eval_reward_question() {
        notes.push(format!(
            "evaluations measure the sum of the rewards, and no accuracy unless one of them returns `acc`; {question}"
        ));
    }

    let rivals = config.rivals_beside_eval_reward();
    if !rivals.is_empty() {
        notes.push(format!(
            "where eval.reward doesn't apply, a completion counts as correct only if all of {} give it 1; name \
             the one that checks the answer in eval.reward instead",
            rivals.join(", ")
        ));
    }
    notes
}

/// Says which reward counts as correctness, unless that is clear or the user has chosen it.
pub fn describe_eval_reward(config: &RunConfig, choices: &Choices, note: impl Fn(String)) {
    rival_notes(config).into_iter().for_each(&note);
    let Some(name) = config.doubtful_eval_reward() else {
        return;
    };
    if choices.contains("eval.reward") {
        return;
    }

    if config.eval_examples() > 0 {
        note(format!(
            "evaluations count a completion as correct if the reward {name:?} gives it 1; if that \
             doesn't check the answer, set eval.reward to a reward that does"
        ));
    }
    if config.explores() {
        note(format!(
            "exploration measures success by the reward {name:?} alone; eval.reward selects another"
        ));
    }
}

/// Says what pure distillation does with the examples that have no reference answer.
fn missing_references(config: &RunConfig, data: &Dataset) -> Option<String> {
    if config.can_measure("") {
        return None;
    }
    let bare = data
        .train()
        .filter(|prompt| prompt.reference.text().is_empty());
    let (bare, all) = (bare.count(), data.train_len());
    if bare == all && data.held_out_len() == 0 {
        return Some(
            "no example has a reference answer, so nothing is evaluated, and only the divergence from the \
             teacher is measured; for an accuracy, set data.held_out_source to a dataset with answers, or \
             add a [[reward]] with weight = 0 that needs none"
                .to_owned(),
        );
    }
    (bare > 0).then(|| {
        format!(
            "{bare} of the {all} training examples have no reference answer; they are trained on, and \
             left out of the accuracy"
        )
    })
}

/// Warns if the adapter of `lora.init_from` was trained on the run's held-out examples.
pub fn inherited_overlap(inputs: &Inputs) -> Option<String> {
    let Inputs {
        config,
        text,
        data,
        record,
    } = inputs;
    let held_out = data.held_out(config.eval_examples());
    let texts = held_out.iter().map(|prompt| &*prompt.text);
    let prompts = EvaluatedPrompts::new(HELD_OUT, &PromptFrame::new(config, text), texts);
    prompts.initial_adapter_caveat(record.origin.initial_adapter.as_ref())
}
