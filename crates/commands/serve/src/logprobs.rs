//! Serializes log-probs for OpenAI's chat completions and completions endpoints.

use serde_json::{Map, Value, json};
use tina_model::{ModelError, PositionLogProbs, Tokenizer};

use crate::request::GenerationRequest;

/// Tokens, each with the top log-probs at its position.
type Places<'a> = [(u32, &'a PositionLogProbs)];

/// Serializes log-probs in the form that the request has asked for.
pub(crate) fn write(
    plan: &GenerationRequest,
    tokenizer: &Tokenizer,
    places: &Places<'_>,
) -> Result<Value, ModelError> {
    if plan.chat {
        for_chat(plan, tokenizer, places)
    } else {
        for_text(plan, tokenizer, places)
    }
}

fn token_name(plan: &GenerationRequest, token: u32, text: String) -> String {
    if plan.logprobs_by_id {
        return format!("token_id:{token}");
    }
    text
}

/// Serializes log-probs for `/v1/chat/completions`, with one entry per token. `bytes` is set only
/// if the token is valid UTF-8 by itself.
fn for_chat(
    plan: &GenerationRequest,
    tokenizer: &Tokenizer,
    places: &Places<'_>,
) -> Result<Value, ModelError> {
    let entry = |token: u32, logprob: Option<f32>| -> Result<Value, ModelError> {
        let text = tokenizer.decode(&[token], false)?;
        let bytes = (!text.contains('\u{fffd}')).then(|| text.as_bytes().to_vec());
        Ok(json!({"token": token_name(plan, token, text), "logprob": logprob, "bytes": bytes}))
    };
    let one = |(token, place): &(u32, &PositionLogProbs)| {
        let likeliest = place.top_tokens.iter();
        let likeliest = likeliest.map(|(id, logprob)| entry(*id, Some(*logprob)));
        let mut one = entry(*token, place.logprob)?;
        one["top_logprobs"] = likeliest.collect::<Result<Vec<_>, _>>()?.into();
        Ok(one)
    };
    let content: Result<Vec<Value>, ModelError> = places.iter().map(one).collect();
    Ok(json!({"content": content?}))
}

/// Serializes log-probs for `/v1/completions`, as parallel lists of tokens, log-probs, top
/// log-probs and text offsets. Offsets count characters.
fn for_text(
    plan: &GenerationRequest,
    tokenizer: &Tokenizer,
    places: &Places<'_>,
) -> Result<Value, ModelError> {
    let (mut tokens, mut offsets, mut top) = (Vec::new(), Vec::new(), Vec::new());
    let mut offset = 0;
    for (token, place) in places {
        let mut likeliest = Map::new();
        for (id, logprob) in &place.top_tokens {
            // If two tokens decode to the same text, the more probable one is kept.
            let text = token_name(plan, *id, tokenizer.decode(&[*id], false)?);
            likeliest.entry(text).or_insert_with(|| json!(logprob));
        }
        top.push((!likeliest.is_empty()).then_some(likeliest));
        let text = tokenizer.decode(&[*token], false)?;
        offsets.push(offset);
        offset += text.chars().count();
        tokens.push(token_name(plan, *token, text));
    }
    let logprobs: Vec<Option<f32>> = places.iter().map(|place| place.1.logprob).collect();
    Ok(json!({
        "tokens": tokens, "token_logprobs": logprobs, "top_logprobs": top, "text_offset": offsets,
    }))
}
