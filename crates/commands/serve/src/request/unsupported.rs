//! Accounts for every field of a request. It is obeyed, can't change the reply, is refused, or is
//! unknown and causes a warning. Unknown fields aren't refused, because clients keep adding some.

use serde_json::Value;

use super::Fields;
use crate::{ApiError, warn_once};

/// The fields that `request`, `messages` and `grammar` read, or refuse with advice of their own.
const READ: &str = "add_generation_prompt add_special_tokens chat_template_kwargs \
    continue_final_message documents echo enable_thinking grammar guided_choice guided_grammar \
    guided_json guided_regex include_stop_str_in_output json_schema logprobs max_completion_tokens \
    max_tokens messages min_p model n no_stop_trim parallel_tool_calls prompt prompt_logprobs \
    reasoning_effort regex response_format return_token_ids return_tokens_as_token_ids seed \
    skip_special_tokens stop stop_token_ids stream stream_options structural_tag structured_outputs \
    temperature tool_choice tools top_k top_logprobs top_p";

/// The fields for accounting, caching and scheduling, and those that only qualify a refused field.
const WITHOUT_EFFECT: &str = "background cache_control cache_prompt cache_salt client_metadata \
    context_management early_stopping function_call guided_decoding_backend length_penalty metadata prediction \
    priority prompt_cache_key prompt_cache_retention request_id safety_identifier service_tier \
    session_id spaces_between_special_tokens store stream_interval truncation truncation_side user";

/// Unsupported fields of OpenAI's API, vLLM, SGLang and llama.cpp that change the reply. Each has
/// the value, as JSON, with which it does nothing. An empty string, list or object does nothing too.
const REFUSED: &[(&str, &str)] = &[
    ("allowed_token_ids", "null"),
    ("audio", "null"),
    ("bad_words", "null"),
    ("chat_template", "null"),
    ("custom_logit_processor", "null"),
    ("dry_multiplier", "0"),
    ("ebnf", "null"),
    ("frequency_penalty", "0"),
    ("functions", "null"),
    ("guided_whitespace_pattern", "null"),
    ("ignore_eos", "false"),
    ("include_reasoning", "true"),
    ("logit_bias", "null"),
    ("logits_processors", "null"),
    ("logprob_token_ids", "null"),
    ("lora_path", "null"),
    ("min_new_tokens", "0"),
    ("min_tokens", "0"),
    ("mirostat", "0"),
    ("modalities", "[\"text\"]"),
    ("output_format", "null"),
    ("presence_penalty", "0"),
    ("prompt_embeds", "null"),
    ("repeat_penalty", "1"),
    ("repetition_detection", "null"),
    ("repetition_penalty", "1"),
    ("return_prompt_text", "false"),
    ("stop_regex", "null"),
    ("suffix", "null"),
    ("thinking_token_budget", "-1"),
    ("truncate_prompt_tokens", "null"),
    ("typical_p", "1"),
    ("use_beam_search", "false"),
    ("vllm_xargs", "null"),
    ("watermarking", "false"),
    ("web_search_options", "null"),
    ("xtc_probability", "0"),
];

pub(super) fn check(fields: Fields<'_>) -> Result<(), ApiError> {
    for (name, neutral) in REFUSED {
        fields.refuse(name, |value| does_nothing(name, value, neutral))?;
    }
    fields.refuse("best_of", |value| {
        value == 1 || Some(value) == fields.value("n")
    })?;

    for name in unknown(fields) {
        warn_once(&format!(
            "requests have the field {name:?}, which Tina doesn't know and ignores"
        ));
    }
    Ok(())
}

fn does_nothing(name: &str, value: &Value, neutral: &str) -> bool {
    let neutral: Value = serde_json::from_str(neutral).unwrap_or_default();
    match value {
        Value::Number(number) => number.as_f64() == neutral.as_f64(),
        Value::String(text) if text.is_empty() => true,
        Value::Array(items) if items.is_empty() => true,
        // Web search is turned on by its mere presence.
        Value::Object(entries) if entries.is_empty() => name != "web_search_options",
        _ => *value == neutral,
    }
}

pub(super) fn unknown(fields: Fields<'_>) -> Vec<&str> {
    let is_known = |name: &str| {
        let mut accepted = READ.split(' ').chain(WITHOUT_EFFECT.split(' '));
        name == "best_of"
            || accepted.any(|known| known == name)
            || REFUSED.iter().any(|(refused, _)| *refused == name)
    };
    let given = fields.0.iter().filter(|(_, value)| !value.is_null());
    let names = given.map(|(name, _)| name.as_str());
    names.filter(|name| !is_known(name)).collect()
}
