//! Keeps the special tokens that delimit reasoning and tool calls when a completion is decoded.

use tina_model_files::{ModelError, Tokenizer};
use tina_reply::{ReplyFormat, calls, tags};

/// The special tokens that decoding keeps. All others are skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptMarkers {
    /// The delimiters of reasoning and of the answer, such as `<think>` and `<answer>`.
    pub reasoning: bool,
    pub tool_calls: bool,
}

impl KeptMarkers {
    pub const ALL: Self = Self {
        reasoning: true,
        tool_calls: true,
    };
    pub const REASONING: Self = Self {
        reasoning: true,
        tool_calls: false,
    };

    pub fn decode(self, tokens: &[u32], tokenizer: &Tokenizer) -> Result<String, ModelError> {
        tokenizer.decode(&self.filter(tokens, tokenizer), false)
    }

    /// Removes the special tokens that aren't kept.
    pub fn filter(self, tokens: &[u32], tokenizer: &Tokenizer) -> Vec<u32> {
        let is_kept = |id: &u32| {
            tokenizer
                .special_text(*id)
                .is_none_or(|text| self.keeps(text, tokenizer.reply_format()))
        };
        tokens.iter().copied().filter(is_kept).collect()
    }

    fn keeps(self, token: &str, format: &ReplyFormat) -> bool {
        // A common delimiter of tool calls may consist of several tokens, so its start is enough.
        self.tool_calls && (format.delimits_calls(token) || calls::is_marker_prefix(token))
            || self.reasoning && (format.delimits_text(token) || tags::is_tag(token))
    }
}
