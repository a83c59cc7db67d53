//! Reads the dataset of a run that stored only the hash of its prompts.

use std::io::ErrorKind;

use tina_config::RunConfig;

use crate::{
    DataError, Dataset, ProgressCallback, PromptRenderer, ReaderOptions, legacy::RELEASES,
};

impl Dataset {
    /// Loads the dataset with the parsing rules of the release that started the run. `begun_with`
    /// is the hash of the run's original prompts, or `None` for a new run. If no release's rules
    /// reproduce the hash, this uses the current rules, and the caller reports the mismatch.
    pub fn read_again(
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        note: &ProgressCallback<'_>,
        begun_with: Option<&str>,
    ) -> Result<Self, DataError> {
        Self::read_again_as(config, renderer, note, begun_with, &ReaderOptions::DEFAULT)
    }

    /// Like [`Self::read_again`], but with `options` in place of the current rules.
    pub(super) fn read_again_as(
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        note: &ProgressCallback<'_>,
        begun_with: Option<&str>,
        options: &'static ReaderOptions,
    ) -> Result<Self, DataError> {
        let read = |options| Self::read(config, renderer, options, note);
        let current = read(options);
        let is_same = |data: &Self| begun_with == Some(&data.digest());
        if begun_with.is_none() || current.as_ref().is_ok_and(is_same) {
            return current;
        }
        // The earlier rules repair everything, and so would override the repairs that a fork chooses.
        if !config.data.repairs.is_empty() {
            return current.map_err(with_advice_if_moved);
        }
        match RELEASES.into_iter().flat_map(read).find(is_same) {
            Some(data) => Ok(data),
            None => current.map_err(with_advice_if_moved),
        }
    }
}

/// Adds the remedy to the error for a run whose dataset is missing.
fn with_advice_if_moved(error: DataError) -> DataError {
    match error {
        DataError::Unreadable { file, source } if source.kind() == ErrorKind::NotFound => {
            let message = format!(
                "the run's dataset can't be read: {source}. If it has moved, `tina up CONFIG --resume` with the \
                 new path in CONFIG records that in the run's config.toml"
            );
            DataError::source(file, message)
        }
        other => other,
    }
}
