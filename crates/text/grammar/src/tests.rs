//! Samples random completions under a grammar, and checks that they always match it.

use serde_json::{Value, json};
use tina_model_files::{ModelConfig, TextModel, Tokenizer};

use super::*;

/// The multi-byte tokens of the test vocabulary. The vocabulary also has the 256 single bytes, an
/// end-of-turn token and the reasoning markers.
const LONGER: [&str; 6] = ["yes", "no", "\":", "},", "true", "12"];
const END: u32 = 262;
const OPEN: u32 = 263;
const CLOSE: u32 = 264;

fn model() -> TextModel {
    // In GPT-2's byte-level alphabet, printable bytes map to themselves and the others to code
    // points from U+0100.
    let mut others = 0x100..;
    let mut character = |byte: u8| match byte {
        b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff => char::from(byte),
        _ => others.next().and_then(char::from_u32).unwrap(),
    };
    let bytes = (0..=255).map(|byte| character(byte).to_string());
    let tokens = bytes.chain(LONGER.map(str::to_owned)).zip(0..);
    let vocab: Value = tokens.map(|(token, id)| (token, json!(id))).collect();
    let special = [
        (END, "<|im_end|>", true),
        (OPEN, "<think>", false),
        (CLOSE, "</think>", true),
    ];
    let added = special.map(|(id, content, special)| {
        json!({"id": id, "content": content, "special": special, "single_word": false, "lstrip": false,
            "rstrip": false, "normalized": false})
    });
    let level = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false});
    let tokenizer = json!({
        "version": "1.0", "added_tokens": added, "pre_tokenizer": level, "decoder": level,
        "model": {"type": "BPE", "vocab": vocab, "merges": []},
    });
    let config = json!({
        "model_type": "llama", "vocab_size": 300, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1,
        "num_attention_heads": 1, "max_position_embeddings": 1000, "rms_norm_eps": 1e-5,
    });
    TextModel {
        config: ModelConfig::from_hf_json(&config.to_string()).unwrap(),
        tokenizer: Tokenizer::from_json(tokenizer.to_string().as_bytes()).unwrap(),
        chat: None,
        dialect: tina_model_files::TemplateDialect::Transformers,
        special_tokens: Vec::new(),
        stop_token_ids: vec![END],
        end_token: None,
    }
}

/// Generates a completion by sampling uniformly from the allowed tokens.
fn answer(grammars: &GrammarCompiler, grammar: &Grammar, prompt: &[u32], seed: u64) -> Vec<u32> {
    let mut state = grammars.start(grammar, prompt).unwrap();
    let mut random = seed;
    let mut tokens = Vec::new();
    while !state.is_complete() {
        let allowed = state.allowed().unwrap();
        let mut logits = vec![0.0; 300];
        allowed.mask_logits(&mut logits);
        let choices: Vec<u32> = (0..300).filter(|id| logits[*id as usize] == 0.0).collect();
        assert_eq!(allowed.is_single_token(), choices.len() == 1);
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        let token = choices[(random >> 33) as usize % choices.len()];
        tokens.push(token);
        if token == END {
            break;
        }
        state.push(token).unwrap();
        assert!(tokens.len() < 5000, "the completion does not end");
    }
    tokens
}

fn text(model: &TextModel, tokens: &[u32]) -> String {
    model
        .tokenizer
        .decode(tokens, false)
        .unwrap()
        .replace("<|im_end|>", "")
}

#[test]
fn random_completions_satisfy_their_grammar() {
    let model = model();
    let grammars = GrammarCompiler::new(&model);
    let is_person = |text: &str| {
        let value: Value = serde_json::from_str(text).unwrap();
        let object = value.as_object().unwrap();
        let names: Vec<&String> = object.keys().collect();
        // JSON allows the integer `-0`, which serde_json reads as a float.
        let age = match value["age"].as_f64() {
            Some(age) if age == 0.0 && age.is_sign_negative() => 0,
            _ => value["age"].as_i64().unwrap(),
        };
        names == ["name", "age", "tags"]
            && value["name"].as_str().unwrap().chars().count() <= 8
            && (0..=150).contains(&age)
            && value["tags"]
                .as_array()
                .unwrap()
                .iter()
                .all(|tag| tag == "a" || tag == "b")
    };
    let person = json!({"type": "object", "additionalProperties": false, "required": ["name", "age", "tags"], "properties": {
        "name": {"type": "string", "maxLength": 8}, "age": {"type": "integer", "minimum": 0, "maximum": 150},
        "tags": {"type": "array", "items": {"enum": ["a", "b"]}, "maxItems": 3},
    }});
    // This schema doesn't forbid additional properties.
    let inner = json!({"type": "object", "properties": {"c": {"const": {"properties": {}}}}});
    let open = json!({"$defs": {"b": inner}, "type": "object", "required": ["a"], "properties": {"a": {"$ref": "#/$defs/b"}}});
    type Fits<'a> = &'a dyn Fn(&str) -> bool;
    let cases: [(Grammar, Fits<'_>); 6] = [
        (Grammar::schema(&person).unwrap(), &is_person),
        (
            Grammar::schema_text(
                r#"{"type": "object", "additionalProperties": {"type": "string"}}"#,
            )
            .unwrap(),
            &|text| serde_json::from_str::<Value>(text).unwrap().is_object(),
        ),
        (Grammar::schema(&open).unwrap(), &|text| {
            let value: Value = serde_json::from_str(text).unwrap();
            let inner = value["a"].as_object().unwrap();
            value.as_object().unwrap().len() == 1 && inner.keys().all(|key| key == "c")
        }),
        (
            Grammar::choices(&["yes", "yes, please", "no", "\"\n/"]).unwrap(),
            &|text| ["yes", "yes, please", "no", "\"\n/"].contains(&text),
        ),
        (Grammar::regex(r"^\d{2}/\d{4}$").unwrap(), &|text| {
            text.len() == 7 && text.as_bytes()[2] == b'/'
        }),
        (
            Grammar::any_of(&[Grammar::text("a b"), Grammar::token(OPEN)]),
            &|text| text == "a b" || text == "<think>",
        ),
    ];
    let closed = model.tokenizer.encode("<think>\n\n</think>\n\n").unwrap();
    for (at, (grammar, fits)) in cases.iter().enumerate() {
        for seed in 0..60 {
            let tokens = answer(&grammars, grammar, &closed, seed);
            let text = text(&model, &tokens);
            assert!(fits(&text), "{at}: {text}");
            let answered: Vec<u32> = tokens.iter().copied().filter(|id| *id != END).collect();
            let allowed = grammars.allowed(grammar, &closed, &answered).unwrap();
            assert_eq!(allowed.len(), answered.len());
        }
    }
}

#[test]
fn reasoning_precedes_the_constrained_output() {
    let model = model();
    let grammars = GrammarCompiler::new(&model);
    let grammar = Grammar::choices(&["yes", "no"]).unwrap();
    let [asked, opened] = ["assistant\n", "assistant\n<think>\n"]
        .map(|prompt| model.tokenizer.encode(prompt).unwrap());
    let mut thought = 0;
    for seed in 0..40 {
        for prompt in [&asked, &opened] {
            let tokens = answer(&grammars, &grammar, prompt, seed);
            let thinks = prompt == &opened || tokens[0] == OPEN;
            thought += usize::from(thinks);
            let answer = tokens.rsplit(|token| *token == CLOSE).next().unwrap();
            assert_eq!(tokens.contains(&CLOSE), thinks);
            assert!(["yes", "no"].contains(&text(&model, answer).trim_start()));

            let prompt = prompt_end(prompt, &model.tokenizer).unwrap();
            let completion = text(&model, &tokens);
            let reply = tina_reply::ParsedReply::without_template(&completion, &prompt);
            assert!(
                ["yes", "no"].contains(&reply.answer().unwrap().trim_start()),
                "{completion}"
            );
            assert_eq!(reply.has_reasoning(), thinks);
        }
    }
    assert!(thought > 40, "no completion opened a reasoning block");
}

#[test]
fn an_unsupported_constraint_is_rejected_with_the_offending_part() {
    let schema = |schema: Value| Grammar::schema(&schema).unwrap_err().to_string();
    for (error, words) in [
        (schema(json!([])), "must be a JSON object"),
        (
            schema(
                json!({"type": "object", "properties": {"when": {"type": "string", "format": "week"}}}),
            ),
            "week",
        ),
        (schema(json!({"if": {"type": "string"}})), "if"),
        (
            Grammar::regex("(").unwrap_err().to_string(),
            "unclosed group",
        ),
        (Grammar::regex("(?=a)b").unwrap_err().to_string(), "look"),
        (
            Grammar::choices::<&str>(&[]).unwrap_err().to_string(),
            "at least one choice",
        ),
        (
            Grammar::schema_text("schema.json").unwrap_err().to_string(),
            "schema.json",
        ),
    ] {
        assert!(error.contains(words) && !error.contains('\n'), "{error}");
    }
}

#[test]
fn tokens_that_violate_the_grammar_are_an_error() {
    let model = model();
    let grammars = GrammarCompiler::new(&model);
    let grammar = Grammar::choices(&["yes", "no"]).unwrap();
    let no = model.tokenizer.encode("</think>").unwrap();
    assert!(grammars.allowed(&grammar, &no, &[257]).is_ok());
    assert!(grammars.allowed(&grammar, &no, &[258]).is_err());
}

#[test]
fn thousands_of_choices_work_and_too_many_are_refused() {
    let model = model();
    let grammars = GrammarCompiler::new(&model);
    let prompt = model.tokenizer.encode("</think>").unwrap();
    // Many of these begin with another one.
    let choices = |count: u64| {
        Vec::from_iter((0..count).map(|n| format!("{:x}\"", n * 7919).replace("0\"", "")))
    };
    for count in [1_000, 2_500, 20_000] {
        let choices = choices(count + 1).split_off(1);
        let grammar = Grammar::choices(&choices).unwrap();
        for seed in 0..5 {
            let text = text(&model, &answer(&grammars, &grammar, &prompt, seed));
            assert!(choices.contains(&text), "{count}: {text}");
        }
    }
    let error = Grammar::choices(&vec!["a"; 100_000])
        .unwrap_err()
        .to_string();
    assert!(error.contains("at most 20000"), "{error}");
}
