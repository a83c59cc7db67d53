//! Returns a run's dataset and its held-out examples, which don't follow later changes to the dataset.

use std::sync::Arc;

use tina_data::{Dataset, ProgressCallback, Prompt, PromptRenderer, prompts_from_json};

use crate::{
    examples::{self, EarlierExamples},
    folder::EXAMPLES_FILE,
    journal::{JournalError, JournalReader, PromptRow},
    open::{Origin, Run, RunError, origin::damaged},
};

impl Run {
    /// Returns the run's stored examples, or the dataset as it is now if the user has changed it.
    pub fn dataset(
        &self,
        renderer: &PromptRenderer<'_>,
        note: &ProgressCallback<'_>,
    ) -> Result<Dataset, RunError> {
        let digest = self.journal().map(JournalReader::dataset_digest);
        let digest = digest.transpose()?;
        let file = self.folder.join(EXAMPLES_FILE);
        let earlier = EarlierExamples {
            file: Some(&file),
            digest: digest.as_deref(),
        };
        let separation = Origin::separation(self.origin.as_ref());
        Ok(examples::load(
            &self.config,
            renderer,
            note,
            earlier,
            &separation,
        )?)
    }

    /// Returns the examples that the run held out. If the user's settings select others, they come
    /// from the dataset, and the run may have trained on them.
    pub fn held_out(
        &self,
        renderer: &PromptRenderer<'_>,
        note: &ProgressCallback<'_>,
    ) -> Result<Vec<Arc<Prompt>>, RunError> {
        if let Some(stored) = self.stored_held_out()? {
            return Ok(stored);
        }
        let data = self.dataset(renderer, note)?;
        if self.has_own_split && self.has_other_held_out(&data)? {
            return Err(self.error(
                "the dataset or its prompts have changed, so its held-out examples are no longer the run's. \
                 This run has no copy of them: restore the dataset, or evaluate on a \
                 file with --suite",
            ));
        }
        Ok(data.held_out(usize::MAX))
    }

    /// Returns `None` if the run stored none, or if the user's settings select others.
    pub fn stored_held_out(&self) -> Result<Option<Vec<Arc<Prompt>>>, RunError> {
        let (Some(journal), true) = (&self.journal, self.has_own_split) else {
            return Ok(None);
        };
        let stored = journal.held_out()?.map(|json| prompts_from_json(&json));
        stored.transpose().map_err(damaged)
    }

    /// Returns the prompts of the run's latest evaluation, which are the first held-out ones.
    pub fn evaluated_prompts(&self) -> Result<Vec<PromptRow>, JournalError> {
        let Some(journal) = &self.journal else {
            return Ok(Vec::new());
        };
        match journal.evals()?.pop() {
            Some(eval) => journal.held_out_prompts(&eval),
            None => Ok(Vec::new()),
        }
    }
}
