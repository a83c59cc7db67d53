//! The tags that delimit reasoning and answers.

use std::ops::Range;

use regex::{Match, Regex, regex};
use serde_json::Value;

use crate::{ReplyFormat, turn::prefill};

/// The tags between which a family of reasoning models was trained to think.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThinkTags<'a> {
    pub open: &'a str,
    pub close: &'a str,
}

impl ThinkTags<'static> {
    /// The tags of DeepSeek-R1, Qwen3 and most other models.
    pub const DEFAULT: Self = Self::new("<think>", "</think>");
    /// The tags that are recognized without a chat template, as in the traces of a dataset.
    pub const ALL: [Self; 4] = [
        Self::DEFAULT,
        Self::new("[THINK]", "[/THINK]"),
        Self::new("<seed:think>", "</seed:think>"),
        Self::new("<|START_THINKING|>", "<|END_THINKING|>"),
    ];

    const fn new(open: &'static str, close: &'static str) -> Self {
        Self { open, close }
    }

    /// Returns the common tags whose closing one occurs in a text.
    pub fn closed_in(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|tags| text.contains(tags.close))
    }
}

/// Matches [`ThinkTags::ALL`], and the tags in which prompts ask other models to reason.
pub fn reasoning_tag() -> &'static Regex {
    regex!(
        r#"(?xi)
        </?(?:seed:)?(?:think(?:ing)?|thoughts?|reasoning|reflection|scratch_?pad)
            (?:\s+\w+=["'][^<>\n]{0,40}["'])*\s*>
        | \[/?think\]
        | ◁/?think▷
        | <\|(?:begin|end)_of_thought\|>
        | <\|(?:start|end)_thinking\|>"#
    )
}

/// Matches an opening tag such as `<answer>`, or the key of an answer in JSON.
pub fn answer_opening_tag() -> &'static Regex {
    regex!(r#"(?i)[<\[](?:final[_ ]?)?(?:answer|solution)[>\]]|["'](?:final_?)?answer["']\s*:\s*"#)
}

/// Matches a closing tag such as `</answer>`.
pub fn answer_closing_tag() -> &'static Regex {
    regex!(r"(?i)[<\[]/(?:final[_ ]?)?(?:answer|solution)[>\]]")
}

/// Returns whether a token is a tag of reasoning or of an answer. Decoding must keep such a token
/// even if it is special.
pub fn is_tag(token: &str) -> bool {
    let patterns = [reasoning_tag(), answer_opening_tag(), answer_closing_tag()];
    patterns.iter().any(|pattern| pattern.is_match(token))
}

/// Removes tokens such as `<|im_end|>` from the end of a text.
pub fn without_end_of_turn(text: &str) -> &str {
    match regex!(r"(?:\s*(?:</s>|<\|\w+\|>))+\s*$").find(text) {
        Some(end) => &text[..end.start()],
        None => text,
    }
}

/// The [`Tag::name`] of [`ThinkTags::ALL`].
pub(crate) const THINK: &str = "think";
/// The [`Tag::name`] of the tags that only the model's chat template has.
pub(crate) const OWN: &str = "own";

/// An occurrence of a tag that opens or closes reasoning.
pub(crate) struct Tag {
    pub(crate) span: Range<usize>,
    /// The lowercase name. `thinking` is stored as `think`, because models mix the two.
    pub(crate) name: String,
    pub(crate) closes: bool,
}

impl Tag {
    pub(crate) fn find_all(text: &str) -> impl Iterator<Item = Self> {
        reasoning_tag().find_iter(text).map(Self::new)
    }

    /// Returns the common tags and the format's own, in order.
    pub(crate) fn find_in(text: &str, format: &ReplyFormat) -> Vec<Self> {
        let Some(own) = format.own_think_tags() else {
            return Self::find_all(text).collect();
        };

        let mut tags = Vec::new();
        for (tag, closes) in [(own.open, false), (own.close, true)] {
            tags.extend(text.match_indices(tag).map(|(at, _)| Self {
                span: at..at + tag.len(),
                name: OWN.to_owned(),
                closes,
            }));
        }
        tags.extend(Self::find_all(text));
        tags.sort_by_key(|tag| (tag.span.start, usize::MAX - tag.span.end));
        tags.dedup_by(|tag, earlier| tag.span.start < earlier.span.end);
        tags
    }

    /// Returns the tag with which a prompt has opened the model's reasoning. The first words of the
    /// reasoning may follow it.
    pub(crate) fn left_open(prompt: &str) -> Option<Self> {
        let last = Self::new(reasoning_tag().find_iter(prompt).last()?);
        if last.closes {
            return None;
        }
        let words = &prompt[last.span.end..];
        if words.trim().is_empty() {
            return Some(last);
        }

        // Instructions name the tag too, so it must begin a line of the model's own, unfinished turn.
        let turn_start = prompt.len() - prefill(prompt)?.len();
        let before = prompt
            .get(turn_start..last.span.start)?
            .trim_end_matches(' ');
        let begins_line = before.is_empty() || before.ends_with('\n');
        let has_turn_ended = words.contains("<|") || words.contains("</s>");
        (begins_line && !has_turn_ended && !last.is_mention(prompt)).then_some(last)
    }

    fn new(found: Match<'_>) -> Self {
        let written = found.as_str().to_lowercase();
        let written = written.split_whitespace().next().unwrap_or_default();
        let name = written.trim_matches(|c: char| !c.is_alphabetic());
        let name = name.rsplit(['_', ':']).next().unwrap_or(name);
        Self {
            span: found.range(),
            name: name.trim_end_matches("ing").to_owned(),
            closes: written.contains('/') || written.contains("end_"),
        }
    }

    /// If this tag is inside JSON or fenced code that begins after `start`, returns where that ends.
    pub(crate) fn end_of_enclosing_data(&self, text: &str, start: usize) -> Option<usize> {
        self.end_of_enclosing_json(text, start)
            .or_else(|| self.end_of_enclosing_code(text, start))
    }

    fn end_of_enclosing_code(&self, text: &str, start: usize) -> Option<usize> {
        const FENCE: &str = "```";
        if text[start..self.span.start]
            .matches(FENCE)
            .count()
            .is_multiple_of(2)
        {
            return None;
        }
        let end = self.span.end + text[self.span.end..].find(FENCE)?;
        // A fence that names a language opens another block, so this one was never closed.
        let is_closed = !text[end + FENCE.len()..].starts_with(char::is_alphabetic);
        is_closed.then_some(end)
    }

    fn end_of_enclosing_json(&self, text: &str, start: usize) -> Option<usize> {
        let begin = start + text[start..self.span.start].find(['{', '['])?;
        let mut values = serde_json::Deserializer::from_str(&text[begin..]).into_iter::<Value>();
        values.next()?.ok()?;
        let end = begin + values.byte_offset();
        (end > self.span.start).then_some(end)
    }

    /// Returns whether `text` only talks about this tag, as in "use the `<think>` tag".
    pub(crate) fn is_mention(&self, text: &str) -> bool {
        let before = &text[..self.span.start];
        let after = &text[self.span.end..];
        let is_quoted = |quote: char| before.ends_with(quote) && after.starts_with(quote);
        let next_word = after.split([' ', '.', ',', '\n']).nth(1);
        let is_named = after.starts_with(' ') && matches!(next_word, Some("tag" | "tags"));
        is_named || ['`', '"', '\''].into_iter().any(is_quoted)
    }
}
