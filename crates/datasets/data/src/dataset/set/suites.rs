//! The suites of `eval.suites`, whose prompts follow the held-out ones in each evaluation.

use std::{collections::HashSet, sync::Arc};

use tina_config::RunConfig;
use tina_model_files::TextModel;

use super::{Dataset, key};
use crate::{
    DataError,
    prompts::prompt::Prompt,
    suites::{LoadedSuite, RenderedSuite, Suite, SuiteError, SuiteFinder},
};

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

    /// Counts those of `prompts` that the run trains on, or that its adapter has been trained on.
    fn count_in_training(&self, prompts: &[Prompt]) -> usize {
        let numbers = self.train.iter().flatten().chain(&self.sft.prompts);
        let trained: HashSet<u64> = numbers.map(|at| key(&self.prompts.tokens(*at))).collect();
        let is_trained = |prompt: &&Prompt| {
            trained.contains(&key(&prompt.tokens))
                || self.separation.was_trained(&self.frame, &prompt.text)
        };
        prompts.iter().filter(is_trained).count()
    }
}

impl LoadedSuite {
    /// Loads `eval.suites` for a run that trains on `data`. `base_model` must still have its own chat
    /// template.
    fn load_all(
        config: &RunConfig,
        base_model: &TextModel,
        data: &Dataset,
    ) -> Result<Vec<Self>, DataError> {
        let mut loaded = Vec::new();
        for mut suite in SuiteFinder::for_training(config).find_all(&config.eval.suites)? {
            suite.accepts_doubts = !data.options.refuses_doubtful_escapes;
            suite.whole_rows = data.options.whole_rows;
            loaded.push(Self::load(&suite, config, base_model, data)?);
        }
        Ok(loaded)
    }

    fn load(
        suite: &Suite,
        config: &RunConfig,
        base_model: &TextModel,
        data: &Dataset,
    ) -> Result<Self, DataError> {
        let name = suite.name.clone();
        if suite.is_benchmark() && config.has_environment() {
            return Err(SuiteError::WithEnvironment.in_suite(&name));
        }
        let RenderedSuite {
            mut prompts,
            mut caveats,
            ..
        } = suite.render(config, base_model, usize::MAX)?;
        for prompt in &mut prompts {
            prompt.id = format!("{name}/{}", prompt.id);
        }

        // A suite that the run's templates can't render has no prompt in common with the training set.
        let as_in_training = suite
            .as_in_training()
            .render(config, base_model, usize::MAX);
        let seen = as_in_training.map_or(0, |rendered| data.count_in_training(&rendered.prompts));
        // A run that adds such a suite is refused, but one that has begun with it goes on.
        if seen > 0 {
            caveats.push(format!(
                "The training set has {seen} of the {} prompts of {name}, so its results are optimistic.",
                prompts.len()
            ));
        }
        let is_constrained = !config.grammar().is_empty()
            || config.data.constraint_field.is_some()
            || config.sampling.tool_schemas;
        if is_constrained && !config.has_environment() {
            caveats.push(format!("{name} is sampled without constrained decoding."));
        }

        Ok(Self {
            name,
            digest: Dataset::to_evaluate(&prompts).digest(),
            prompts: prompts.into_iter().map(Arc::new).collect(),
            trained: seen,
            caveats,
        })
    }
}
