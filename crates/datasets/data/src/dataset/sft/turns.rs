//! Makes the earlier assistant messages of a conversation part of its SFT target (`sft.all_turns`).

use std::ops::Range;

use tina_model_files::{ChatMessage, ChatTemplate, Result, TextModel};

use super::ANSWER;
use crate::{
    Prompt,
    conversion::sft_example::{SftExample, SftSequence},
};

/// A placeholder for finding a user's message in a rendered chat template.
const QUESTION: &str = "@question@";

/// Returns the text that the chat template puts between a user's message and an earlier reply.
pub(super) fn reply_header(template: &ChatTemplate) -> Option<String> {
    let turns = [
        ChatMessage::user(QUESTION),
        ChatMessage::assistant(ANSWER),
        ChatMessage::user("?"),
    ];
    let text = template.render(&turns, true).ok()?;
    let (_, after_question) = text.split_once(QUESTION)?;
    let (header, _) = after_question.split_once(ANSWER)?;
    // Tokenizers attach a space to the word after it, so a final space belongs to the reply.
    Some(header.trim_end_matches(' ').to_owned()).filter(|header| !header.trim().is_empty())
}

/// Finds the tokens of each finished reply in a prompt, including its end-of-turn token.
fn replies(prompt: &Prompt, header: &str, model: &TextModel) -> Result<Vec<Range<usize>>> {
    let mut replies = Vec::new();
    for (at, _) in prompt.text.match_indices(header) {
        let before = model.tokenizer.encode(&prompt.text[..at + header.len()])?;
        let pairs = before.iter().zip(&prompt.tokens);
        let start = pairs.take_while(|(one, other)| one == other).count();
        let is_stop = |token: &u32| model.stop_token_ids.contains(token);
        let is_new = replies
            .last()
            .is_none_or(|last: &Range<usize>| last.end <= start);
        if is_new && let Some(length) = prompt.tokens[start..].iter().position(is_stop) {
            replies.push(start..start + length + 1);
        }
    }
    Ok(replies)
}

/// Puts the prompt's earlier replies before the targets of `last`, and masks the text between them.
pub(super) fn with_earlier_replies(
    mut last: SftExample,
    prompt: &Prompt,
    header: &str,
    model: &TextModel,
) -> Result<SftExample> {
    let replies = replies(prompt, header, model)?;
    let Some(first) = replies.first() else {
        return Ok(last);
    };
    // Later prompts have the template's end token, so a reply that ends otherwise is no part of them.
    if let Some(end) = model.end_token
        && replies
            .iter()
            .any(|reply| prompt.tokens[reply.end - 1] != end)
    {
        for reply in &replies {
            last.separate.push(SftSequence {
                prompt: prompt.tokens[..reply.start].to_vec(),
                target: [&prompt.tokens[reply.start..reply.end - 1], &[end]].concat(),
            });
        }
        return Ok(last);
    }

    let mut example = SftExample::new(Vec::new());
    example.overlap = prompt.tokens.len() - first.start;
    let next_starts = replies.iter().skip(1).map(|reply| reply.start);
    for (reply, next) in replies.iter().zip(next_starts.chain([prompt.tokens.len()])) {
        example.tokens.extend(&prompt.tokens[reply.clone()]);
        example.masked.push((
            example.tokens.len(),
            prompt.tokens[reply.end..next].to_vec(),
        ));
    }
    example.tokens.extend(last.tokens);
    Ok(example)
}
