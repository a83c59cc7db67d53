//! Prompts that have been through a chat template already, taken apart into their turns. So every model is asked them
//! in its own template.

use serde_json::{Value, json};

/// What stands before a turn's role, between role and text, and behind the text: of Qwen and many others, Llama 3,
/// Gemma, and Granite.
const FORMS: [[&str; 3]; 4] = [
    ["<|im_start|>", "\n", "<|im_end|>"],
    ["<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"],
    ["<start_of_turn>", "\n", "<end_of_turn>"],
    ["<|start_of_role|>", "<|end_of_role|>", "<|end_of_text|>"],
];
/// Beginnings of prompts in templates that aren't taken apart.
const OTHERS: [&str; 4] = ["[INST]", "<|user|>", "<|system|>", "<｜"];
/// Tokens that begin a text; a template puts them there anew.
const BEGINNINGS: [&str; 4] = ["<|begin_of_text|>", "<|startoftext|>", "<bos>", "<s>"];

/// Tokens that end a text. Files for fine-tuning have them behind their answers, and no completion does.
const ENDINGS: [&str; 7] = [
    // OpenAI once asked for such a mark.
    "###",
    "<|endoftext|>",
    "<|im_end|>",
    "<|eot_id|>",
    "<end_of_turn>",
    "<eos>",
    "</s>",
];

/// An answer without the token that ends it.
pub(super) fn without_ending(answer: &str) -> &str {
    let whole = answer.trim_end();
    let ended = ENDINGS.iter().find_map(|mark| whole.strip_suffix(mark));
    ended.unwrap_or(answer)
}

/// The turns of a prompt, as a row has them; `None`: the text has been through no template.
/// An error: the answer has begun already, or the template is none that can be taken apart.
pub(super) fn turns(text: &str) -> Option<Result<Value, String>> {
    let text = text.trim_start();
    let begun = BEGINNINGS.iter().find_map(|mark| text.strip_prefix(mark));
    let text = begun.unwrap_or(text).trim_start();
    if let Some([open, middle, close]) = FORMS.iter().find(|[open, ..]| text.starts_with(open)) {
        let turns = text.split(open).skip(1);
        let turns: Option<Vec<_>> = turns.map(|turn| turn.split_once(middle)).collect();
        let Some(mut turns) = turns.filter(|turns| !turns.is_empty()) else {
            return Some(Err(stays(open)));
        };
        // The mark behind which the model goes on.
        let next = turns.pop_if(|(_, message_text)| message_text.trim().is_empty());
        if next.is_none()
            && turns
                .last()
                .is_some_and(|(_, message_text)| !message_text.contains(close))
        {
            return Some(Err(stays(open)));
        }
        let turns = turns.into_iter().map(|(role, message_text)| {
            let message_text = message_text.split(close).next().unwrap_or(message_text);
            json!({"role": role.trim(), "content": message_text.trim()})
        });
        return Some(Ok(turns.collect()));
    }
    let other = OTHERS.iter().find(|mark| text.starts_with(**mark))?;
    Some(Err(stays(other)))
}

fn stays(mark: &str) -> String {
    format!(
        "the prompt begins with {mark}: it has been through a chat template already, and can't be put into another one; \
         data.chat = false asks it as it stands"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rendered_prompt_is_its_turns_again() {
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
    fn what_must_stay_as_it_is_says_how() {
        for text in [
            "<|im_start|>user\n1 + 1?<|im_end|>\n<|im_start|>assistant\nLet me think. <think>",
            "<s>[INST] 1 + 1? [/INST]",
            "<|im_start|>",
        ] {
            let error = turns(text).unwrap().unwrap_err();
            assert!(error.contains("data.chat = false"), "{error}");
        }
    }
}
