use std::{fs, os::unix::fs::symlink, path::Path};

use tina_base::Role;
use tina_net::auth::role_token;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::*;
use crate::testing::{END, served, write_adapter};

const CHAT: &str = "/v1/chat/completions";

/// Sends a GET request, or a POST request if there is a `body`, and returns the status and the
/// body.
async fn call(url: &str, path: &str, headers: &str, body: Option<&Value>) -> (u16, String) {
    let method = if body.is_some() { "POST" } else { "GET" };
    let (head, body) = send(url, method, path, headers, body).await;
    (head[9..12].parse().unwrap(), body)
}

/// Sends a request and returns the response's headers and body.
async fn send(
    url: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: Option<&Value>,
) -> (String, String) {
    let address = url.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).await.unwrap();
    let body = body.map(Value::to_string).unwrap_or_default();
    let host = if headers.contains("Host:") {
        String::new()
    } else {
        format!("Host: {address}\r\n")
    };
    let kind = if headers.contains("Content-Type:") {
        ""
    } else {
        "Content-Type: application/json\r\n"
    };
    // HTTP/1.0 avoids chunked encoding, so the body can be read until the connection closes.
    let head = format!(
        "{method} {path} HTTP/1.0\r\n{host}{kind}{headers}Content-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all((head + &body).as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.to_lowercase(), body.to_owned())
}

async fn post(url: &str, path: &str, body: &Value) -> Value {
    let (status, answer) = call(url, path, "", Some(body)).await;
    assert_eq!(status, 200, "{answer}");
    serde_json::from_str(&answer).unwrap()
}

async fn start(served: ServedModel, token: Option<&str>) -> String {
    serve(served, &ListenOptions::default(), token, |_| None)
        .await
        .unwrap()
        .0
}

/// Returns a stream's chunks, and asserts that it ended with `[DONE]`.
fn chunks(stream: &str) -> Vec<Value> {
    let events = stream
        .strip_suffix("data: [DONE]\n\n")
        .unwrap_or_else(|| panic!("{stream}"));
    let events = events
        .split_terminator("\n\n")
        .filter(|event| !event.starts_with(':'));
    let json = |event: &str| serde_json::from_str(event.strip_prefix("data: ").unwrap()).unwrap();
    events.map(json).collect()
}

#[tokio::test]
async fn requests_of_real_clients_are_answered() {
    let url = start(served(), None).await;
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/requests");
    let mut count = 0;
    for entry in fs::read_dir(folder).unwrap() {
        let file = entry.unwrap().path();
        let recorded: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        let (path, body) = (recorded["path"].as_str().unwrap(), &recorded["body"]);
        let (status, answer) = call(&url, path, "Authorization: Bearer x\r\n", Some(body)).await;
        assert_eq!(status, 200, "{}: {answer}", file.display());
        if ["/v1/responses", "/v1/messages"].contains(&path) {
            let ended = match (path, body["stream"] == true) {
                ("/v1/responses", true) => "\nevent: response.incomplete\n",
                ("/v1/responses", false) => r#""reason":"max_output_tokens""#,
                (_, true) => "\nevent: message_stop\n",
                (_, false) => r#""stop_reason":"max_tokens""#,
            };
            assert!(answer.contains(ended), "{}: {answer}", file.display());
        } else if body["stream"] == true {
            let last = &chunks(&answer)
                .into_iter()
                .rfind(|c| c["choices"] != json!([]))
                .unwrap();
            assert!(last["choices"][0]["finish_reason"].is_string(), "{last}");
        } else if path.starts_with("/v1") {
            let answer: Value = serde_json::from_str(&answer).unwrap();
            assert!(
                answer["choices"][0]["finish_reason"].is_string(),
                "{answer}"
            );
            assert!(answer["usage"]["total_tokens"].is_u64(), "{answer}");
        }
        count += 1;
    }
    assert!(count >= 16, "{count}");
}

#[tokio::test]
async fn a_stream_tells_what_the_whole_answer_has_and_a_seed_repeats_it() {
    let url = start(served(), None).await;
    let mut body = json!({
        "messages": [{"role": "user", "content": "hi"}], "max_tokens": 40, "n": 3, "seed": 5,
        "temperature": 1, "return_token_ids": true,
    });
    let whole = post(&url, CHAT, &body).await;
    assert_eq!(whole["choices"], post(&url, CHAT, &body).await["choices"]);
    assert_ne!(
        whole["choices"][0]["token_ids"],
        whole["choices"][1]["token_ids"]
    );
    body["stream"] = true.into();
    let (_, streamed) = call(&url, CHAT, "", Some(&body)).await;
    let streamed = chunks(&streamed);
    for choice in whole["choices"].as_array().unwrap() {
        let own = streamed.iter().map(|chunk| &chunk["choices"][0]);
        let own = own.filter(|one| one["index"] == choice["index"]);
        let text: String = own
            .filter_map(|one| one["delta"]["content"].as_str())
            .collect();
        assert_eq!(choice["message"]["content"], text);
    }
}

#[tokio::test]
async fn given_texts_are_scored_by_one_pass_or_with_what_is_sampled() {
    let url = start(served(), None).await;
    let prompt: Vec<u32> = (40..60).collect();
    let body =
        json!({"prompt": [prompt], "max_tokens": 1, "logprobs": 1, "echo": true, "temperature": 0});
    let answer = post(&url, "/v1/completions", &body).await;
    let logprobs = &answer["choices"][0]["logprobs"];
    let told = logprobs["token_logprobs"].as_array().unwrap();
    assert_eq!((told.len(), &told[0]), (21, &Value::Null));
    assert!(told[1..].iter().all(|one| one.as_f64().unwrap() < 0.0));
    for (token, likeliest) in told
        .iter()
        .zip(logprobs["top_logprobs"].as_array().unwrap())
        .skip(1)
    {
        let likeliest = likeliest.as_object().unwrap().values().next().unwrap();
        assert!(likeliest.as_f64().unwrap() > token.as_f64().unwrap() - 1e-5);
    }
    // Check that a request which samples with the engine returns the same first token and log-prob
    // as a request which only needs one forward pass.
    let mut longer = body.clone();
    longer["max_tokens"] = 2.into();
    let longer = post(&url, "/v1/completions", &longer).await;
    let longer = &longer["choices"][0]["logprobs"];
    assert_eq!(longer["token_logprobs"].as_array().unwrap()[..21], told[..]);
    assert_eq!(
        longer["tokens"].as_array().unwrap()[..21],
        logprobs["tokens"].as_array().unwrap()[..]
    );

    let body = json!({"messages": [{"role": "user", "content": "hi"}], "max_tokens": 3,
        "logprobs": true, "top_logprobs": 2});
    let answer = post(&url, CHAT, &body).await;
    let content = answer["choices"][0]["logprobs"]["content"]
        .as_array()
        .unwrap()
        .clone();
    assert_eq!(content.len(), answer["usage"]["completion_tokens"]);
    for entry in &content {
        // Decoding is greedy, so the sampled token's log-prob equals the top log-prob, up to
        // rounding.
        let [own, likeliest] = [entry, &entry["top_logprobs"][0]];
        assert_eq!(own["token"], likeliest["token"]);
        let [own, likeliest] = [own, likeliest].map(|one| one["logprob"].as_f64().unwrap());
        assert!((own - likeliest).abs() < 1e-5, "{entry}");
    }
}

#[tokio::test]
async fn token_ids_are_continued_with_the_log_probs_of_what_was_sampled_from() {
    const GENERATE: &str = "/inference/v1/generate";
    let url = start(served(), None).await;
    let chat = json!({"messages": [{"role": "user", "content": "hi"}], "max_tokens": 1,
        "logprobs": true, "top_logprobs": 2, "return_token_ids": true});
    let chat = post(&url, CHAT, &chat).await;
    let likeliest = &chat["choices"][0]["token_ids"][0];
    let plain = &chat["choices"][0]["logprobs"]["content"][0]["top_logprobs"];
    // The expected distribution is a softmax over the top two tokens at temperature 2.
    let [first, second] = [0, 1].map(|at| plain[at]["logprob"].as_f64().unwrap() / 2.0);
    let total = (first.exp() + second.exp()).ln();

    let mut params = json!({"temperature": 2.0, "top_k": 2, "max_tokens": 1, "n": 8, "seed": 5,
        "logprobs": 1, "repetition_penalty": 1.0});
    let body =
        |params: &Value| json!({"token_ids": chat["prompt_token_ids"], "sampling_params": params});
    let answer = post(&url, GENERATE, &body(&params)).await;
    let choices = answer["choices"].as_array().unwrap();
    let mut times = [0, 0];
    for choice in choices {
        let place = &choice["logprobs"]["content"][0];
        assert_eq!(choice["token_ids"], json!([place["token_id"]]));
        let is_first = &place["token_id"] == likeliest;
        times[usize::from(is_first)] += 1;
        let expected = if is_first { first } else { second } - total;
        let told = place["logprob"].as_f64().unwrap();
        assert!((told - expected).abs() < 1e-4, "{told} {expected}");
    }
    assert!(
        choices.len() == 8 && times[0] > 0 && times[1] > 0,
        "{times:?}"
    );
    assert_eq!(choices[7]["index"], 7);
    assert_eq!(choices[0]["finish_reason"], "length");
    assert_eq!(answer["usage"]["completion_tokens"], 8);

    for (name, value) in [
        ("logprobs", json!(5)),
        ("ignore_eos", json!(true)),
        ("max_tokens", json!(0)),
    ] {
        let before = std::mem::replace(&mut params[name], value);
        let (status, error) = call(&url, GENERATE, "", Some(&body(&params))).await;
        assert!(
            status == 400 && error.contains(&format!("\"param\":\"{name}\"")),
            "{error}"
        );
        params[name] = before;
    }
    let (status, error) = call(&url, GENERATE, "", Some(&json!({}))).await;
    assert!(status == 400 && error.contains("token_ids"), "{error}");
}

#[tokio::test]
async fn each_adapter_answers_and_latest_follows_the_run() {
    let run = tempfile::tempdir().unwrap();
    let url = start(
        ServedModel {
            adapters: Some(run.path().to_owned()),
            ..served()
        },
        None,
    )
    .await;
    let answer = |model: Option<&'static str>| {
        let url = url.clone();
        async move {
            let mut body = json!({"prompt": "abc", "max_tokens": 30, "temperature": 1, "seed": 3,
                "return_token_ids": true});
            body["model"] = json!(model);
            let answer = post(&url, "/v1/completions", &body).await;
            (
                answer["model"].clone(),
                answer["choices"][0]["token_ids"].clone(),
            )
        }
    };
    let base = answer(None).await;
    assert_eq!(base.0, "base");
    let (link, mut seen) = (run.path().join("latest"), vec![base.1.clone()]);
    for step in 1..=6u32 {
        write_adapter(
            &run.path().join(format!("{step:06}")),
            f64::from(step) / 10.0,
        );
        let _ = fs::remove_file(&link);
        symlink(format!("{step:06}"), &link).unwrap();
        let (model, tokens) = answer(None).await;
        assert_eq!(model, "latest");
        assert!(!seen.contains(&tokens), "step {step} answers as one before");
        seen.push(tokens);
    }
    // Request all adapters concurrently, although there are more adapters than engines.
    let all = [
        "base", "step-1", "step-2", "step-3", "step-4", "step-5", "step-6",
    ];
    let all = futures::future::join_all(all.map(|name| answer(Some(name)))).await;
    assert_eq!(all.into_iter().map(|one| one.1).collect::<Vec<_>>(), seen);
    let unknown = json!({"prompt": "abc", "model": "step-7"});
    let (status, error) = call(&url, "/v1/completions", "", Some(&unknown)).await;
    assert!(
        status == 404 && error.contains("model_not_found"),
        "{error}"
    );
    let (_, models) = call(&url, "/v1/models", "", None).await;
    assert!(models.contains(r#""id":"step-6""#), "{models}");
    let (status, model) = call(&url, "/v1/models/step-6", "", None).await;
    let model: Value = serde_json::from_str(&model).unwrap();
    assert_eq!((status, &model["id"]), (200, &json!("step-6")));
    assert_eq!(call(&url, "/v1/models/step-7", "", None).await.0, 404);
}

#[tokio::test]
async fn text_goes_to_tokens_and_back_and_the_tokenizer_is_described() {
    let url = start(served(), None).await;
    let tokens = post(&url, "/tokenize", &json!({"prompt": "ab"})).await;
    assert_eq!(
        tokens,
        json!({"count": 2, "max_model_len": 4096, "tokens": [97, 98]})
    );
    let chat = json!({"messages": [{"role": "user", "content": "hi"}]});
    assert_eq!(post(&url, "/tokenize", &chat).await["tokens"][0], 256);
    let text = post(&url, "/detokenize", &json!({"tokens": [97, END]})).await;
    assert_eq!(text, json!({"prompt": "a<|im_end|>"}));
    let (_, info) = call(&url, "/tokenizer_info", "", None).await;
    assert!(
        info.contains(r#""eos_token":"<|im_end|>""#) && info.contains("for m in"),
        "{info}"
    );
}

#[tokio::test]
async fn web_pages_of_this_machine_may_ask_and_others_may_not() {
    let url = start(served(), Some("s3cret")).await;
    let ask = async |origin: &str| {
        let headers = format!(
            "Origin: {origin}\r\nAccess-Control-Request-Method: POST\r\n\
             Access-Control-Request-Headers: authorization,content-type\r\n"
        );
        send(&url, "OPTIONS", CHAT, &headers, None).await.0
    };
    for origin in ["http://localhost:3000", "http://127.0.0.1:5173"] {
        let head = ask(origin).await;
        assert!(head.contains(" 200 "), "{head}");
        for header in [
            &*format!("allow-origin: {origin}"),
            "allow-methods: get, post",
            "allow-headers: authorization,content-type",
        ] {
            assert!(head.contains(&format!("access-control-{header}")), "{head}");
        }
        // Errors have CORS headers too, so that the web page can read them.
        let origin = format!("Origin: {origin}\r\n");
        let (head, _) = send(&url, "GET", "/v1/models", &origin, None).await;
        assert!(
            head.contains(" 401 ") && head.contains("allow-origin"),
            "{head}"
        );
    }
    for origin in [
        "https://example.com",
        "http://localhost.example.com",
        "null",
    ] {
        let head = ask(origin).await;
        assert!(!head.contains("access-control"), "{head}");
    }
}

#[tokio::test]
async fn cross_site_unauthorized_and_malformed_requests_are_rejected() {
    let url = start(served(), None).await;
    let body = json!({"messages": [{"role": "user", "content": "hi"}], "max_tokens": 1});
    let status = async |path, headers: &str, body| call(&url, path, headers, body).await.0;
    assert_eq!(status("/health", "", None).await, 200);
    assert_eq!(
        status(CHAT, "Host: evil.example\r\n", Some(&body)).await,
        403
    );
    assert_eq!(
        status(CHAT, "Content-Type: text/plain\r\n", Some(&body)).await,
        400
    );
    assert_eq!(status("/v1/other", "", None).await, 404);
    for path in ["/chat/completions", "/v1//chat/completions", "/models"] {
        let (status, error) = call(&url, path, "", Some(&body)).await;
        assert!(
            status == 404 && error.contains("ends in /v1"),
            "{path}: {error}"
        );
    }
    assert_eq!(status(CHAT, "", None).await, 405);
    let long = json!({"messages": "a".repeat(MAX_BODY)});
    assert_eq!(status(CHAT, "", Some(&long)).await, 413);
    let (_, error) = call(&url, CHAT, "", Some(&json!([1]))).await;
    let error: Value = serde_json::from_str(&error).unwrap();
    assert_eq!(error["error"]["type"], "invalid_request_error");

    let url = start(served(), Some("s3cret")).await;
    let status = async |token: &str| {
        let token = format!("Authorization: Bearer {token}\r\n");
        call(&url, CHAT, &token, Some(&body)).await.0
    };
    assert_eq!(status("x").await, 401);
    assert_eq!(status(&role_token("s3cret", Role::Worker)).await, 403);
    assert_eq!(status(&role_token("s3cret", Role::Reader)).await, 200);
    // Anthropic clients use their own authentication header and error format.
    for (key, status, kind) in [
        ("s3cret", 200, "message"),
        ("x", 401, "authentication_error"),
    ] {
        let key = format!("X-Api-Key: {key}\r\n");
        let (found, answer) = call(&url, "/v1/messages", &key, Some(&body)).await;
        let kind = format!(r#""type":"{kind}""#);
        assert!(found == status && answer.contains(&kind), "{answer}");
    }
    let open = ListenOptions {
        address: "0.0.0.0:0".into(),
        ..ListenOptions::default()
    };
    assert!(serve(served(), &open, None, |_| None).await.is_err());
}
