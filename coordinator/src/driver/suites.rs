//! Fits `eval.suites` into a run. Their prompts are further groups of each evaluation, after the held-out
//! ones, so the scheduler and the journal treat all of them alike.

use tina_base::RoundId;
use tina_data::Dataset;
use tina_run::journal::{Journal, JournalError, JournalWrite, ResumeState};

use super::PreparedRun;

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
