//! Scores the completions of a recorded step again, after a reward has been edited.

use std::{collections::BTreeSet, sync::Arc};

use futures::future::try_join_all;
use tina_base::threads;
use tina_data::Prompt;
use tina_model_files::Tokenizer;
use tina_results::{Completion, Group};

use super::{Scorer, input::ScoringInput};
use crate::ScoringError;

/// A group of the journal, with its prompt as the dataset has it.
#[derive(Clone, Debug)]
pub struct RecordedGroup {
    pub prompt: Arc<Prompt>,
    pub completions: Group,
    /// This is false if dynamic sampling replaced the group.
    pub is_in_batch: bool,
}

impl Scorer {
    /// Returns the groups of a step with the rewards that training would give them now. The rewards at
    /// the positions `kept` aren't computed, and keep the recorded value of their name.
    ///
    /// # Errors
    /// Fails if a reward program or LLM judge is unusable.
    pub async fn rescore(
        &self,
        tokenizer: Arc<Tokenizer>,
        step: &[RecordedGroup],
        kept: &BTreeSet<usize>,
    ) -> Result<Vec<Group>, ScoringError> {
        let mut scored = self
            .rescore_each(tokenizer.clone(), step, kept)
            .await?
            .into_iter();

        let mut groups = Vec::new();
        for recorded in step {
            let count = recorded.completions.len();
            let mut group: Group = scored.by_ref().take(count).map(Arc::new).collect();
            let (finished, _) = if recorded.is_in_batch {
                let prompt = Some(recorded.prompt.clone());
                group = self.rank_group(&tokenizer, prompt, group).await?;
                self.finish_round(vec![group])
            } else {
                self.finish_replaced(vec![group])
            };
            groups.extend(finished);
        }
        Ok(groups)
    }

    /// Computes the rewards that don't compare a group's completions.
    async fn rescore_each(
        &self,
        tokenizer: Arc<Tokenizer>,
        step: &[RecordedGroup],
        kept: &BTreeSet<usize>,
    ) -> Result<Vec<Completion>, ScoringError> {
        let scorer = self.clone();
        let (step, own_kept) = (step.to_vec(), kept.clone());
        let mut pending =
            threads::run_blocking(move || scorer.rescore_builtin(&tokenizer, &step, &own_kept))
                .await?;

        for (at, rule) in self.rules.iter().enumerate() {
            if kept.contains(&at) {
                continue;
            }
            let mut values = Vec::new();
            for (completion, input) in &mut pending {
                if let Some(input) = input {
                    values.push((&mut completion.rewards[at], &*input));
                }
            }
            let requests = values.iter_mut();
            try_join_all(requests.map(|(value, input)| rule.score_externally(value, input)))
                .await?;
            rule.score_step(values).await?;
        }

        let mut completions: Vec<Completion> = pending.into_iter().map(|(one, _)| one).collect();
        completions.iter_mut().for_each(|one| self.set_total(one));
        Ok(completions)
    }

    fn rescore_builtin(
        &self,
        tokenizer: &Tokenizer,
        step: &[RecordedGroup],
        kept: &BTreeSet<usize>,
    ) -> Vec<(Completion, Option<ScoringInput>)> {
        let mut pending = Vec::new();
        for group in step {
            for recorded in &group.completions {
                let mut copy = Completion::clone(recorded);
                let input = self.score_text(tokenizer, &mut copy, Some(&group.prompt));
                for &at in kept {
                    let mut values = recorded.rewards.iter();
                    if let Some(value) = values.find(|value| value.name == self.rules[at].name) {
                        copy.rewards[at] = value.clone();
                    }
                }
                pending.push((copy, input));
            }
        }
        pending
    }
}
