//! Computes the rewards that receive all completions of a step in one request: reward programs with
//! `per = "step"`, and the Python functions of the run's caller.

use serde_json::{Value, json};
use tina_reward::{RewardKind, RewardScore};
use tina_run_state::RewardValue;

use super::{ExternalScorer, Scorer, input::ScoringInput};
use crate::programs::ProgramFailed;

/// The rewards of each completion so far, with the data that reward functions receive about it.
pub(super) type StepRewards<'a> = [(&'a mut Vec<RewardValue>, &'a ScoringInput)];

/// Returns the error message for a `caller` reward in a command that has no caller.
pub(crate) fn needs_caller(name: &str) -> String {
    format!(
        "the reward {name:?} is a function in the Python script that started this run, so only that \
         script can compute it; use trainer.train(resume_from_checkpoint=True) or trainer.evaluate()"
    )
}

impl Scorer {
    /// Fills in the rewards that score a whole step. The completions must be ordered by group.
    pub(super) async fn score_step(&self, step: &mut StepRewards<'_>) -> Result<(), ProgramFailed> {
        for (at, rule) in self.rules.iter().enumerate() {
            let Some(ExternalScorer::StepProgram(program)) = &rule.external else {
                continue;
            };
            let applying = step.iter_mut();
            let applying = applying.filter(|(rewards, _)| !rewards[at].is_inapplicable);
            let (values, inputs): (Vec<_>, Vec<&ScoringInput>) = applying
                .map(|(rewards, input)| (&mut rewards[at], *input))
                .unzip();
            let Some(request) = step_request(&inputs) else {
                continue;
            };
            let responses = program.request_batch(request, inputs.len()).await?;
            for (value, response) in values.into_iter().zip(responses) {
                *value = rule.value_from_program(response);
            }
        }
        self.score_by_caller(step).await
    }

    /// Requests all `caller` rewards at once, so that the caller can run asynchronous reward
    /// functions concurrently.
    async fn score_by_caller(&self, step: &mut StepRewards<'_>) -> Result<(), ProgramFailed> {
        let rules = self.rules.iter().enumerate();
        let rules = rules.filter(|(_, rule)| matches!(rule.reward.kind, RewardKind::Caller(_)));
        let rules: Vec<_> = rules.collect();
        let inputs: Vec<&ScoringInput> = step.iter().map(|(_, input)| *input).collect();
        let (Some((_, first)), Some(request)) = (rules.first(), step_request(&inputs)) else {
            return Ok(());
        };
        let Some(caller) = &self.caller else {
            return Err(ProgramFailed(needs_caller(&first.name)));
        };
        let columns = caller.score(request).await;
        if columns.len() != rules.len() || columns.iter().any(|one| one.len() != step.len()) {
            let (rules, completions) = (rules.len(), step.len());
            return Err(ProgramFailed(format!(
                "the caller must return {rules} lists of {completions} rewards each"
            )));
        }
        for ((at, rule), column) in rules.into_iter().zip(columns) {
            for ((rewards, _), value) in step.iter_mut().zip(column) {
                let unscored = || RewardScore::Unscored("the function returned None".to_owned());
                rewards[at] = rule.value(value.map_or_else(unscored, RewardScore::Scored).into());
            }
        }
        Ok(())
    }
}

/// Builds the request for a whole step, or returns `None` if there are no completions.
fn step_request(inputs: &[&ScoringInput]) -> Option<Value> {
    let first = &inputs.first()?.request;
    let completions: Vec<&Value> = inputs.iter().map(|input| &input.request).collect();
    Some(json!({
        "step": first["step"],
        "evaluation": first["evaluation"],
        "completions": completions,
    }))
}
