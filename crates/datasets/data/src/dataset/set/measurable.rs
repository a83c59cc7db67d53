//! Pure distillation also trains on rows without a reference answer. A verifier can't measure those, so
//! they are never held out.

use tina_config::{RunConfig, SourceSection};

use crate::{DataError, prompts::packed::PackedPrompts};

/// The prompts whose completions `eval.reward` can measure. In any other kind of run, those are all.
pub(super) struct Measurable<'a> {
    config: &'a RunConfig,
    prompts: &'a PackedPrompts,
}

impl<'a> Measurable<'a> {
    pub(super) fn new(config: &'a RunConfig, prompts: &'a PackedPrompts) -> Self {
        Self { config, prompts }
    }

    pub(super) fn contains(&self, prompt: u32) -> bool {
        self.config.can_measure(self.prompts.reference(prompt))
    }

    /// Keeps the measurable prompts of `data.held_out_source`.
    pub(super) fn restrict_source(&self, prompts: &mut Vec<u32>) -> Result<(), DataError> {
        let had_any = !prompts.is_empty();
        prompts.retain(|prompt| self.contains(*prompt));
        if had_any && prompts.is_empty() && self.config.data.held_out > 0 {
            return Err(DataError::Other(
                "data.held_out_source: no row has a reference answer, so an evaluation could measure \
                 nothing; check data.answer_field, add a reward that needs none with weight = 0, or \
                 remove this key"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    /// Returns how many prompts of `pools` to hold out. Fails if a key depends on reference answers,
    /// and no row has one.
    pub(super) fn held_out_count(&self, pools: &[Vec<u32>]) -> Result<usize, DataError> {
        let (data, prompts) = (&self.config.data, || pools.iter().flatten());
        let count = prompts().filter(|prompt| self.contains(**prompt)).count();
        if count == prompts().count() {
            return Ok(data.held_out);
        }
        if count > 0 {
            return Ok(data.held_out.min(count));
        }

        if !["answer", ""].contains(&&*data.answer_field) {
            return Err(DataError::Other(format!(
                "data.answer_field: no row has a reference answer in {:?}; correct the name, or remove \
                 this key to distil without evaluations",
                data.answer_field
            )));
        }
        let names_fields = |source: &SourceSection| source.answer_field.is_some();
        if !data.answer_fields.is_empty() || data.sources.iter().any(names_fields) {
            return Err(DataError::Other(
                "data: no row has a reference answer in the fields that are named for it; correct their \
                 names, or remove those keys to distil without evaluations"
                    .to_owned(),
            ));
        }
        if !self.config.eval.suites.is_empty() {
            return Err(DataError::Other(
                "eval.suites: are evaluated along with the held-out examples, but no row has a reference \
                 answer; set data.held_out_source to a dataset with answers, or set eval.suites = []"
                    .to_owned(),
            ));
        }
        Ok(0)
    }
}
