//! Finds the rules of [`super::readers`] that give a stored run the examples that it began with.

use std::{io, mem, path::Path};

use tina_config::RunConfig;
use tina_data::{
    DataError, Dataset, ExamplesFile, Preparation, ProgressCallback, PromptRenderer, ReaderOptions,
    Separation,
};

use super::{
    names::rename_path,
    readers::{RELEASE_ECF63490, RELEASE_F375C287, RELEASES, options_named},
};
use crate::examples::EarlierExamples;

/// Opens a run's copy of its examples, and gives the settings in its header today's names.
pub(crate) fn open_copy(path: &Path) -> io::Result<ExamplesFile> {
    let mut copy = ExamplesFile::open(path)?;
    let settings = &mut copy.preparation.settings;
    for (key, value) in mem::take(settings) {
        settings.insert(rename_path(&key), value);
    }
    Ok(copy)
}

/// Returns the rules by which `reader` read the same files for this run or its parent. With them, a fork
/// that uses more rows or another template reads each row as its parent did.
pub(crate) fn inherited_options(
    reader: &str,
    stored: &Preparation,
    wanted: &Preparation,
    config: &RunConfig,
) -> &'static ReaderOptions {
    let options = options_named(reader);
    if wanted.repeats(stored, config) {
        return options;
    }
    if !wanted.has_files_of(stored) || options.column_types {
        return &ReaderOptions::DEFAULT;
    }

    // Other settings may need what the oldest rules lack, so only their repairs and their texts are kept.
    if !options.verbatim && config.data.repairs.is_empty() {
        return &RELEASE_F375C287;
    }
    &RELEASE_ECF63490
}

/// Reads the dataset with `options`, or with the rules of the release that reproduce the run's digest. If
/// none do, the caller reports the mismatch.
pub(crate) fn read_as_begun(
    config: &RunConfig,
    renderer: &PromptRenderer<'_>,
    note: &ProgressCallback<'_>,
    earlier: EarlierExamples<'_>,
    options: &'static ReaderOptions,
    separation: &Separation,
) -> Result<Dataset, DataError> {
    let read = |options| Dataset::read(config, renderer, options, separation, note);
    let first = read(options);
    let Some(digest) = earlier.digest else {
        return first;
    };

    let is_same = |data: &Dataset| data.digest() == digest;
    if first.as_ref().is_ok_and(is_same) {
        // A run without a copy is older than column types, which its digest doesn't cover, unless the
        // copy was deleted.
        let has_no_copy = earlier.file.is_some_and(|path| !path.exists());
        if has_no_copy && options.column_types {
            let older = read_as_begun(
                config,
                renderer,
                note,
                earlier,
                &RELEASE_ECF63490,
                separation,
            );
            if older.as_ref().is_ok_and(is_same) {
                return older;
            }
        }
        return first;
    }

    // The oldest rules repair everything, and so would override the repairs that a fork chooses.
    let releases = RELEASES.into_iter();
    releases
        .filter(|release| release.verbatim || config.data.repairs.is_empty())
        .flat_map(read)
        .find(is_same)
        .map_or(first, Ok)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_fork_with_other_settings_gives_rewards_the_types_that_its_parent_gave() {
        let preparation = |system_prompt: &str, content: &str| {
            let settings = json!({"data.system_prompt": system_prompt});
            let all =
                json!({"settings": settings, "sources": [{"content": content}], "model": null});
            serde_json::from_value::<Preparation>(all).unwrap()
        };
        let config = RunConfig::from_toml("run.name = 'r'\nmodel.source = 'hf:a/b'").unwrap();
        let has_types = |reader: &str, file: &str| {
            let wanted = preparation("b", file);
            inherited_options(reader, &preparation("a", "file"), &wanted, &config).column_types
        };

        assert!(!has_types("verbatim", "file"));
        assert!(has_types("verbatim", "another file"));
        assert!(has_types(ReaderOptions::DEFAULT.name, "file"));
    }
}
