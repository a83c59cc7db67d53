//! Parses prompts that were already rendered with a chat template back into messages, so that each
//! model can apply its own template.

use serde_json::{Value, json};

use super::error::FieldError;

/// The special tokens that delimit a message in the chat formats of ChatML (Qwen and others), Llama
/// 3, Gemma and Granite. Each entry has the text before the message's role, between the role and
/// the content, and after the content.
const CHAT_MARKERS: [[&str; 3]; 4] = [
    ["<|im_start|>", "\n", "<|im_end|>"],
    ["<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"],
    ["<start_of_turn>", "\n", "<end_of_turn>"],
    ["<|start_of_role|>", "<|end_of_role|>", "<|end_of_text|>"],
];
/// Prefixes of chat formats that are recognized but can't be parsed.
const OTHERS: [&str; 4] = ["[INST]", "<|user|>", "<|system|>", "<｜"];
/// BOS tokens. They are stripped, because the chat template adds its own.
const BEGINNINGS: [&str; 4] = ["<|begin_of_text|>", "<|startoftext|>", "<bos>", "<s>"];

/// End-of-text markers. Fine-tuning datasets append them to answers, but decoded completions never
/// contain them.
const ENDINGS: [&str; 7] = [
    // OpenAI's legacy fine-tuning format recommended this stop sequence.
    "###",
    "<|endoftext|>",
    "<|im_end|>",
    "<|eot_id|>",
    "<end_of_turn>",
    "<eos>",
    "</s>",
];

/// Strips a trailing end-of-text marker from an answer.
pub(crate) fn without_ending(answer: &str) -> &str {
    let whole = answer.trim_end();
    let ended = ENDINGS.iter().find_map(|mark| whole.strip_suffix(mark));
    ended.unwrap_or(answer)
}

/// Parses a rendered prompt into a list of messages. Returns `None` if the text has no chat markup,
/// and an error if it ends with a prefilled response or its format can't be parsed.
pub(crate) fn turns(text: &str) -> Option<Result<Value, FieldError>> {
    let text = text.trim_start();
    let begun = BEGINNINGS.iter().find_map(|mark| text.strip_prefix(mark));
    let text = begun.unwrap_or(text).trim_start();
    if let Some([open, middle, close]) = CHAT_MARKERS
        .iter()
        .find(|[open, ..]| text.starts_with(open))
    {
        let turns = text.split(open).skip(1);
        let turns: Option<Vec<_>> = turns.map(|turn| turn.split_once(middle)).collect();
        let Some(mut turns) = turns.filter(|turns| !turns.is_empty()) else {
            return Some(Err(FieldError::AlreadyRendered { mark: open }));
        };
        // Drop the generation prompt, which is an empty final message.
        let next = turns.pop_if(|(_, message_text)| message_text.trim().is_empty());
        if next.is_none()
            && turns
                .last()
                .is_some_and(|(_, message_text)| !message_text.contains(close))
        {
            return Some(Err(FieldError::AlreadyRendered { mark: open }));
        }
        let turns = turns.into_iter().map(|(role, message_text)| {
            let message_text = message_text.split(close).next().unwrap_or(message_text);
            json!({"role": role.trim(), "content": message_text.trim()})
        });
        return Some(Ok(turns.collect()));
    }
    let other = OTHERS.iter().find(|mark| text.starts_with(**mark))?;
    Some(Err(FieldError::AlreadyRendered { mark: other }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rendered_prompt_is_parsed_back_into_messages() {
        let expected = json!([
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": "1 + 1?"},
        ]);
        for text in [
            "<|im_start|>system\nBe brief.<|im_end|>\n<|im_start|>user\n1 + 1?<|im_end|>\n<|im_start|>assistant\n",
            "<|begin_of_text|><|start_header_id|>system<|end_header_id|>\n\nBe brief.<|eot_id|>\
             <|start_header_id|>user<|end_header_id|>\n\n1 + 1?<|eot_id|>\
             <|start_header_id|>assistant<|end_header_id|>\n\n",
            "<|im_start|>system\nBe brief.<|im_end|>\n<|im_start|>user\n1 + 1?<|im_end|>",
        ] {
            assert_eq!(turns(text), Some(Ok(expected.clone())), "{text}");
        }
        assert_eq!(turns("What does <|im_start|> mean?"), None);
    }

    #[test]
    fn unconvertible_template_markup_suggests_disabling_chat() {
        for text in [
            "<|im_start|>user\n1 + 1?<|im_end|>\n<|im_start|>assistant\nLet me think. <think>",
            "<s>[INST] 1 + 1? [/INST]",
            "<|im_start|>",
        ] {
            let error = turns(text).unwrap().unwrap_err().to_string();
            assert!(error.contains("data.chat = false"), "{error}");
        }
    }
}
