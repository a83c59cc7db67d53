//! Scores completions a second time: those whose scores are missing, and the controls that show
//! whether a reward is down. `failures` decides when.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::future::try_join_all;
use tina_base::threads;
use tina_data::Prompt;
use tina_model_files::Tokenizer;
use tina_results::{Completion, RewardValue};

use super::{Scorer, configured::ExternalScorer, input::ScoringInput};
use crate::{
    ScoringError,
    failures::{Failure, RetryPolicy},
};

/// A scored completion with its prompt.
#[derive(Clone, Debug)]
pub struct PromptedCompletion {
    pub completion: Arc<Completion>,
    pub prompt: Option<Arc<Prompt>>,
}

/// What a reward has scored before: one completion, or a whole step if the reward needs that.
#[derive(Clone, Debug)]
struct Control {
    score: f64,
    completions: Vec<PromptedCompletion>,
}

impl Control {
    /// Returns an error of the reward, if it now fails on all completions that had the highest score.
    /// During an outage it may still score the others, which didn't need its service.
    fn error_on_best(&self, rescored: &[Completion], reward: usize) -> Option<Failure> {
        let scores = self
            .completions
            .iter()
            .map(|one| one.completion.rewards[reward].value);
        let highest = scores.clone().flatten().reduce(f64::max)?;

        let mut failure = None;
        for (score, completion) in scores.zip(rescored) {
            if score != Some(highest) {
                continue;
            }
            if !completion.rewards[reward].is_error {
                return None;
            }
            failure = Some(Failure::new(completion, reward));
        }
        failure
    }
}

/// The control of each reward, by the reward's position in the config.
///
/// The control is the completion with the highest score. Many rewards give a malformed completion
/// their lowest score without calling their service, so such a control would hide an outage.
#[derive(Clone, Debug, Default)]
pub struct Controls(BTreeMap<usize, Control>);

impl Controls {
    /// Considers completions that were scored together.
    pub fn offer(&mut self, policies: &[RetryPolicy], scored: &[PromptedCompletion]) {
        for (reward, policy) in policies.iter().enumerate() {
            self.offer_for(reward, *policy, scored);
        }
    }

    pub(super) fn offer_for(
        &mut self,
        reward: usize,
        policy: RetryPolicy,
        scored: &[PromptedCompletion],
    ) {
        for one in scored {
            let value = one.completion.rewards.get(reward);
            let Some(score) = value.and_then(|value| value.value) else {
                continue;
            };
            if self.0.get(&reward).is_some_and(|best| best.score >= score) {
                continue;
            }
            let completions = match policy {
                RetryPolicy::PerCompletion => vec![one.clone()],
                // A reward that is never retried still needs a control for a reload.
                RetryPolicy::PerStep | RetryPolicy::Never => scored.to_vec(),
                RetryPolicy::Episodes => return,
            };
            self.0.insert(reward, Control { score, completions });
        }
    }

    pub(super) fn completions(&self, reward: usize) -> Option<&[PromptedCompletion]> {
        Some(&self.0.get(&reward)?.completions)
    }

    /// Lets any new score replace the present controls. A reward may have been edited since they
    /// were scored.
    pub fn mark_outdated(&mut self) {
        for control in self.0.values_mut() {
            control.score = f64::NEG_INFINITY;
        }
    }

    pub(super) fn mark_one_outdated(&mut self, reward: usize) {
        if let Some(control) = self.0.get_mut(&reward) {
            control.score = f64::NEG_INFINITY;
        }
    }
}

impl Scorer {
    /// Returns how each reward's missing scores are checked.
    pub fn retry_policies(&self) -> Vec<RetryPolicy> {
        // A script computes the totals itself, so a later score would change nothing.
        let has_caller = self.rules.iter().any(|rule| rule.is_computed_by_caller());
        let mut policies = Vec::new();
        for (at, rule) in self.rules.iter().enumerate() {
            let is_needed =
                rule.reward.weight != 0.0 || Some(at) == self.config.eval_reward_index();
            policies.push(if rule.external.is_none() || !is_needed || has_caller {
                RetryPolicy::Never
            } else if rule.step_program().is_some() {
                RetryPolicy::PerStep
            } else {
                RetryPolicy::PerCompletion
            });
        }
        policies
    }

    /// Notes that a reward gave a score before the run was resumed. Its first failures are then no
    /// sign of a wrong config.
    pub fn mark_working(&self, reward: usize) {
        match self.rules.get(reward).and_then(|one| one.external.as_ref()) {
            Some(ExternalScorer::Program(program)) => program.pool.mark_working(),
            Some(ExternalScorer::Judge(judge)) => judge.mark_working(),
            Some(ExternalScorer::Code(_)) | None => {}
        }
    }

    /// Computes the scores of `rewards` that the completions lack, and keeps all others. A reward for
    /// a whole step scores all of them again, because it may compare them.
    pub async fn retry(
        &self,
        tokenizer: Arc<Tokenizer>,
        held: Vec<PromptedCompletion>,
        rewards: &BTreeSet<usize>,
    ) -> Result<Vec<Completion>, ScoringError> {
        let scorer = self.clone();
        let mut pending =
            threads::run_blocking(move || scorer.with_inputs(&tokenizer, held)).await?;

        for &at in rewards {
            let rule = &self.rules[at];
            let mut missing = Vec::new();
            for (completion, input) in &mut pending {
                let value = &mut completion.rewards[at];
                if let Some(input) = input
                    && (value.value.is_none() || rule.step_program().is_some())
                {
                    missing.push((value, &*input));
                }
            }

            let before: Vec<RewardValue> =
                missing.iter().map(|(value, _)| (**value).clone()).collect();
            if let Some(judge) = rule.judge() {
                for (_, input) in &missing {
                    judge.forget(input.task(), &input.answer).await;
                }
            }
            let requests = missing.iter_mut();
            try_join_all(requests.map(|(value, input)| rule.score_externally(value, input)))
                .await?;
            let step = missing
                .iter_mut()
                .map(|(value, input)| (&mut **value, *input));
            rule.score_step(step.collect()).await?;

            // A reward may keep state or be rate-limited, so a retry must gain scores to replace any.
            let had = before.iter().filter(|value| value.value.is_some()).count();
            let has = missing
                .iter()
                .filter(|(value, _)| value.value.is_some())
                .count();
            if had > 0 && has <= had {
                for ((value, _), earlier) in missing.into_iter().zip(before) {
                    *value = earlier;
                }
            }
        }

        let mut completions: Vec<Completion> = pending.into_iter().map(|(one, _)| one).collect();
        completions.iter_mut().for_each(|one| self.set_total(one));
        Ok(completions)
    }

    /// Copies each completion, and builds its input for external scorers again. That is CPU-bound.
    fn with_inputs(
        &self,
        tokenizer: &Tokenizer,
        held: Vec<PromptedCompletion>,
    ) -> Vec<(Completion, Option<ScoringInput>)> {
        let mut pending = Vec::new();
        for PromptedCompletion { completion, prompt } in held {
            let mut copy = Completion::clone(&completion);
            let input = self.score_text(tokenizer, &mut copy, prompt.as_deref());
            copy.rewards.clone_from(&completion.rewards);
            pending.push((copy, input));
        }
        pending
    }

    /// Scores the controls of `rewards` again. The inner error is that of a reward that is down.
    pub async fn check_health(
        &self,
        tokenizer: Arc<Tokenizer>,
        controls: &Controls,
        rewards: &BTreeSet<usize>,
    ) -> Result<Result<(), Failure>, ScoringError> {
        for &reward in rewards {
            let Some(control) = controls.0.get(&reward) else {
                continue;
            };
            let mut completions = control.completions.clone();
            for one in &mut completions {
                Arc::make_mut(&mut one.completion).rewards[reward].value = None;
            }

            let only = BTreeSet::from([reward]);
            let mut scored = self.retry(tokenizer.clone(), completions, &only).await?;
            if let Some(failure) = control.error_on_best(&scored, reward) {
                return Ok(Err(failure));
            }
            scored.retain(|one| !one.rewards[reward].is_inapplicable);
            if scored.iter().all(|one| one.rewards[reward].value.is_none())
                && let Some(first) = scored.first()
            {
                return Ok(Err(Failure::new(first, reward)));
            }
        }
        Ok(Ok(()))
    }
}
