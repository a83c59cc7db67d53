//! Releases up to 0.3.0 stopped at a token that also ends the reasoning, and not at the one that ends
//! a tool call. Correcting that is no change of the model's stop tokens.

use tina_model_files::TextModel;

use crate::open::Origin;

/// Gives `recorded` the model's stop tokens, if they differ from its own only by that correction.
pub(crate) fn correct(mut recorded: Origin, text: &TextModel) -> Origin {
    let format = text.tokenizer.reply_format();
    let decode = |id: &u32| text.tokenizer.decode(&[*id], false).unwrap_or_default();
    let (then, now) = (&recorded.stop_token_ids, &text.stop_token_ids);
    let mut added = now.iter().filter(|id| !then.contains(id)).map(decode);
    let mut removed = then.iter().filter(|id| !now.contains(id)).map(decode);

    if added.all(|token| format.end_tokens().contains(&token))
        && removed.all(|token| !token.is_empty() && format.delimits_text(&token))
    {
        recorded.stop_token_ids.clone_from(now);
    }
    recorded
}
