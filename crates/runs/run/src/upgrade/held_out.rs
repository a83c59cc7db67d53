//! Runs from before 1c886022 don't store their held-out examples, so those come from the dataset.

use tina_data::Dataset;

use crate::open::{Run, RunError};

impl Run {
    /// Compares `data` with all that the run has: a digest, and its evaluations' prompts.
    pub(crate) fn has_other_held_out(&self, data: &Dataset) -> Result<bool, RunError> {
        let Some(journal) = self.journal() else {
            return Ok(false);
        };
        if journal.dataset_digest()? == data.digest() {
            return Ok(false);
        }
        let evaluated = self.evaluated_prompts()?;
        if evaluated.is_empty() {
            // The digest is that of the examples that `data.pass_rate` kept, so it never matches.
            return Ok(self.config().data.pass_rate.is_none());
        }
        let now = data.held_out(evaluated.len());
        let now = now
            .iter()
            .map(|prompt| (&prompt.tokens, prompt.reference.text()));
        Ok(!now.eq(evaluated.iter().map(|row| (&row.tokens, &*row.reference))))
    }
}
