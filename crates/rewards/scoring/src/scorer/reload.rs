//! Starts the reward programs again with their edited code, and tries them before a run depends on them.

use std::{path::Path, slice, sync::Arc};

use futures::future::try_join_all;
use tina_base::threads;
use tina_config::RunConfig;
use tina_model_files::Tokenizer;

use super::{Controls, PromptedCompletion, Scorer, input::ScoringInput};
use crate::{ProgramSnapshot, ScoringError};

impl Scorer {
    /// Returns a scorer with new processes. It shares this one's judges and sandboxes, and their costs.
    ///
    /// Each program must score its control without an error. One that has no control, because it has never
    /// given a score, must at least respond to `example`. `controls` get the new scores, so that a completion
    /// which needs the program's service isn't replaced by one that doesn't.
    pub async fn reload(
        &self,
        config: &RunConfig,
        snapshot: &ProgramSnapshot,
        logs: &Path,
        tokenizer: Arc<Tokenizer>,
        controls: &mut Controls,
        example: Option<PromptedCompletion>,
    ) -> Result<Self, ScoringError> {
        let rules = self.rules.iter().enumerate();
        let rules = rules.map(|(at, rule)| rule.restart(config, snapshot, at, logs));
        let scorer = Self {
            rules: rules.collect(),
            ..self.clone()
        };
        scorer.load_functions().await?;
        let policies = scorer.retry_policies();

        for (at, rule) in scorer.rules.iter().enumerate() {
            let Some(program) = rule.program() else {
                continue;
            };
            let Some(control) = controls.completions(at) else {
                if let Some(example) = &example {
                    let example = slice::from_ref(example);
                    scorer.try_program(at, &tokenizer, example).await?;
                }
                continue;
            };

            let rescored = scorer.try_program(at, &tokenizer, control).await?;
            let mut values = rescored.iter().map(|one| &one.completion.rewards[at]);
            if let Some(first) = values.clone().next()
                && values.all(|value| value.is_error)
            {
                return Err(ScoringError::FailsOnControl {
                    reward: rule.name.clone(),
                    reason: first.reason.clone().unwrap_or_default(),
                    end_of_log: program.pool.end_of_log(),
                });
            }
            controls.mark_one_outdated(at);
            controls.offer_for(at, policies[at], &rescored);
        }
        Ok(scorer)
    }

    /// Returns the completions that the reward at the position `at` applies to, with its new scores.
    async fn try_program(
        &self,
        at: usize,
        tokenizer: &Arc<Tokenizer>,
        completions: &[PromptedCompletion],
    ) -> Result<Vec<PromptedCompletion>, ScoringError> {
        let (scorer, tokenizer) = (self.clone(), tokenizer.clone());
        let completions = completions.to_vec();
        let decoding =
            threads::run_blocking(move || scorer.inputs_for(at, &tokenizer, completions));
        let mut pending = decoding.await?;

        let rule = &self.rules[at];
        let mut step = Vec::with_capacity(pending.len());
        for (one, input) in &mut pending {
            step.push((&mut Arc::make_mut(&mut one.completion).rewards[at], &*input));
        }
        let requests = step.iter_mut();
        try_join_all(requests.map(|(value, input)| rule.score_externally(value, input))).await?;
        rule.score_step(step).await?;
        Ok(pending.into_iter().map(|(one, _)| one).collect())
    }

    fn inputs_for(
        &self,
        at: usize,
        tokenizer: &Tokenizer,
        completions: Vec<PromptedCompletion>,
    ) -> Vec<(PromptedCompletion, ScoringInput)> {
        let mut pending = Vec::new();
        for PromptedCompletion { completion, prompt } in completions {
            let mut copy = Arc::unwrap_or_clone(completion);
            if let Some(input) = self.score_text(tokenizer, &mut copy, prompt.as_deref())
                && !copy.rewards[at].is_inapplicable
            {
                let completion = Arc::new(copy);
                pending.push((PromptedCompletion { completion, prompt }, input));
            }
        }
        pending
    }
}
