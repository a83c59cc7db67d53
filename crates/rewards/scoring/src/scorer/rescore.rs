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
    /// The rewards at these positions aren't computed, and keep the recorded value of their name.
    pub kept: BTreeSet<usize>,
}

impl Scorer {
    /// Returns the groups of a step with the rewards that training would give them now.
    ///
    /// # Errors
    /// Fails if a reward program or LLM judge is unusable.
    pub async fn rescore(
        &self,
        tokenizer: Arc<Tokenizer>,
        step: &[RecordedGroup],
    ) -> Result<Vec<Group>, ScoringError> {
        let mut scored = self
            .rescore_each(tokenizer.clone(), step)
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
    ) -> Result<Vec<Completion>, ScoringError> {
        let scorer = self.clone();
        let own_step = step.to_vec();
        let mut pending =
            threads::run_blocking(move || scorer.rescore_builtin(&tokenizer, &own_step)).await?;

        for (at, rule) in self.rules.iter().enumerate() {
            let mut values = Vec::new();
            let groups = step
                .iter()
                .flat_map(|group| std::iter::repeat_n(group, group.completions.len()));
            for ((completion, input), group) in pending.iter_mut().zip(groups) {
                if let Some(input) = input
                    && !group.kept.contains(&at)
                {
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
    ) -> Vec<(Completion, Option<ScoringInput>)> {
        let mut pending = Vec::new();
        for group in step {
            for recorded in &group.completions {
                let mut copy = Completion::clone(recorded);
                let input = self.score_text(tokenizer, &mut copy, Some(&group.prompt));
                for &at in &group.kept {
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
