//! Keeps the special tokens that delimit tool calls when a completion is decoded.

use tina_model_files::{ModelError, Tokenizer};
use tina_reward::calls;

/// Decodes a completion for the tool call parser. Some models delimit tool calls with special
/// tokens. Those are kept, and all other special tokens are skipped.
pub fn decode_with_tool_markers(
    tokens: &[u32],
    tokenizer: &Tokenizer,
) -> Result<String, ModelError> {
    tokenizer.decode(&strip_non_tool_specials(tokens, tokenizer)?, false)
}

/// Removes all special tokens except those that delimit tool calls.
pub fn strip_non_tool_specials(
    tokens: &[u32],
    tokenizer: &Tokenizer,
) -> Result<Vec<u32>, ModelError> {
    let mut left = Vec::with_capacity(tokens.len());
    for &token in tokens {
        let text = tokenizer.decode(&[token], false)?;
        let is_special = !text.is_empty() && tokenizer.decode(&[token], true)?.is_empty();
        // A tool call delimiter may consist of several tokens, so a special token is kept if it is
        // the start of a delimiter.
        if !is_special || calls::is_marker_prefix(&text) {
            left.push(token);
        }
    }
    Ok(left)
}
