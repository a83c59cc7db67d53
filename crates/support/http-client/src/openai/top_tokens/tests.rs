//! Tests requests for a teacher's top tokens, with mocks that answer in vLLM's and SGLang's formats.

use std::time::Duration;

use serde_json::Value;
use tina_test_support::http::{MockServer, Request, Response};

use super::*;

const VOCAB_SIZE: usize = 50;

/// The top three tokens after the token `before`. The last is impossible.
fn top_three(before: u32) -> [(u32, f32); 3] {
    [(before + 2, -0.25), (before + 1, -2.0), (0, -9999.0)]
}

fn token_lists(value: &Value) -> Vec<Vec<u32>> {
    serde_json::from_value(value.clone()).unwrap()
}

/// Answers like vLLM, which puts the text's own token first. The choices come in reverse order.
fn vllm(request: &Request) -> Response {
    let entry = |logprob, rank| json!({"logprob": logprob, "rank": rank, "decoded_token": "a"});
    let mut choices = Vec::new();
    for (index, text) in token_lists(&request.json()["prompt"]).iter().enumerate() {
        let mut positions = vec![Value::Null];
        for &[before, token] in text.array_windows() {
            let mut position = json!({token.to_string(): entry(-9999.0, 50)});
            for ((id, logprob), rank) in top_three(before).into_iter().zip(1..) {
                position[id.to_string()] = entry(logprob, rank);
            }
            positions.push(position);
        }
        let choice = json!({"index": index, "logprobs": null, "prompt_logprobs": positions});
        choices.insert(0, choice);
    }
    Response::new(200).json(&json!({"choices": choices}))
}

/// Answers like a server that ignores `prompt_logprobs`.
fn without_prompt_logprobs(request: &Request) -> Response {
    if request.path != "/v1/completions" {
        return Response::new(404).json(&json!({"detail": "Not Found"}));
    }
    let choice = json!({"index": 0, "text": "a", "logprobs": null});
    Response::new(200).json(&json!({"choices": [choice]}))
}

/// Answers like SGLang, which writes minus infinity as null.
fn sglang(request: &Request) -> Response {
    if request.path != "/generate" {
        return without_prompt_logprobs(request);
    }
    let body = request.json();
    let mut outputs = Vec::new();
    for (index, text) in token_lists(&body["input_ids"]).iter().enumerate() {
        let start = body["logprob_start_len"][index].as_u64().unwrap() as usize;
        let mut positions = vec![Value::Null];
        for before in &text[start..text.len() - 1] {
            let top = top_three(*before);
            let top = top.map(|(id, logprob)| json!([(id > 0).then_some(logprob), id, null]));
            positions.push(json!(top));
        }
        outputs.push(json!({"text": "", "meta_info": {"input_top_logprobs": positions}}));
    }
    Response::new(200).json(&json!(outputs))
}

fn client(mock: &MockServer, model: &str) -> OpenAiServer {
    let server = OpenAiServer::new(&mock.url(), Some(model), None).unwrap();
    server.with_timeout(Duration::ZERO)
}

/// Requests the top tokens of two texts, and checks them against the mocks' model.
fn check_two_texts(server: &OpenAiServer) {
    let texts = [(vec![5, 10, 11, 30], 2), (vec![20, 22], 1)];
    let texts = texts.map(|(tokens, prompt_len)| PromptedText { tokens, prompt_len });
    let request = TopTokensRequest {
        texts: &texts,
        k: 3,
        vocab_size: VOCAB_SIZE,
    };

    let after = |before| Vec::from(top_three(before).map(|(id, logprob)| TopToken { id, logprob }));
    let expected = [vec![after(10), after(11)], vec![after(20)]];
    assert_eq!(server.top_tokens(&request).unwrap(), expected);
}

/// Requests the top two tokens at a single position.
fn top_two(mock: &MockServer) -> Result<Vec<TopToken>, ServerError> {
    let text = PromptedText {
        tokens: vec![1, 2],
        prompt_len: 1,
    };
    let request = TopTokensRequest {
        texts: &[text],
        k: 2,
        vocab_size: VOCAB_SIZE,
    };
    Ok(client(mock, "large").top_tokens(&request)?[0][0].clone())
}

/// Starts an SGLang whose `/generate` always returns these positions after the first.
fn sglang_with(positions: &Value) -> MockServer {
    let mut all = vec![Value::Null];
    all.extend(positions.as_array().unwrap().iter().cloned());
    let body = json!([{"meta_info": {"input_top_logprobs": all}}]);
    MockServer::start(move |request| match request.path.as_str() {
        "/generate" => Response::new(200).json(&body),
        _ => without_prompt_logprobs(request),
    })
}

#[test]
fn vllm_gives_the_top_tokens_without_the_text_s_own() {
    let mock = MockServer::start(vllm);
    check_two_texts(&client(&mock, "large"));

    let requests = mock.requests();
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].line(), "POST /v1/completions");
    let body = requests[0].json();
    assert_eq!(body["prompt_logprobs"], 3);
    assert_eq!(body["model"], "large");
}

#[test]
fn sglang_is_recognised_once_and_gets_the_teacher_s_adapter() {
    for (model, adapter) in [
        ("large", Value::Null),
        ("large:math", json!("math")),
        ("large:math:v2", json!("math:v2")),
    ] {
        let mock = MockServer::start(sglang);
        let server = client(&mock, model);
        check_two_texts(&server);
        check_two_texts(&server);

        let requests = mock.requests();
        let paths = Vec::from_iter(requests.iter().map(|request| request.path.as_str()));
        assert_eq!(paths, ["/v1/completions", "/generate", "/generate"]);
        let body = requests[2].json();
        assert_eq!(body["top_logprobs_num"], 3);
        assert_eq!(body["lora_path"], adapter);
    }
}

#[test]
fn a_server_without_token_ids_is_refused() {
    let mock = MockServer::start(without_prompt_logprobs);
    let error = top_two(&mock).unwrap_err().to_string();
    assert!(error.contains("doesn't return token ids"), "{error}");
}

#[test]
fn an_error_in_the_body_of_a_success_is_reported() {
    let body = json!({"error": {"code": 404, "message": "no such model"}});
    let mock = MockServer::start(move |_| Response::new(200).json(&body));
    let error = top_two(&mock).unwrap_err().to_string();
    assert!(error.ends_with("404: no such model"), "{error}");
}

#[test]
fn invalid_top_tokens_are_refused() {
    let valid = json!([[-1.0, 3, null], [-2.0, 4, null]]);
    let with_second = |token: Value| json!([[[-1.0, 3, null], token]]);
    for (positions, expected) in [
        (json!([]), "0 positions instead of 1"),
        (json!([valid, valid]), "2 positions instead of 1"),
        (json!([null]), "0 top tokens instead of 2"),
        (json!([[[-1.0, 3, null]]]), "1 top tokens instead of 2"),
        (json!([[[null, 3, null], [null, 4, null]]]), "no finite"),
        (with_second(json!([-2.0, 3, null])), "token 3 twice"),
        (with_second(json!([-2.0, 50, null])), "token 50, which"),
        (with_second(json!([-0.1, 4, null])), "add up to 1.273"),
        (with_second(json!([1e300, 4, null])), "add up to inf"),
        (with_second(json!([-2.0, -4, null])), "unknown format"),
        (with_second(json!([-2.0, "a", null])), "unknown format"),
    ] {
        let error = top_two(&sglang_with(&positions)).unwrap_err();
        assert!(error.is_malformed(), "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn the_padding_of_a_larger_vocabulary_gets_an_unused_id() {
    let mock = sglang_with(&json!([[[-0.1, 49, null], [-20.0, 60, null]]]));
    let expected = [(49, -0.1), (48, -20.0)].map(|(id, logprob)| TopToken { id, logprob });
    assert_eq!(top_two(&mock).unwrap(), expected);
}
