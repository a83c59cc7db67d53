//! Loads a run's examples so that it is never evaluated on what its adapter is, or has been, trained on.

use std::path::Path;

use tina_base::RoundId;
use tina_config::RunConfig;
use tina_data::{Dataset, ProgressCallback, PromptHash, PromptRenderer, Separation};
use tina_model::TextModel;
use tina_run::{
    examples::{self, EarlierExamples},
    folder::JOURNAL_FILE,
    journal::JournalReader,
    open::Origin,
};

use crate::{EarlierStart, PrepareError};

/// A suite that a start adds, although the adapter is or has been trained on some of its prompts.
#[derive(Debug, thiserror::Error)]
#[error(
    "eval.suites: the adapter is, or has been, trained on {trained} of the {total} prompts of {name}, so \
     its results there would be optimistic. Remove the suite, or start a new run with it from the base \
     model, which leaves those prompts out of training"
)]
pub struct TrainedSuite {
    name: String,
    trained: usize,
    total: usize,
}

pub(crate) struct ExampleLoader<'a> {
    pub(crate) config: &'a RunConfig,
    pub(crate) earlier: &'a EarlierStart,
    /// This must still have its own chat template.
    pub(crate) base_model: &'a TextModel,
    pub(crate) renderer: &'a PromptRenderer<'a>,
}

impl ExampleLoader<'_> {
    pub(crate) fn load(&self, note: &ProgressCallback<'_>) -> Result<Dataset, PrepareError> {
        let earlier = self.earlier;
        if earlier.dataset_digest.is_none() {
            let mut separation = examples::initial_separation(self.config)?;
            separation.add_suites(self.config, self.base_model)?;
            return self.load_with(&separation, note);
        }

        let kept = Origin::separation(earlier.origin.as_ref());
        if !earlier.is_of_parent {
            return self.load_with(&kept, note);
        }
        // A parent's split may overlap, and a fork that continues on the same examples keeps it.
        if kept.keeps_near_duplicates
            && !adds_suites(self.config, earlier)
            && let Ok(data) = self.load_with(&kept, note)
            && self.has_parents_examples(&data)
        {
            return Ok(data);
        }
        self.load_with(&self.for_fork(kept)?, note)
    }

    fn load_with(
        &self,
        separation: &Separation,
        note: &ProgressCallback<'_>,
    ) -> Result<Dataset, PrepareError> {
        let begun_with = EarlierExamples {
            file: self.earlier.examples_file.as_deref(),
            digest: self.earlier.dataset_digest.as_deref(),
        };
        let loaded = examples::load(self.config, self.renderer, note, begun_with, separation);
        Ok(loaded.map_err(|error| error.with_model_mismatch(self.config, self.base_model))?)
    }

    fn has_parents_examples(&self, data: &Dataset) -> bool {
        // The digest of a run with `data.pass_rate` is that of the examples that the filter has kept.
        let is_filtered_alike = |parent: &RunConfig| {
            parent.data.pass_rate.is_some()
                && parent.data == self.config.data
                && parent.held_out_seed() == self.config.held_out_seed()
        };
        self.earlier.dataset_digest == Some(data.digest())
            || self
                .earlier
                .settings
                .latest()
                .is_some_and(is_filtered_alike)
    }

    /// Extends the parent's separation by its steps up to the fork, and by the fork's new suites.
    fn for_fork(&self, mut separation: Separation) -> Result<Separation, PrepareError> {
        let earlier = self.earlier;
        // A split that kept near-duplicates also kept the prompts of its suites.
        if separation.keeps_near_duplicates || adds_suites(self.config, earlier) {
            separation.add_suites(self.config, self.base_model)?;
        }
        separation.keeps_near_duplicates = false;

        let origin = earlier.origin.as_ref();
        if let Some(initial) = origin.and_then(|origin| origin.initial_adapter.as_ref()) {
            separation.trained.extend(initial.prompts.iter());
        }
        if let Some(file) = &earlier.examples_file
            && let Some(journal) = JournalReader::open(&file.with_file_name(JOURNAL_FILE))?
        {
            for step in 1..=earlier.steps_done {
                let config = earlier.settings.config_of(step).unwrap_or(self.config);
                let frame = self.renderer.frame(config);
                let rows = journal.prompts(RoundId::train(step))?;
                let questions = rows.iter().map(|row| frame.question(&row.text));
                separation.trained.extend(questions.map(PromptHash::new));
            }
        }
        Ok(separation)
    }
}

fn adds_suites(config: &RunConfig, earlier: &EarlierStart) -> bool {
    let mut suites = config.eval.suites.iter();
    suites.any(|suite| is_added(suite, earlier))
}

/// Only the files' names are compared, since a run may have moved together with its suites.
fn is_added(suite: &str, earlier: &EarlierStart) -> bool {
    let is_same = |had: &String| Path::new(had).file_name() == Path::new(suite).file_name();
    let latest = earlier.settings.latest();
    latest.is_none_or(|latest| !latest.eval.suites.iter().any(is_same))
}

/// Fails if this start adds a suite whose prompts can no longer be kept out of training.
pub(crate) fn check_added_suites(
    config: &RunConfig,
    earlier: &EarlierStart,
    data: &Dataset,
) -> Result<(), TrainedSuite> {
    if !Separation::applies_to(config) {
        return Ok(());
    }
    for (given, suite) in config.eval.suites.iter().zip(data.suites()) {
        if suite.trained > 0 && is_added(given, earlier) {
            return Err(TrainedSuite {
                name: suite.name.clone(),
                trained: suite.trained,
                total: suite.prompts.len(),
            });
        }
    }
    Ok(())
}
