//! Loads the examples of a run, from its copy or from its dataset.

use std::{io::ErrorKind, path::Path};

use tina_config::RunConfig;
use tina_data::{
    DataError, Dataset, Preparation, ProgressCallback, PromptRenderer, ReaderOptions, Separation,
};

pub use crate::upgrade::readers::options_named;
use crate::{
    open::{RunError, origin::initial_provenance},
    upgrade::examples::{inherited_options, open_copy, read_as_begun},
};

/// What a resumed run, or the parent of a fork, has recorded of its examples.
#[derive(Clone, Copy, Debug, Default)]
pub struct EarlierExamples<'a> {
    /// The run's copy, which may be missing.
    pub file: Option<&'a Path>,
    /// The run's [`Dataset::digest`].
    pub digest: Option<&'a str>,
}

/// Returns the `earlier` examples, unless the user has changed what those were made from. The caller
/// compares the digests to find out whether such a change matters.
pub fn load(
    config: &RunConfig,
    renderer: &PromptRenderer<'_>,
    note: &ProgressCallback<'_>,
    earlier: EarlierExamples<'_>,
    separation: &Separation,
) -> Result<Dataset, DataError> {
    let read = |options| {
        let data = read_as_begun(config, renderer, note, earlier, options, separation);
        data.map_err(|error| with_advice_if_moved(error, earlier))
    };
    let mut options = &ReaderOptions::DEFAULT;

    // The files are hashed before they are read, so the next start notices an edit in between.
    let wanted = match Preparation::new(config, renderer) {
        // The reader has more to say about such a file.
        Err(error @ DataError::Unreadable { .. }) => return read(options).and(Err(error)),
        preparation => preparation?,
    };

    if let Some(path) = earlier.file {
        let stored = open_copy(path).and_then(|copy| {
            options = inherited_options(&copy.reader, &copy.preparation, &wanted, config);
            let is_repeated = wanted.repeats(&copy.preparation, config);
            is_repeated.then(|| copy.read()).transpose()
        });
        match stored {
            Ok(Some(stored)) => {
                if let Some(data) = stored.split(config, renderer, options, separation)? {
                    return Ok(data);
                }
            }
            Err(error) if error.kind() != ErrorKind::NotFound => note(format!(
                "{} can't be read ({error}), so the examples are prepared again",
                path.display()
            )),
            _ => {}
        }
    }
    Ok(read(options)?.with_snapshot(wanted))
}

/// Returns what keeps the training data of `lora.init_from` out of a new run's held-out set.
pub fn initial_separation(config: &RunConfig) -> Result<Separation, RunError> {
    let trained = initial_provenance(config)?.map(|initial| initial.prompts);
    Ok(Separation {
        trained: trained.unwrap_or_default(),
        ..Separation::default()
    })
}

/// Reads the dataset with the held-out set that a new run of `config` would have.
pub fn read_for_new_run(
    config: &RunConfig,
    renderer: &PromptRenderer<'_>,
    note: &ProgressCallback<'_>,
) -> Result<Dataset, RunError> {
    let separation = initial_separation(config)?;
    Ok(Dataset::read(
        config,
        renderer,
        &ReaderOptions::DEFAULT,
        &separation,
        note,
    )?)
}

/// Adds the remedy to the error for a stored run whose dataset is missing.
fn with_advice_if_moved(error: DataError, earlier: EarlierExamples<'_>) -> DataError {
    match error {
        DataError::Unreadable { file, source }
            if source.kind() == ErrorKind::NotFound && earlier.digest.is_some() =>
        {
            let message = format!(
                "the run's dataset can't be read: {source}. If it has moved, `tina up CONFIG --resume` with the \
                 new path in CONFIG records that in the run's config.toml"
            );
            DataError::source(file, message)
        }
        other => other,
    }
}
