//! Runs that began with an earlier release. Later releases find more that belongs to a question, but a run must keep its prompts.
//! It stores only their digest, so the release's way of reading is found by trying each.

use tina_config::RunConfig;

use super::{DataError, Dataset, PromptRenderer, prompt_filter::Note};

/// How a release reads rows. A release that makes other prompts of the same rows adds a version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReaderVersion {
    /// Releases a161531 and b4f79bc ask the field of the question alone.
    QuestionOnly,
    /// Release 344026d adds the choices, if the row has a list of them.
    WithChoices,
    /// Release bea0253 adds the question's [`Parts`](super::Parts), and reads text in Windows-1252.
    WithParts,
    /// This release also reads files as people mean them: a first row like all others is data, for instance.
    #[default]
    Current,
}

impl ReaderVersion {
    pub(super) fn is_current(self) -> bool {
        self == Self::Current
    }
}

impl Dataset {
    /// Reads the problems of a run as the release did that began it. `begun_with` is their digest then, or `None` for a new
    /// run. If no version gives this digest, the result is that of the current one, and the caller reports the change.
    pub fn read_again(
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        note: &Note<'_>,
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
