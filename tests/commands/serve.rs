//! Checks that `tina serve` has the routes, parameters and fields of OpenAI's and vLLM's APIs that
//! `serve/api.txt` lists.

use serde_json::{Value, json};

use crate::fixtures::{Bench, Server, api::SeenApi};

#[test]
fn responses_have_the_fields_that_openai_clients_read() {
    let bench = Bench::new();
    let server = Server::start(&bench, &["serve", "model"]);
    let mut api = SeenApi::default();
    for path in ["/health", "/v1/models", "/tokenizer_info"] {
        let answer = server.request("GET", path, "", &[]);
        api.add_answer(&format!("GET {path}"), &answer);
    }
    let messages = json!([{"role": "user", "content": "say 1"}]);
    let usage = json!({"include_usage": true});
    for (path, body) in [
        (
            "/v1/chat/completions",
            json!({
                "model": "base", "messages": messages, "max_tokens": 4, "temperature": 0.5, "top_p": 0.9, "top_k": 20,
                "min_p": 0.01, "n": 2, "seed": 5, "stop": ["~~"], "stop_token_ids": [3], "logprobs": true,
                "top_logprobs": 1, "return_token_ids": true, "chat_template_kwargs": {"enable_thinking": false},
            }),
        ),
        (
            "/v1/chat/completions",
            json!({
                "messages": messages, "max_completion_tokens": 4, "tools": [], "stream": true,
                "stream_options": usage,
            }),
        ),
        (
            "/v1/completions",
            json!({
                "model": "base", "prompt": "say 1", "max_tokens": 4, "temperature": 0.5, "top_p": 0.9, "top_k": 20,
                "min_p": 0.01, "n": 2, "seed": 5, "stop": ["~~"], "stop_token_ids": [3], "logprobs": 0, "echo": true,
                "return_token_ids": true,
            }),
        ),
        (
            "/v1/completions",
            json!({"prompt": "say 1", "max_tokens": 4, "stream": true, "stream_options": usage}),
        ),
        (
            "/tokenize",
            json!({"prompt": "say 1", "add_special_tokens": false}),
        ),
        ("/detokenize", json!({"tokens": [5, 6]})),
    ] {
        add_request(&mut api, &server, path, &body);
    }
    api.assert_has(include_str!("serve/api.txt"));
}

/// Posts `body` to `path`. Records the route, the fields of its response, and the parameters in
/// `body` that the server supports.
fn add_request(api: &mut SeenApi, server: &Server, path: &str, body: &Value) {
    let answer = server.post(path, body);
    assert_eq!(answer.status, 200, "{}", answer.text());
    if body["stream"] == true {
        let text = answer.text();
        let events = text.lines().filter_map(|line| line.strip_prefix("data: {"));
        for event in events {
            let event = serde_json::from_str(&format!("{{{event}")).unwrap();
            api.add_fields(&format!("POST {path} as a stream"), &event);
        }
    } else {
        api.add_answer(&format!("POST {path}"), &answer);
    }
    for (name, value) in body.as_object().unwrap() {
        // The server ignores unknown parameters, so a parameter counts as supported if a value of
        // the wrong type is rejected.
        let mut wrong = body.clone();
        wrong[name] = if value.is_object() {
            json!(7)
        } else {
            json!({"a": 7})
        };
        let refused = server.post(path, &wrong);
        if refused.status == 400 && refused.json()["error"]["param"] == name.as_str() {
            api.add(format!("parameter `POST {path}: {name}`"));
            api.add_fields("an error", &refused.json());
        }
    }
}
