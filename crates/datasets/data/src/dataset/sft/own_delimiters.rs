//! Writes SFT targets for a model whose replies have delimiters of its own, such as channels.

use tina_model_files::{ChatMessage, ModelError, Result, TextModel};
use tina_reply::{Probe, ReplyFormat, ReplyStart, ThinkBlock};

/// Tokenizes a reply up to the token that ends it. The chat template writes its answer and its tool
/// calls. The reasoning is added here, because many templates would leave it out.
pub(super) fn target_tokens(
    model: &TextModel,
    prompt: &str,
    start: ReplyStart<'_>,
    reply: &ChatMessage,
) -> Result<Vec<u32>> {
    let format = model.tokenizer.reply_format();
    let block = in_own_tags(reply.text(), format).or_else(|| ThinkBlock::at_start(reply.text()));
    let reasoning = reply
        .reasoning
        .as_deref()
        .or(block.map(|block| block.reasoning));
    let answer = match block {
        Some(block) => block.rest.unwrap_or_default().trim_start(),
        None => reply.text(),
    };

    let answer_open = format.answer().open.trim();
    let body = write_body(model, answer, reply)?;
    let (open, close) = (&format.reasoning().open, &format.reasoning().close);
    let text = match (start, reasoning.map(str::trim)) {
        (ReplyStart::Closed, _) if prompt.trim_end().ends_with(answer_open) => {
            let rest = body.trim_start().strip_prefix(answer_open);
            rest.unwrap_or(&body).to_owned()
        }
        (ReplyStart::Closed, _) | (ReplyStart::Undecided, None) => body,
        (ReplyStart::Opened(tags), reasoning) if tags.close != close.trim() => {
            [reasoning.unwrap_or_default(), tags.close, &body].concat()
        }
        (ReplyStart::Opened(_), reasoning) => {
            [reasoning.unwrap_or_default(), close, &body].concat()
        }
        // A model without think tags of its own is taught the common ones.
        (_, reasoning) if close.is_empty() => {
            format!(
                "<think>\n{}\n</think>\n\n{body}",
                reasoning.unwrap_or_default()
            )
        }
        (_, reasoning) => [open, reasoning.unwrap_or_default(), close, &body].concat(),
    };

    // The model stops at the first of the stop tokens with which the template ends the turn.
    let mut tokens = model.tokenizer.encode(text.trim_end())?;
    let is_stop = |token: &u32| model.stop_token_ids.contains(token);
    match tokens.iter().rposition(is_stop) {
        Some(last) => {
            let before = tokens[..last].iter().rposition(|token| !is_stop(token));
            tokens.truncate(before.map_or(0, |at| at + 1) + 1);
        }
        None => tokens.extend(model.stop_token_ids.first()),
    }
    if let (Some(last), Some(end)) = (tokens.last_mut(), model.end_token) {
        *last = end;
    }
    Ok(tokens)
}

/// Splits a target that already has the model's own delimiters, which the template would remove.
fn in_own_tags<'a>(text: &'a str, format: &ReplyFormat) -> Option<ThinkBlock<'a>> {
    let tags = format.own_think_tags()?;
    let (reasoning, rest) = text
        .trim_start()
        .strip_prefix(tags.open)?
        .split_once(tags.close)?;
    Some(ThinkBlock {
        reasoning,
        rest: Some(format.unwrap_answer(rest)),
    })
}

/// Returns what the template writes for a reply without reasoning, including the end of the turn.
fn write_body(model: &TextModel, answer: &str, reply: &ChatMessage) -> Result<String> {
    let mut message = ChatMessage {
        content: Some(answer.to_owned()),
        reasoning: None,
        ..reply.clone()
    };
    for (call, number) in message.tool_calls.iter_mut().zip(0..) {
        call.id.get_or_insert_with(|| format!("{number:09}"));
    }
    if message.has_tool_calls() && answer.is_empty() {
        message.content = None;
    }

    let format = model.tokenizer.reply_format();
    let probe = model.chat.as_ref().map(|chat| Probe::new(chat));
    let body = probe.and_then(|probe| probe.reply_body(&message.to_json(), format));
    // Some templates write only the first call, and say nothing of the others.
    let has_all_calls = |body: &String| {
        reply.tool_calls.iter().all(|call| {
            let same = reply
                .tool_calls
                .iter()
                .filter(|other| other.name == call.name);
            body.matches(&call.name).count() >= same.count()
        })
    };
    body.filter(has_all_calls).ok_or_else(|| {
        ModelError::Template(format!(
            "it can't write a reply with this text and {} tool calls; give each call a reply of its own",
            reply.tool_calls.len()
        ))
    })
}
