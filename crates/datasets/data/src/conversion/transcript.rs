//! Splits a single text that holds a whole conversation, such as an Alpaca prompt with its
//! response, into messages.

use serde_json::{Value, json};

use super::markup;
use crate::looks::name_words;

/// The markers that begin a user's message and an assistant's message in each format. A format
/// comes before those whose markers are part of its own.
const FORMATS: [[&str; 2]; 16] = [
    ["### Instruction:", "### Response:"],
    ["### Instruction:", "### Output:"],
    ["### Instruction:", "### Answer:"],
    ["### Input:", "### Response:"],
    ["### Question:", "### Answer:"],
    ["### Human:", "### Assistant:"],
    ["### User:", "### Assistant:"],
    ["[INST]", "[/INST]"],
    ["<|user|>", "<|assistant|>"],
    ["<human>:", "<bot>:"],
    ["Human:", "Assistant:"],
    ["User:", "Assistant:"],
    ["USER:", "ASSISTANT:"],
    ["Instruction:", "Response:"],
    ["Question:", "Answer:"],
    ["Q:", "A:"],
];
/// Words in the last heading of a template that show that the reply follows it.
const REPLY_HEADINGS: &str = "\
    response answer output reply completion assistant summary translation correction label sentiment sql json";
/// Markup that belongs to no message. Alpaca's input simply follows its instruction.
const NOISE: [&str; 9] = [
    "<|end|>",
    "### Input:\n",
    "### Input:",
    "<s>",
    "</s>",
    "<|system|>",
    "<<SYS>>",
    "<</SYS>>",
    "### End",
];
/// Alpaca's preamble only describes the format, which the chat template replaces.
const PREAMBLE: &str = "Below is an instruction";

/// Returns the messages of a text in a known format, which must end with an assistant's message.
pub(crate) fn split_transcript(text: &str) -> Option<Value> {
    let messages = match markup::turns(text) {
        Some(Ok(messages)) => messages,
        _ => {
            let known = FORMATS.iter().find_map(|markers| split(text, *markers));
            known.or_else(|| split_at_reply_heading(text))?
        }
    };
    let last = messages.as_array()?.last()?;
    (last["role"] == "assistant").then_some(messages)
}

/// Splits a template with headings of its own, such as `### Minutes:` and `### Summary:`. The
/// earlier headings stay in the prompt, because they tell its parts apart.
fn split_at_reply_heading(text: &str) -> Option<Value> {
    let (prompt, last) = text.rsplit_once("### ")?;
    let (heading, reply) = last.split_once(':')?;
    let words = name_words(heading);
    let is_reply = REPLY_HEADINGS
        .split(' ')
        .any(|known| words.iter().any(|word| word == known));
    let reply = markup::without_ending(reply).trim();
    if !is_reply || heading.contains('\n') || !prompt.contains("### ") || reply.is_empty() {
        return None;
    }
    Some(json!([
        {"role": "user", "content": prompt.trim()},
        {"role": "assistant", "content": reply},
    ]))
}

/// Returns the messages of a prompt in a known format, which must end where the reply would begin.
pub(crate) fn split_prompt(text: &str) -> Option<Value> {
    let markers = FORMATS
        .iter()
        .find(|[_, assistant]| text.trim_end().ends_with(assistant))?;
    let mut messages = split(text, *markers)?;
    messages
        .as_array_mut()?
        .pop_if(|reply| reply["content"] == "")?;
    Some(messages)
}

/// Splits a text at the first place where `marker` isn't the end of a longer word.
fn split_at<'a>(text: &'a str, marker: &str) -> Option<(&'a str, &'a str)> {
    let is_word = marker.starts_with(char::is_alphabetic);
    let mut places = text.match_indices(marker).map(|(at, _)| at);
    let at = places.find(|at| !is_word || !text[..*at].ends_with(char::is_alphanumeric))?;
    Some((&text[..at], &text[at + marker.len()..]))
}

fn split(text: &str, [user, assistant]: [&str; 2]) -> Option<Value> {
    let message = |role: &str, text: &str| {
        let text = NOISE
            .iter()
            .fold(text.to_owned(), |text, noise| text.replace(noise, ""));
        json!({"role": role, "content": markup::without_ending(&text).trim()})
    };
    let (before, mut rest) = split_at(text, user)?;
    let system = message("system", before);
    let mut messages = Vec::new();
    if system["content"] != "" && !before.trim_start().starts_with(PREAMBLE) {
        messages.push(system);
    }
    // A final message of the user has no reply to train on, so it is left out.
    while let Some((question, after)) = split_at(rest, assistant) {
        let (reply, next) = split_at(after, user).unwrap_or((after, ""));
        messages.extend([message("user", question), message("assistant", reply)]);
        rest = next;
    }
    (messages.len() >= 2).then(|| messages.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(text: &str) -> Vec<String> {
        let messages = split_transcript(text).unwrap_or_default();
        let messages = messages.as_array().into_iter().flatten();
        let line = |one: &Value| {
            format!(
                "{}: {}",
                one["role"].as_str().unwrap(),
                one["content"].as_str().unwrap()
            )
        };
        messages.map(line).collect()
    }

    #[test]
    fn known_formats_give_the_same_messages() {
        for text in [
            "Below is an instruction that describes a task.\n\n### Instruction:\nHi\n\n### Response:\nHello</s>",
            "### Human: Hi### Assistant: Hello### Human: Unanswered",
            "\n\nHuman: Hi\n\nAssistant: Hello",
            "<s>[INST] Hi [/INST] Hello </s>",
            "<|user|>\nHi</s>\n<|assistant|>\nHello</s>",
            "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\nHello<|im_end|>\n",
        ] {
            assert_eq!(contents(text), ["user: Hi", "assistant: Hello"], "{text}");
        }
    }

    #[test]
    fn every_turn_and_the_text_before_them_are_kept() {
        let text = "Be brief.\nUser: Hi\nAssistant: Hello\nUser: Bye\nAssistant: Bye!";
        let expected = [
            "system: Be brief.",
            "user: Hi",
            "assistant: Hello",
            "user: Bye",
            "assistant: Bye!",
        ];
        assert_eq!(contents(text), expected);
        let text = "### Instruction:\nAdd.\n\n### Input:\n1, 2\n\n### Response:\n3";
        assert_eq!(contents(text), ["user: Add.\n\n1, 2", "assistant: 3"]);
        let text = "### Minutes:\nWe met.\n\n### Short summary:\nMet.";
        assert_eq!(
            contents(text),
            ["user: ### Minutes:\nWe met.", "assistant: Met."]
        );
    }

    #[test]
    fn a_prompt_is_split_unless_it_prefills_the_reply() {
        let expected = json!([{"role": "user", "content": "Hi"}]);
        for text in [
            "<s>[INST] Hi [/INST]",
            "<|user|>\nHi<|end|>\n<|assistant|>\n",
        ] {
            assert_eq!(split_prompt(text).as_ref(), Some(&expected), "{text}");
        }
        assert_eq!(split_prompt("[INST] Hi [/INST] Well,"), None);
    }

    #[test]
    fn other_texts_are_not_split() {
        for text in [
            "See the FAQ: it is from the USA: really",
            "Human: no reply",
            "### Ingredients:\nTea\n### Steps:\nBrew it.",
            "### Minutes:\nWe met.\n### Summary:\n",
            "",
        ] {
            assert_eq!(split_transcript(text), None, "{text}");
        }
    }
}
