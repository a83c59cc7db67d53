//! Reproduces the prompts of runs that were started by an older release. Newer releases build
//! different prompts from the same rows, but a resumed run must keep its prompts. A run stores only
//! their digest, so each reader version is tried until one matches.

use tina_config::RunConfig;

use super::{DataError, Dataset, PromptRenderer, prompt_filter::ProgressCallback};

/// A version of the conversion from rows to prompts. Add a version whenever a release produces
/// different prompts from the same rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReaderVersion {
    /// Releases a161531 and b4f79bc use only the question field.
    QuestionOnly,
    /// Release 344026d appends the choices if the row has a list of them.
    WithChoices,
    /// Release bea0253 adds context fields ([`Parts`](super::Parts)) and decodes Windows-1252.
    WithParts,
    /// The current release also parses files leniently. For example, it detects tables without a
    /// header.
    #[default]
    Current,
}

impl ReaderVersion {
    pub(super) fn is_current(self) -> bool {
        self == Self::Current
    }
}

impl Dataset {
    /// Loads the dataset with the reader version that the run started with. `begun_with` is the
    /// run's original digest, or `None` for a new run. If no version reproduces the digest, this
    /// returns the result of the current version, and the caller reports the mismatch.
    pub fn read_again(
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        note: &ProgressCallback<'_>,
        begun_with: Option<&str>,
    ) -> Result<Self, DataError> {
        use ReaderVersion::{Current, QuestionOnly, WithChoices, WithParts};
        let read = |version| Self::read(config, renderer, version, note);
        let current = read(Current);
        let is_same = |data: &Self| begun_with == Some(&data.digest());
        if begun_with.is_none() || current.as_ref().is_ok_and(is_same) {
            return current;
        }
        let earlier = [WithParts, WithChoices, QuestionOnly].into_iter();
        earlier.flat_map(read).find(is_same).map_or(current, Ok)
    }
}
