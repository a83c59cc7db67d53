//! Special tokens that are marks of calls.

use tina_model_files::{ModelError, Tokenizer};
use tina_reward::calls;

/// The text of an answer in which calls are looked for. In some models the marks around calls are
/// special tokens. These stay, and other special tokens are left out.
pub fn text_with_marks(tokens: &[u32], tokenizer: &Tokenizer) -> Result<String, ModelError> {
    tokenizer.decode(&without_other_specials(tokens, tokenizer)?, false)
}

/// Removes the special tokens that aren't marks of calls.
pub fn without_other_specials(
    tokens: &[u32],
    tokenizer: &Tokenizer,
) -> Result<Vec<u32>, ModelError> {
    let mut left = Vec::with_capacity(tokens.len());
    for &token in tokens {
        let text = tokenizer.decode(&[token], false)?;
        let is_special = !text.is_empty() && tokenizer.decode(&[token], true)?.is_empty();
        // The token may be the beginning of a mark.
        if !is_special || calls::begins_mark(&text) {
            left.push(token);
        }
    }
    Ok(left)
}
