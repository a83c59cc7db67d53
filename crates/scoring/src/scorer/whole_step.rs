//! Computes the rewards that receive all completions of a step in one request: reward programs with
//! `per = "step"`, Python rewards that take a batch, and the Python functions of the run's caller.

use serde_json::{Value, json};
use tina_results::{Completion, RewardValue};
use tina_reward::RewardScore;

use super::{ConfiguredReward, Scorer, input::ScoringInput};
use crate::{
    caller::{CallerReply, CallerRewards},
    programs::ProgramFailed,
};

/// The rewards of each completion so far, with the data that reward functions receive about it.
pub(super) type StepRewards<'a> = [(&'a mut Vec<RewardValue>, &'a ScoringInput)];

/// Returns the error message for a `caller` reward in a command that has no caller.
pub fn needs_caller(name: &str) -> String {
    format!(
        "the reward {name:?} is a function in the Python script that started this run, so only that \
         script can compute it; use trainer.train(resume_from_checkpoint=True) or trainer.evaluate()"
    )
}

impl ConfiguredReward {
    /// Fills in this reward's values in one request, if its program scores whole steps.
    pub(super) async fn score_step(
        &self,
        mut step: Vec<(&mut RewardValue, &ScoringInput)>,
    ) -> Result<(), ProgramFailed> {
        let Some(program) = self.step_program() else {
            return Ok(());
        };
        step.retain(|(value, _)| !value.is_inapplicable);
        let (values, inputs): (Vec<_>, Vec<_>) = step.into_iter().unzip();
        let Some(request) = step_request(&inputs) else {
            return Ok(());
        };

        let responses = program.pool.request_batch(request, inputs.len()).await?;
        for (value, response) in values.into_iter().zip(responses) {
            *value = self.value_from_program(response);
        }
        Ok(())
    }
}

impl Scorer {
    /// Fills in the rewards of programs that score a whole step. The completions must be ordered by
    /// group.
    pub(super) async fn score_step(&self, step: &mut StepRewards<'_>) -> Result<(), ProgramFailed> {
        for (at, rule) in self.rules.iter().enumerate() {
            if rule.is_computed_by_caller() && self.caller.is_none() {
                return Err(ProgramFailed(needs_caller(&rule.name)));
            }
            let values = step.iter_mut();
            let values = values.map(|(rewards, input)| (&mut rewards[at], *input));
            rule.score_step(values.collect()).await?;
        }
        Ok(())
    }

    /// Requests all `caller` rewards at once, so that the caller can run asynchronous reward
    /// functions concurrently.
    pub(super) async fn score_by_caller(
        &self,
        completions: &mut [Completion],
        inputs: &[ScoringInput],
    ) -> Result<(), ProgramFailed> {
        let inputs: Vec<&ScoringInput> = inputs.iter().collect();
        let (Some(caller), Some(mut request)) = (&self.caller, step_request(&inputs)) else {
            return Ok(());
        };
        request["event"] = "score".into();
        match caller.request(request).await {
            CallerReply::Rewards(scores) => self.set_caller_rewards(completions, &scores),
            _ => Err(ProgramFailed(
                "the caller must answer `score` with `rewards`".to_owned(),
            )),
        }
    }

    /// Stores the values of the `caller` rewards and the totals in the completions.
    pub fn set_caller_rewards(
        &self,
        completions: &mut [Completion],
        scores: &CallerRewards,
    ) -> Result<(), ProgramFailed> {
        let rules = self.rules.iter().enumerate();
        let rules: Vec<_> = rules
            .filter(|(_, rule)| rule.is_computed_by_caller())
            .collect();
        let mut columns = scores.rewards.iter().chain([&scores.totals]);
        if scores.rewards.len() != rules.len() || columns.any(|one| one.len() != completions.len())
        {
            let (rules, completions) = (rules.len(), completions.len());
            return Err(ProgramFailed(format!(
                "the caller must return {rules} lists of {completions} rewards each"
            )));
        }
        let unscored = || RewardScore::Unscored("the function returned None".to_owned());
        for (number, completion) in completions.iter_mut().enumerate() {
            completion
                .rewards
                .resize_with(self.rules.len(), RewardValue::default);
            for ((at, rule), column) in rules.iter().zip(&scores.rewards) {
                let score = column[number].map_or_else(unscored, RewardScore::Scored);
                completion.rewards[*at] = rule.value(score.into());
            }
            completion.correct = self.total(&completion.rewards).correct;
            completion.judged = scores.totals[number].is_some();
            completion.reward = scores.totals[number].unwrap_or_default();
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
