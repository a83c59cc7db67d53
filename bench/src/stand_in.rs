//! The text files of a model that has only an architecture.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tina_model::{CHAT_TEMPLATE, ModelConfig};

use crate::Result;

/// The stand-in tokenizer's first tokens. The very first one ends a completion.
const SPECIAL_TOKENS: [&str; 4] = [
    "<｜end▁of▁sentence｜>",
    "<｜begin▁of▁sentence｜>",
    "<｜User｜>",
    "<｜Assistant｜>",
];
const TEMPLATE: &str = "{% for message in messages %}\
    {% if message.role == 'assistant' %}<｜Assistant｜>{{ message.content }}{{ eos_token }}\
    {% else %}<｜User｜>{{ message.content }}{% endif %}{% endfor %}\
    {% if add_generation_prompt %}<｜Assistant｜>{% endif %}";
/// Byte-level BPE writes a space as this character.
const SPACE: &str = "Ġ";
pub(crate) const EOS_TOKEN: u32 = 0;

/// The contents of a model's text files, by name.
pub(crate) type Files = BTreeMap<&'static str, String>;

/// Returns a stand-in tokenizer and a chat template.
pub(crate) fn text_files(vocab_size: usize) -> Files {
    let names = json!({ "eos_token": SPECIAL_TOKENS[0], "bos_token": SPECIAL_TOKENS[1] });
    Files::from([
        ("tokenizer.json", tokenizer(vocab_size).to_string()),
        ("tokenizer_config.json", names.to_string()),
        (CHAT_TEMPLATE, TEMPLATE.to_owned()),
    ])
}

/// Returns the text of `config.json`.
pub(crate) fn config_file(config: &ModelConfig, eos_token: u32) -> Result<String> {
    let mut json = config.to_hf_json()?;
    json.insert("eos_token_id".to_owned(), eos_token.into());
    Ok(json!(json).to_string())
}

/// Builds a byte-level BPE. Its tokens are a word's first three letters, and pairs of letters.
fn tokenizer(vocab_size: usize) -> Value {
    let bytes = ('!'..='~').chain('¡'..='¬').chain('®'..='Ń');
    let mut tokens = Vec::from(SPECIAL_TOKENS.map(String::from));
    tokens.extend(bytes.map(String::from));

    let mut stems = vec![SPACE.to_owned()];
    for first in 'a'..='z' {
        stems.push(format!("{SPACE}{first}"));
        stems.extend(('a'..='z').map(|second| format!("{SPACE}{first}{second}")));
    }
    stems.extend(('a'..='z').map(String::from));
    let mut merges = Vec::new();
    for stem in stems {
        for letter in ('a'..='z').take(vocab_size.saturating_sub(tokens.len())) {
            tokens.push(format!("{stem}{letter}"));
            merges.push(format!("{stem} {letter}"));
        }
    }

    let mut added = Vec::new();
    for (id, token) in SPECIAL_TOKENS.iter().enumerate() {
        added.push(json!({
            "id": id, "content": token, "special": true,
            "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
        }));
    }
    let vocab: BTreeMap<String, u32> = tokens.into_iter().zip(0..).collect();
    let byte_level =
        json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false });
    json!({
        "version": "1.0", "added_tokens": added, "pre_tokenizer": byte_level, "decoder": byte_level,
        "model": { "type": "BPE", "vocab": vocab, "merges": merges },
    })
}
