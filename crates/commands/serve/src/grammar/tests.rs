//! Tests constrained decoding with a tiny random model at temperature 2, whose output must still
//! match the grammar.

use std::sync::Arc;

use tina_proto::v1::FinishReason;

use super::*;
use crate::{
    answer,
    choice::Choice,
    engines::Engines,
    reply::Reply,
    request::{self, GenerationRequest},
    testing::{served, tokenizer_with},
};

fn plan(served: &crate::ServedModel, asked: &Value) -> Result<GenerationRequest, ApiError> {
    let mut body = json!({
        "messages": [{"role": "user", "content": "?"}], "temperature": 2, "max_tokens": 400, "n": 8,
    });
    let fields = asked.as_object().unwrap().clone();
    body.as_object_mut().unwrap().extend(fields);
    request::chat(body.as_object().unwrap(), served)
}

#[tokio::test]
async fn structured_output_is_valid_at_temperature_2() {
    let schema = json!({"type": "object", "required": ["label", "score"], "additionalProperties": false, "properties": {
        "label": {"enum": ["good", "bad"]}, "score": {"type": "integer", "minimum": 1, "maximum": 10},
        "why": {"type": "string", "maxLength": 20},
    }});
    let is_rated = |text: &str| {
        let value: Value = serde_json::from_str(text).unwrap();
        let is_known = |key: &String| ["label", "score", "why"].contains(&&**key);
        (value["label"] == "good" || value["label"] == "bad")
            && (1..=10).contains(&value["score"].as_i64().unwrap())
            && value.as_object().unwrap().keys().all(is_known)
    };
    let is_choice = |text: &str| ["a", "b or c"].contains(&text);
    let is_date = |text: &str| text.len() == 10 && text.as_bytes()[4] == b'-';
    let named = json!({"type": "json_schema", "json_schema": {"name": "rating", "schema": schema}});
    type Fits<'a> = &'a dyn Fn(&str) -> bool;
    let cases: [(Value, Fits<'_>); 6] = [
        (json!({"response_format": named}), &is_rated),
        (json!({"structured_outputs": {"json": schema}}), &is_rated),
        (json!({"guided_json": schema.to_string()}), &is_rated),
        (
            json!({"structured_outputs": {"choice": ["a", "b or c"]}}),
            &is_choice,
        ),
        (json!({"guided_choice": ["a", "b or c"]}), &is_choice),
        (
            json!({"structured_outputs": {"regex": r"\d{4}-\d\d-\d\d"}}),
            &is_date,
        ),
    ];
    let served = Arc::new(served());
    let engine = Engines::new(Arc::clone(&served), true)
        .get(None)
        .await
        .unwrap();
    for (asked, fits) in &cases {
        let reply = Reply {
            id: 1,
            created: 0,
            model: "base".to_owned(),
            plan: plan(&served, asked).unwrap(),
        };
        let by = &served.format.text.tokenizer;
        let choices = answer::answer(&reply, &engine, by, None).await.unwrap();
        let answers = reply.whole(&choices);
        for choice in answers["choices"].as_array().unwrap() {
            assert_eq!(choice["finish_reason"], "stop", "{choice}");
            let text = choice["message"]["content"].as_str().unwrap();
            assert!(fits(text), "{asked}: {text}");
        }
    }
    // Check that structured output which is cut off by `max_tokens` is reported as truncated.
    let cut = json!({"response_format": named, "max_tokens": 3});
    let reply = Reply {
        id: 1,
        created: 0,
        model: "base".to_owned(),
        plan: plan(&served, &cut).unwrap(),
    };
    let by = &served.format.text.tokenizer;
    let choices = answer::answer(&reply, &engine, by, None).await.unwrap();
    let answers = reply.whole(&choices);
    assert_eq!(answers["choices"][0]["finish_reason"], "length");
}

#[test]
fn reasoning_is_separated_from_structured_output() {
    let mut served = served();
    let text = &mut served.format.text;
    text.tokenizer = tokenizer_with(&["<think>", "</think>"]);
    text.config.vocab_size = 260;
    let plan = plan(
        &served,
        &json!({"structured_outputs": {"choice": ["yes", "no"]}, "n": 1}),
    )
    .unwrap();
    let by = &served.format.text.tokenizer;
    let reply = Reply {
        id: 1,
        created: 0,
        model: "base".to_owned(),
        plan,
    };
    for (said, thoughts) in [
        (
            "<think>\nyes or no?\n</think>\n\nno<|im_end|>",
            json!("yes or no?"),
        ),
        ("no<|im_end|>", Value::Null),
    ] {
        let mut choice = Choice::new(0, &reply.plan, by).unwrap();
        let mut chunks = Vec::new();
        for token in by.encode(said).unwrap() {
            choice.push(&[token], by).unwrap();
            chunks.extend(reply.chunks(&mut choice));
        }
        choice.finish(FinishReason::Stop, &reply, by).unwrap();
        let whole = reply.whole(std::slice::from_ref(&choice));
        let message = &whole["choices"][0]["message"];
        assert_eq!(
            (&message["content"], &message["reasoning_content"]),
            (&json!("no"), &thoughts)
        );
        chunks.extend(reply.chunks(&mut choice));
        let told = |name: &str| {
            let parts = chunks
                .iter()
                .map(|chunk| &chunk["choices"][0]["delta"][name]);
            parts.filter_map(Value::as_str).collect::<String>()
        };
        assert_eq!(told("content"), "no");
        assert_eq!(
            told("reasoning_content"),
            thoughts.as_str().unwrap_or_default()
        );
    }
}

#[test]
fn an_unsupported_grammar_is_rejected_with_its_field_name() {
    let served = served();
    let schema = |schema: Value| json!({"response_format": {"type": "json_schema", "json_schema": {"schema": schema, "strict": true}}});
    for (asked, param, words) in [
        (
            schema(json!({"type": "object", "patternProperties": {"^a(?=b)": {}}})),
            "response_format.json_schema.schema",
            "look",
        ),
        (
            schema(json!({"type": "array", "uniqueItems": true})),
            "response_format.json_schema.schema",
            "uniqueItems",
        ),
        (
            json!({"response_format": {"type": "json_schema"}}),
            "response_format.json_schema.schema",
            "missing",
        ),
        (
            json!({"structured_outputs": {"regex": "("}}),
            "structured_outputs.regex",
            "unclosed",
        ),
        (
            json!({"structured_outputs": {"grammar": "root ::= x"}}),
            "structured_outputs.grammar",
            "not supported",
        ),
        (
            json!({"structured_outputs": {"choice": "a"}}),
            "structured_outputs.choice",
            "a list",
        ),
    ] {
        let error = plan(&served, &asked).unwrap_err();
        assert_eq!(
            (error.status, error.param.as_deref()),
            (400, Some(param)),
            "{error}"
        );
        assert!(
            error.message.starts_with(param) && error.message.contains(words),
            "{error}"
        );
    }
    // Clients send `strict: false` for types that a strict schema can't express.
    let items = json!({"type": "string", "format": "week", "pattern": "^(?!P$)P.*$"});
    let loose = json!({"type": "array", "items": items, "uniqueItems": true});
    let loose = json!({"type": "json_schema", "json_schema": {"schema": loose, "strict": false}});
    assert!(plan(&served, &json!({"response_format": loose})).is_ok());
    // A schema with an unknown `format` is accepted, because the keyword is only an annotation. The
    // Zod library sends such formats together with a `pattern`.
    let annotated = json!({"type": "string", "format": "starts_with", "pattern": "^a.*"});
    assert!(plan(&served, &schema(annotated)).is_ok());
    let two = json!({"regex": "a", "guided_choice": ["a"]});
    assert!(
        plan(&served, &two)
            .unwrap_err()
            .message
            .contains("several structured output constraints")
    );
}

#[test]
fn too_many_choices_are_a_bad_request() {
    let choices = Vec::from_iter((0..100_000).map(|number| number.to_string()));
    let error = plan(&served(), &json!({"guided_choice": choices})).unwrap_err();
    assert_eq!(error.status, 400, "{}", error.message);
}
