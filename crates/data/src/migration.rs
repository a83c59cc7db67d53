//! Reproduces the prompts of runs that were started by an older release. Newer releases build
//! different prompts from the same dataset rows, but a resumed run must keep its prompts. A run
//! stores only a hash of its prompts, so each release's parsing rules ([`ReaderVersion`]) are tried
//! until the hash matches.

use std::io::ErrorKind;

use tina_config::RunConfig;

use super::{DataError, Dataset, ProgressCallback, PromptRenderer};

/// A version of the conversion from rows to prompts. Add a version whenever a release produces
/// different prompts from the same rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReaderVersion {
    /// The rules of releases a161531 and b4f79bc, which build the prompt from the question field
    /// only.
    QuestionOnly,
    /// The rules of release 344026d, which also appends a row's list of multiple-choice options to
    /// the prompt.
    WithChoices,
    /// The rules of release bea0253, which also adds context fields ([`Parts`](super::Parts)) to
    /// the prompt and decodes Windows-1252.
    WithParts,
    /// The rules of release 1bca4a3c, which also parses files leniently. For example, it detects
    /// tables without a header.
    Lenient,
    /// The current release also detects more layouts of tables, such as one token in each row.
    #[default]
    Current,
}

impl ReaderVersion {
    pub(super) fn is_lenient(self) -> bool {
        self >= Self::Lenient
    }

    pub(super) fn is_current(self) -> bool {
        self == Self::Current
    }
}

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
        use ReaderVersion::{Current, Lenient, QuestionOnly, WithChoices, WithParts};
        let read = |version| Self::read(config, renderer, version, note);
        let current = read(Current);
        let is_same = |data: &Self| begun_with == Some(&data.digest());
        if begun_with.is_none() || current.as_ref().is_ok_and(is_same) {
            return current;
        }
        let earlier = [Lenient, WithParts, WithChoices, QuestionOnly].into_iter();
        match earlier.flat_map(read).find(is_same) {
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
