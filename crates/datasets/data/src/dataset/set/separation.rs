//! Keeps what a run is evaluated on apart from what its adapter is, or has been, trained on.

use std::collections::HashSet;

use rayon::prelude::*;
use serde::{Deserialize, Serialize};
use tina_config::RunConfig;
use tina_model_files::TextModel;
use tina_reward::task::TaskName;

use crate::{
    DataError, PromptFrame, PromptHash, PromptRenderer, PromptSet,
    prompts::{near_duplicates::normalized_text, packed::PackedPrompts},
    suites::{Suite, SuiteFinder},
};

/// What the split of a dataset must know beyond the dataset. A run stores this as JSON with these
/// field names, so that it is resumed with the same split.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Separation {
    /// Whether a config without `data.task` trains on the near-duplicates of held-out examples.
    pub keeps_near_duplicates: bool,
    /// The questions or whole prompts that the adapter has been trained on. They are never held out.
    pub trained: PromptSet,
    /// The normalized questions of `eval.suites`. They are never trained on.
    pub suites: PromptSet,
}

impl Separation {
    /// Adds the questions of `eval.suites`. `base_model` must still have its own chat template.
    pub fn add_suites(
        &mut self,
        config: &RunConfig,
        base_model: &TextModel,
    ) -> Result<(), DataError> {
        for suite in SuiteFinder::for_training(config).find_all(&config.eval.suites)? {
            let current = suite.as_in_training();
            // A fork may have inherited rules that read what a new run refuses.
            let mut earlier = current.clone();
            (earlier.whole_rows, earlier.accepts_doubts) = (false, true);
            let render = |suite: &Suite| suite.render(config, base_model, usize::MAX);
            // A suite that the run's templates can't render has no prompt in common with its dataset.
            let Ok(rendered) = render(&current).or_else(|_| render(&earlier)) else {
                continue;
            };
            let frame = PromptRenderer::new(config, &mut base_model.clone())?.frame(config);
            let prompts = rendered.prompts.iter();
            self.suites
                .extend(prompts.map(|prompt| suite_hash(&frame, &prompt.text)));
        }
        Ok(())
    }

    /// Returns whether the prompts of `config` are compared with those of other runs and of suites.
    /// The prompt of a document is only its first word, which tells nothing.
    pub fn applies_to(config: &RunConfig) -> bool {
        config.data.deduplicate && config.data.task != Some(TaskName::Document)
    }

    pub(super) fn drops_near_duplicates(&self, config: &RunConfig) -> bool {
        config.data.deduplicate && (config.data.task.is_some() || !self.keeps_near_duplicates)
    }

    fn is_in_suite(&self, frame: &PromptFrame, prompt: &str) -> bool {
        let mut questions = frame.question_after_any_system(prompt).into_iter();
        self.suites.contains(suite_hash(frame, prompt))
            || questions.any(|text| {
                self.suites
                    .contains(PromptHash::new(&normalized_text(text)))
            })
    }

    pub(super) fn was_trained(&self, frame: &PromptFrame, prompt: &str) -> bool {
        let texts = [frame.question(prompt), prompt].into_iter();
        let mut texts = texts.chain(frame.question_after_any_system(prompt));
        texts.any(|text| self.trained.contains(PromptHash::new(text)))
    }
}

fn suite_hash(frame: &PromptFrame, prompt: &str) -> PromptHash {
    PromptHash::new(&normalized_text(frame.question(prompt)))
}

/// The prompts of one dataset that a [`Separation`] names.
pub(super) struct Overlap<'a> {
    near_keys: &'a [u64],
    /// The near keys of the prompts that have been trained on.
    trained: HashSet<u64>,
    in_suites: HashSet<u32>,
    /// A run's copy must have these prompts, or a resume wouldn't find them again.
    pub(super) prompts: Vec<u32>,
}

impl<'a> Overlap<'a> {
    pub(super) fn find(
        config: &RunConfig,
        separation: &Separation,
        frame: &PromptFrame,
        packed: &PackedPrompts,
        near_keys: &'a [u64],
    ) -> Self {
        let find = |set: &PromptSet, is_match: &(dyn Fn(&str) -> bool + Sync)| -> Vec<u32> {
            if set.is_empty() || !Separation::applies_to(config) {
                return Vec::new();
            }
            let all = (0..near_keys.len() as u32).into_par_iter();
            all.filter(|at| is_match(&packed.text(*at))).collect()
        };
        let trained = find(&separation.trained, &|text| {
            separation.was_trained(frame, text)
        });
        let in_suites = find(&separation.suites, &|text| {
            separation.is_in_suite(frame, text)
        });

        Self {
            near_keys,
            trained: trained.iter().map(|at| near_keys[*at as usize]).collect(),
            in_suites: in_suites.iter().copied().collect(),
            prompts: [trained, in_suites].concat(),
        }
    }

    /// Returns whether the prompt, or a near-duplicate of it, has been trained on.
    pub(super) fn was_trained(&self, prompt: u32) -> bool {
        self.trained.contains(&self.near_keys[prompt as usize])
    }

    /// Removes the prompts that a suite has too, and returns their number.
    pub(super) fn remove_suites(&self, prompts: &mut Vec<u32>) -> usize {
        let before = prompts.len();
        prompts.retain(|at| !self.in_suites.contains(at));
        before - prompts.len()
    }
}
