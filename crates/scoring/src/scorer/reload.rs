//! Starts the reward programs again with their edited code, and tries them before a run depends on them.

use std::{path::Path, slice, sync::Arc};

use futures::future::try_join_all;
use tina_base::threads;
use tina_config::RunConfig;
use tina_model_files::Tokenizer;
use tina_results::RewardValue;

use super::{Controls, PromptedCompletion, Scorer, input::ScoringInput};
use crate::{ProgramSnapshot, ScoringError};

impl Scorer {
    /// Returns a scorer with new processes. It shares this one's judges and sandboxes, and their costs.
    ///
    /// Each program must score its control without an error. One that has no control, because it has never
    /// given a score, must at least respond to `example`.
    pub async fn reload(
        &self,
        config: &RunConfig,
        snapshot: &ProgramSnapshot,
        logs: &Path,
        tokenizer: Arc<Tokenizer>,
        controls: &Controls,
        example: Option<PromptedCompletion>,
    ) -> Result<Self, ScoringError> {
        let rules = self.rules.iter().enumerate();
        let rules = rules.map(|(at, rule)| rule.restart(config, snapshot, at, logs));
        let scorer = Self {
            rules: rules.collect(),
            ..self.clone()
        };
        scorer.load_functions().await?;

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

            let values = scorer.try_program(at, &tokenizer, control).await?;
            if let Some(first) = values.first()
                && values.iter().all(|value| value.is_error)
            {
                return Err(ScoringError::FailsOnControl {
                    reward: rule.name.clone(),
                    reason: first.reason.clone().unwrap_or_default(),
                    end_of_log: program.pool.end_of_log(),
                });
            }
        }
        Ok(scorer)
    }

    /// Returns what the reward at the position `at` gives to those completions that it applies to.
    async fn try_program(
        &self,
        at: usize,
        tokenizer: &Arc<Tokenizer>,
        completions: &[PromptedCompletion],
    ) -> Result<Vec<RewardValue>, ScoringError> {
        let (scorer, tokenizer) = (self.clone(), tokenizer.clone());
        let completions = completions.to_vec();
        let decoding =
            threads::run_blocking(move || scorer.inputs_for(at, &tokenizer, completions));
        let mut pending = decoding.await?;

        let rule = &self.rules[at];
        let requests = pending.iter_mut();
        try_join_all(requests.map(|(value, input)| rule.score_externally(value, input))).await?;
        let step = pending.iter_mut().map(|(value, input)| (value, &*input));
        rule.score_step(step.collect()).await?;
        Ok(pending.into_iter().map(|(value, _)| value).collect())
    }

    fn inputs_for(
        &self,
        at: usize,
        tokenizer: &Tokenizer,
        completions: Vec<PromptedCompletion>,
    ) -> Vec<(RewardValue, ScoringInput)> {
        let mut pending = Vec::new();
        for PromptedCompletion { completion, prompt } in completions {
            let mut copy = Arc::unwrap_or_clone(completion);
            if let Some(input) = self.score_text(tokenizer, &mut copy, prompt.as_deref())
                && !copy.rewards[at].is_inapplicable
            {
                pending.push((copy.rewards.swap_remove(at), input));
            }
        }
        pending
    }
}
