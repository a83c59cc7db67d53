//! Writes the tokenizer's metadata that [`mod@super::tokenizer`] reads.

use candle_core::quantized::gguf_file::Value;
use itertools::Itertools as _;
use serde_json::Value as Json;

use super::tokenizer::{CONTROL, GgufVocabulary, PRE_TOKENIZERS, USER_DEFINED};
use crate::{
    error::{Result, unsupported},
    source::TextModel,
    tokenizer::{Tokenizer, failed},
};

const NORMAL: i64 = 1;
const UNUSED: i64 = 5;

/// A sample text that identifies a tokenizer's pre-tokenizer, because each pre-tokenizer splits it
/// differently. It has digits, contractions, whitespace, punctuation, several scripts and combining
/// marks.
const TRIAL: &str = "Hello World, it's 12345 + 3.14159 = x2\n\n  I'LL say:\treturn (a+b)**2;  \r\n don't  \
                     über naïve 日本語テスト мир 🙂👍🏽 !!! ___ ٣٤٥ ½ a1b22c333\n \
                     हिन्दी e\u{301} ❤\u{fe0f} a  12";

/// The `tokenizer.*` metadata of a model.
pub(super) fn metadata(text: &TextModel) -> Result<Vec<(String, Value)>> {
    let json: Json = serde_json::from_str(&text.tokenizer.to_json()?).map_err(failed)?;
    let (tokens, kinds) = tokens(&json, text.config.vocab_size);
    let merges = merges(&json);
    let pre = pre_tokenizer(&text.tokenizer, &tokens, &kinds, &merges)?;

    let texts = |all: Vec<String>| Value::Array(all.into_iter().map(Value::String).collect());
    let kinds = kinds.into_iter().map(|kind| Value::I32(kind as i32));
    let mut metadata = vec![
        ("model", Value::String("gpt2".to_owned())),
        ("pre", Value::String(pre.to_owned())),
        ("token_type", Value::Array(kinds.collect())),
        ("tokens", texts(tokens)),
        ("merges", texts(merges)),
    ];
    let mut special = |key, id: Option<u32>| {
        metadata.extend(id.map(|id| (key, Value::U32(id))));
    };
    let named = |name: &str| {
        let (_, token) = text.special_tokens.iter().find(|(own, _)| own == name)?;
        text.tokenizer.special(token)
    };
    let first = first_token(&text.tokenizer)?;
    let eos = (text.end_token.or_else(|| named("eos_token")))
        .or_else(|| text.stop_token_ids.first().copied());
    let turn = text.chat.as_ref().and_then(|chat| chat.end_of_turn());
    let turn = turn.and_then(|end| text.tokenizer.special(&end));
    special("bos_token_id", first.or_else(|| named("bos_token")));
    special("eos_token_id", eos);
    special("eot_token_id", turn.filter(|turn| Some(*turn) != eos));
    special("unknown_token_id", named("unk_token"));
    special("padding_token_id", named("pad_token"));
    special("seperator_token_id", named("sep_token"));
    special("mask_token_id", named("mask_token"));
    metadata.push(("add_bos_token", Value::Bool(first.is_some())));
    let with_prefix = |(key, value)| (format!("tokenizer.ggml.{key}"), value);
    Ok(metadata.into_iter().map(with_prefix).collect())
}

/// Returns the text and the GGUF token type of each token, with one entry for each row of the
/// embedding.
fn tokens(json: &Json, rows: usize) -> (Vec<String>, Vec<i64>) {
    let mut tokens: Vec<String> = (0..rows).map(|id| format!("[PAD{id}]")).collect();
    let mut kinds = vec![UNUSED; rows];
    let mut set = |id: &Json, text: &str, kind| {
        let id = id.as_u64().and_then(|id| usize::try_from(id).ok());
        if let Some(id) = id.filter(|id| *id < rows) {
            (tokens[id], kinds[id]) = (text.to_owned(), kind);
        }
    };
    for (text, id) in json["model"]["vocab"].as_object().into_iter().flatten() {
        set(id, text, NORMAL);
    }
    for token in json["added_tokens"].as_array().into_iter().flatten() {
        let kind = match token["special"].as_bool() {
            Some(true) => CONTROL,
            _ => USER_DEFINED,
        };
        let text = token["content"].as_str().unwrap_or_default();
        set(&token["id"], text, kind);
    }
    (tokens, kinds)
}

/// Returns the BPE merges of a `tokenizer.json`, each as two tokens separated by a space.
fn merges(json: &Json) -> Vec<String> {
    let merges = json["model"]["merges"].as_array().into_iter().flatten();
    let merges = merges.map(|merge| match merge.as_array() {
        Some(pair) => pair.iter().filter_map(Json::as_str).join(" "),
        None => merge.as_str().unwrap_or_default().to_owned(),
    });
    merges.collect()
}

/// Finds the GGUF pre-tokenizer name (`tokenizer.ggml.pre`) that tokenizes the sample text
/// [`TRIAL`] in the same way as the model's own tokenizer.
fn pre_tokenizer(
    tokenizer: &Tokenizer,
    tokens: &[String],
    kinds: &[i64],
    merges: &[String],
) -> Result<&'static str> {
    let tokens: Vec<&str> = tokens.iter().map(String::as_str).collect();
    let merges: Vec<&str> = merges.iter().map(String::as_str).collect();
    let expected = tokenizer.encode(TRIAL)?;
    for (pre, _) in PRE_TOKENIZERS {
        let vocabulary = GgufVocabulary {
            pre,
            tokens: &tokens,
            kinds,
            merges: &merges,
            bos: None,
            eos: None,
        };
        let again = Tokenizer::from_gguf(&vocabulary).and_then(|it| it.encode(TRIAL));
        if again.is_ok_and(|again| again == expected) {
            return Ok(pre);
        }
    }
    unsupported(
        "a GGUF file of this model: its tokenizer isn't a byte-level BPE that Tina can write. \
         Export a folder, and convert that with llama.cpp's convert_hf_to_gguf.py",
    )
}

/// The BOS token that the tokenizer adds, if any.
fn first_token(tokenizer: &Tokenizer) -> Result<Option<u32>> {
    let document = tokenizer.encode_document("a")?;
    let bare = tokenizer.encode("a")?;
    if document.len() > bare.len() && document.first() != bare.first() {
        return Ok(document.first().copied());
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gguf::tokenizer::tests::vocabulary;

    #[test]
    fn a_pre_tokenizer_is_known_by_what_it_makes_of_a_text() {
        for pre in ["gpt-2", "smollm", "qwen2", "qwen35", "minicpm5"] {
            let tokenizer = vocabulary(pre).unwrap();
            let json: Json = serde_json::from_str(&tokenizer.to_json().unwrap()).unwrap();
            let (tokens, kinds) = tokens(&json, 48);
            let found = pre_tokenizer(&tokenizer, &tokens, &kinds, &merges(&json));
            assert_eq!(found.unwrap(), pre);
        }
    }
}
