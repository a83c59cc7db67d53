//! The suites of `eval.suites`, whose prompts follow the held-out ones in each evaluation.

use std::{collections::HashSet, sync::Arc};

use tina_config::RunConfig;
use tina_model_files::TextModel;

use super::{Dataset, Prompt, key};
use crate::{DataError, suites::LoadedSuite};

impl Dataset {
    /// Loads `eval.suites`. `base_model` must still have its own chat template.
    pub fn with_suites(
        mut self,
        config: &RunConfig,
        base_model: &TextModel,
    ) -> Result<Self, DataError> {
        self.suites = LoadedSuite::load_all(config, base_model, &self)?;
        Ok(self)
    }

    pub fn suites(&self) -> &[LoadedSuite] {
        &self.suites
    }

    /// Returns the number of prompts in all suites.
    pub fn suites_len(&self) -> usize {
        self.suites.iter().map(|suite| suite.prompts.len()).sum()
    }

    /// Returns the prompts of an evaluation that has `held_out` of the held-out examples.
    pub fn eval_prompts(&self, held_out: usize) -> Vec<Arc<Prompt>> {
        let mut prompts = self.held_out(held_out);
        for suite in &self.suites {
            prompts.extend_from_slice(&suite.prompts);
        }
        prompts
    }

    /// Counts those of `prompts` that the training set or the SFT dataset has too.
    pub(crate) fn count_in_training(&self, prompts: &[Prompt]) -> usize {
        let numbers = self.train.iter().flatten().chain(&self.sft.prompts);
        let trained: HashSet<u64> = numbers.map(|at| key(&self.prompts.tokens(*at))).collect();
        prompts
            .iter()
            .filter(|one| trained.contains(&key(&one.tokens)))
            .count()
    }
}
