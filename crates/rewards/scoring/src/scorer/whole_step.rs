//! Computes the rewards that receive all completions of a step in one request: reward programs with
//! `per = "step"`, Python rewards that take a batch, and the Python functions of the run's caller.

use serde_json::json;
use tina_base::Purpose;
use tina_results::{Completion, RewardValue};
use tina_reward::RewardScore;

use super::{ConfiguredReward, Scorer, input::ScoringInput};
use crate::{CallerRewards, NeedsCaller, ScoringError, StepRequest};

/// The rewards of each completion so far, with the data that reward functions receive about it.
pub(super) type StepRewards<'a> = [(&'a mut Vec<RewardValue>, &'a ScoringInput)];

impl ConfiguredReward {
    /// Fills in this reward's values in one request, if its program scores whole steps.
    pub(super) async fn score_step(
        &self,
        mut step: Vec<(&mut RewardValue, &ScoringInput)>,
    ) -> Result<(), ScoringError> {
        let Some(program) = self.step_program() else {
            return Ok(());
        };
        step.retain(|(value, _)| !value.is_inapplicable);
        let (values, inputs): (Vec<_>, Vec<_>) = step.into_iter().unzip();
        let Some(request) = step_request(&inputs) else {
            return Ok(());
        };

        let responses = program
            .pool
            .request_batch(json!(request), inputs.len())
            .await?;
        for (value, response) in values.into_iter().zip(responses) {
            *value = self.value_from_program(response);
        }
        Ok(())
    }
}

impl Scorer {
    /// Fills in the rewards of programs that score a whole step. The completions must be ordered by
    /// group.
    pub(super) async fn score_step(&self, step: &mut StepRewards<'_>) -> Result<(), ScoringError> {
        for (at, rule) in self.rules.iter().enumerate() {
            if rule.is_computed_by_caller() && self.caller.is_none() {
                let reward = rule.name.to_string();
                return Err(NeedsCaller { reward }.into());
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
    ) -> Result<(), ScoringError> {
        let inputs: Vec<&ScoringInput> = inputs.iter().collect();
        let (Some(caller), Some(request)) = (&self.caller, step_request(&inputs)) else {
            return Ok(());
        };
        let scores = caller
            .rewards(request)
            .await
            .map_err(ScoringError::Caller)?;
        self.set_caller_rewards(completions, &scores)
    }

    /// Stores the values of the `caller` rewards and the totals in the completions.
    pub fn set_caller_rewards(
        &self,
        completions: &mut [Completion],
        scores: &CallerRewards,
    ) -> Result<(), ScoringError> {
        let rules = self.rules.iter().enumerate();
        let rules: Vec<_> = rules
            .filter(|(_, rule)| rule.is_computed_by_caller())
            .collect();
        let mut columns = scores.rewards.iter().chain([&scores.totals]);
        if scores.rewards.len() != rules.len() || columns.any(|one| one.len() != completions.len())
        {
            return Err(ScoringError::CallerRewardsShape {
                rewards: rules.len(),
                completions: completions.len(),
            });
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
            completion.is_scored = scores.totals[number].is_some();
            completion.reward = scores.totals[number].unwrap_or_default();
        }
        Ok(())
    }
}

/// Builds the request for a whole step, or returns `None` if there are no completions.
fn step_request(inputs: &[&ScoringInput]) -> Option<StepRequest> {
    let round = inputs.first()?.round;
    Some(StepRequest {
        step: round.step(),
        evaluation: round.purpose() == Purpose::Eval,
        completions: inputs.iter().map(|input| input.request.clone()).collect(),
    })
}
