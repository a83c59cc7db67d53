//! Fits `eval.suites` into a run. Their prompts are further groups of each evaluation, after the held-out
//! ones, so the scheduler and the journal treat all of them alike.

use tina_base::RoundId;
use tina_config::MAX_PROMPTS;
use tina_data::Dataset;
use tina_run::journal::{Journal, JournalError, JournalWrite, ResumeState};

use super::PreparedRun;

#[derive(Debug, thiserror::Error)]
pub enum SuitePlanError {
    #[error(
        "the longest prompt of {name} ({prompt} tokens) and a completion of {completion} tokens exceed the model's \
         context of {context} tokens; lower eval.max_tokens, or remove the suite"
    )]
    TooLong {
        name: String,
        prompt: usize,
        completion: u32,
        context: usize,
    },
    #[error(
        "an evaluation would have {0} prompts, and the maximum is {MAX_PROMPTS}; use smaller files"
    )]
    TooManyPrompts(usize),
    #[error(
        "a script evaluates only its own eval_dataset; remove this key, and use `tina eval RUN --suite`"
    )]
    WithCaller,
}

/// Checks that the run can sample its suites, and returns the tokens of their longest sequence.
pub(super) fn longest_sequence(prepared: &PreparedRun) -> Result<u32, SuitePlanError> {
    let suites = prepared.data.suites();
    if suites.is_empty() {
        return Ok(0);
    }
    if prepared.caller().is_some() {
        return Err(SuitePlanError::WithCaller);
    }
    if prepared.eval_groups() > MAX_PROMPTS as usize {
        return Err(SuitePlanError::TooManyPrompts(prepared.eval_groups()));
    }
    // An environment's tasks aren't prompts, and its episodes have their own limit.
    if prepared.config.has_environment() {
        return Ok(0);
    }

    let completion = prepared.config.eval_max_tokens();
    let context = prepared.text.config.max_positions;
    let mut longest = 0;
    for suite in suites {
        let lengths = suite.prompts.iter().map(|prompt| prompt.tokens.len());
        let prompt = lengths.max().unwrap_or(0);
        longest = longest.max(prompt + completion as usize);
        if longest > context {
            let name = suite.name.clone();
            return Err(SuitePlanError::TooLong {
                name,
                prompt,
                completion,
                context,
            });
        }
    }
    Ok(longest as u32)
}

/// Discards the completions of an interrupted evaluation if its prompts have changed, because their group
/// numbers now stand for other examples.
pub(super) async fn discard_changed_evaluation(
    prepared: &PreparedRun,
    journal: &Journal,
    resumed: &mut ResumeState,
) -> Result<(), JournalError> {
    let step = resumed.tail.last().map_or(0, |record| record.step);
    // A script may render its own prompts.
    if prepared.caller().is_some() || resumed.evals.iter().any(|eval| eval.step == step) {
        return Ok(());
    }
    let round = RoundId::eval(step);
    let stored = journal.read(move |reader| reader.prompts(round)).await?;
    if stored.is_empty() {
        return Ok(());
    }

    let planned = prepared.data.eval_prompts(prepared.config.eval_examples());
    let was = stored
        .iter()
        .map(|row| (&row.example_id, &row.tokens, &*row.reference));
    let is = planned
        .iter()
        .map(|one| (&one.id, &one.tokens, one.reference.text()));
    if !was.eq(is) {
        journal.write(JournalWrite::ForgetEvaluationSamples(step));
        resumed
            .restored
            .completions
            .retain(|one| one.id().group.round() != round);
    }
    Ok(())
}

/// Returns the suites' caveats, and how they differ from those of the run's earlier evaluations.
pub(super) fn warnings(data: &Dataset, resumed: &ResumeState) -> Vec<String> {
    let mut warnings = Vec::new();
    for suite in data.suites() {
        let name = &suite.name;
        let mut earlier = resumed.evals.iter().flat_map(|eval| &eval.suites);
        match earlier.rfind(|record| record.name == *name) {
            // Its caveats are already among the run's warnings.
            Some(record) if record.digest == suite.digest => continue,
            Some(_) => warnings.push(format!(
                "the suite {name} now has other prompts or reference answers, so its next results aren't \
                 comparable with the earlier ones"
            )),
            None if resumed.evals.is_empty() => {}
            None => warnings.push(format!(
                "the suite {name} is new, so its curves begin with the next evaluation; `tina eval RUN --suite` \
                 evaluates the adapters so far"
            )),
        }
        warnings.extend_from_slice(&suite.caveats);
    }
    warnings
}
