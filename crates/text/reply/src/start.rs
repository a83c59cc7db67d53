//! Decides from the end of a prompt whether its completion starts inside the reasoning.

use crate::{ReplyFormat, ThinkTags, format::atoms, tags::Tag};

/// Whether a model may answer without reasoning first (`data.require_reasoning`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReasoningMode {
    #[default]
    Optional,
    /// Everything before the closing think tag is reasoning, even without the opening tag. Otherwise
    /// a model could have a guess in an unfinished thought scored by leaving that tag out.
    Required,
}

/// The state of the think block at the first token of a completion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyStart<'a> {
    /// The model decides whether to open a block.
    #[default]
    Undecided,
    /// The completion starts with reasoning, whether or not the model writes the opening tag.
    Required,
    /// The prompt has opened the block, as DeepSeek-R1's chat template does.
    Opened(ThinkTags<'a>),
    /// The prompt has closed the block, which is how chat templates turn thinking off.
    Closed,
}

impl<'a> ReplyStart<'a> {
    /// Decoding this many tokens at the end of a prompt is enough for [`Self::after`], unless it
    /// prefills more reasoning than that.
    pub const PROMPT_TOKENS: usize = 256;

    /// `prompt` must include its special tokens.
    pub fn after(prompt: &str, format: &'a ReplyFormat, mode: ReasoningMode) -> Self {
        let prompt = prompt.trim_end();
        if let Some(tags) = format.own_think_tags()
            && leaves_open(prompt, tags)
        {
            return Self::Opened(tags);
        }
        if skips_reasoning(prompt, format) {
            return Self::Closed;
        }

        let before_answer = prompt.trim_end_matches(ANSWER_TAG).trim_end();
        let opened = Tag::left_open(prompt).map(|tag| &prompt[tag.span]);
        for tags in ThinkTags::ALL {
            if opened == Some(tags.open) {
                return Self::Opened(tags);
            }
            if before_answer.ends_with(tags.close) {
                return Self::Closed;
            }
        }

        match mode {
            ReasoningMode::Optional => Self::Undecided,
            ReasoningMode::Required => Self::Required,
        }
    }
}

/// Returns whether a prompt ends with the opening tag, or with the first words of a thought after it.
fn leaves_open(prompt: &str, tags: ThinkTags<'_>) -> bool {
    let Some((_, words)) = prompt.rsplit_once(tags.open) else {
        return false;
    };
    // A tag that is plain words may just as well occur in an instruction.
    let may_have_words = atoms::markers(tags.open).next().is_some();
    let is_thought = !words.contains(tags.close) && atoms::markers(words).next().is_none();
    words.is_empty() || may_have_words && is_thought
}

/// Returns whether a prompt ends where the format's own delimiters have the answer begin.
fn skips_reasoning(prompt: &str, format: &ReplyFormat) -> bool {
    let Some(tags) = format.think_tags() else {
        return false;
    };
    let answer_open = format.answer().open.trim();
    if !answer_open.is_empty() && prompt.ends_with(answer_open) {
        return true;
    }
    prompt.strip_suffix(tags.close).is_some_and(|before| {
        !format.closes_any_message() || before.trim_end().ends_with(tags.open)
    })
}

const ANSWER_TAG: &str = "<answer>";

/// Returns the tags at the end of a prompt, with which the chat template has begun the reply.
/// This includes any words of a thought that it has begun.
pub fn prefilled_tags(prompt: &str) -> &str {
    let mut before = prompt.trim_end().trim_end_matches(ANSWER_TAG);
    if let Some(tag) = Tag::left_open(prompt) {
        before = &prompt[..tag.span.start];
    }
    let tags: Vec<Tag> = Tag::find_all(before).collect();
    for tag in tags.iter().rev() {
        if tag.span.end < before.trim_end().len() {
            break;
        }
        before = &before[..tag.span.start];
    }
    prompt[before.len()..].trim_start()
}
