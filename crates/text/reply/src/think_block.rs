//! Finds the think block with which a stored message begins.

use crate::{ThinkTags, tags::Tag};

/// A message that is split at its think tags. Both parts keep their whitespace, so that the message
/// can be written again as it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThinkBlock<'a> {
    pub reasoning: &'a str,
    /// The text after the closing tag, or `None` if the block is never closed.
    pub rest: Option<&'a str>,
}

impl<'a> ThinkBlock<'a> {
    pub const THOUGHT_MARKER: &'static str = "<|begin_of_thought|>";

    /// Returns the block at the start of a message. Its opening tag may be missing, as in traces
    /// that were sampled with a template that prefills it.
    pub fn at_start(message: &'a str) -> Option<Self> {
        for tags in ThinkTags::ALL {
            if let Some(inside) = message.trim_start().strip_prefix(tags.open) {
                let (reasoning, rest) = inside.split_once(tags.close).unzip();
                return Some(Self {
                    reasoning: reasoning.unwrap_or(inside),
                    rest,
                });
            }
        }

        let first = Tag::find_all(message).find(|tag| !tag.is_mention(message))?;
        if first.end_of_enclosing_data(message, 0).is_some() {
            return None;
        }
        let written = &message[first.span.clone()];
        if !ThinkTags::ALL.iter().any(|tags| tags.close == written) {
            return None;
        }
        Some(Self {
            reasoning: &message[..first.span.start],
            rest: Some(&message[first.span.end..]),
        })
    }

    /// Splits a message at the markers of OpenThoughts and Sky-T1, which no chat template knows. Both
    /// parts are trimmed.
    pub fn in_thought_markers(message: &'a str) -> Option<Self> {
        let inside = message.trim_start().strip_prefix(Self::THOUGHT_MARKER)?;
        let (reasoning, rest) = inside.split_once("<|end_of_thought|>")?;
        let rest = rest.trim().trim_start_matches("<|begin_of_solution|>");
        Some(Self {
            reasoning: reasoning.trim(),
            rest: Some(rest.trim_end_matches("<|end_of_solution|>").trim()),
        })
    }

    /// Returns a message without the block at its start.
    pub fn strip(message: &'a str) -> &'a str {
        Self::at_start(message).map_or(message, |block| block.rest.unwrap_or_default())
    }
}
