//! Checks that the responses of a short training loop have the routes and fields that `api.txt` lists,
//! which Tinker's SDK reads.

use prost::{
    Message as _,
    bytes::Buf,
    encoding::{DecodeContext, decode_key, skip_field},
};
use serde_json::{Value, json};
use tina_tinker::wire::ForwardBackwardRequest;

use crate::fixtures::{Bench, Server, api::SeenApi};

/// Requests that were recorded from the Tinker SDK.
const RECORDED: &str = include_str!("train_and_sample.jsonl");

/// A Tinker API client that records the routes and fields of the responses it receives.
struct Client {
    server: Server,
    api: SeenApi,
    /// The session's random name.
    session: String,
}

impl Client {
    fn json(&mut self, method: &str, path: &str, body: &Value) -> Value {
        self.send(
            method,
            path,
            "application/json",
            body.to_string().as_bytes(),
        )
    }

    fn send(&mut self, method: &str, path: &str, kind: &str, body: &[u8]) -> Value {
        let path = format!("/api/v1/{path}");
        let answer = self.server.request(method, &path, kind, body);
        let route = match &*self.session {
            "" => path,
            session => path.replace(session, "SESSION"),
        };
        self.api.add_answer(&format!("{method} {route}"), &answer);
        answer.json()
    }

    /// Posts a request for an asynchronous operation, and waits for the operation's result.
    fn call(&mut self, path: &str, body: &Value) {
        let promise = self.json("POST", path, body);
        self.wait(path, &promise);
    }

    fn wait(&mut self, path: &str, promise: &Value) {
        let body = json!({"request_id": promise["request_id"]});
        let result = self.server.post("/api/v1/retrieve_future", &body);
        let name = format!("the result of {path}");
        self.api.add_answer(&name, &result);
        if !result.is_json() {
            for number in numbers(&result.body) {
                self.api.add(format!("protobuf field `{name}: {number}`"));
            }
        }
    }
}

/// Returns the field numbers that occur in an encoded protobuf message.
fn numbers(mut message: &[u8]) -> Vec<u32> {
    let mut numbers = Vec::new();
    while message.has_remaining() {
        let (number, kind) = decode_key(&mut message).unwrap();
        skip_field(kind, number, &mut message, DecodeContext::default()).unwrap();
        numbers.push(number);
    }
    numbers
}

/// Returns the first recorded `forward_backward` request, with its model id replaced by `model`.
fn forward_backward(model: &str) -> Vec<u8> {
    let lines = RECORDED
        .lines()
        .map(|line| serde_json::from_str(line).unwrap());
    let digits = lines.filter_map(|line: Value| line["proto"].as_str().map(str::to_owned));
    let digits = digits.take(1).collect::<String>();
    let pairs = (0..digits.len()).step_by(2).map(|at| &digits[at..at + 2]);
    let bytes: Vec<u8> = pairs
        .map(|pair| u8::from_str_radix(pair, 16).unwrap())
        .collect();
    let mut request = ForwardBackwardRequest::decode(&*bytes).unwrap();
    request.model_id = model.to_owned();
    request.encode_to_vec()
}

#[test]
fn responses_have_the_fields_that_the_sdk_reads() {
    let bench = Bench::new();
    let mut client = Client {
        server: super::start(&bench, "cpu"),
        api: SeenApi::default(),
        session: String::new(),
    };
    client.json("GET", "healthz", &Value::Null);
    client.json("GET", "get_server_capabilities", &Value::Null);
    client.json("POST", "client/config", &json!({}));
    client.json("POST", "telemetry", &json!({}));
    let session = client.json("POST", "create_session", &json!({}))["session_id"].clone();
    let id = session.as_str().unwrap().to_owned();
    client.session.clone_from(&id);
    train(&mut client, &id);
    sample(&mut client, &id);
    manage(&mut client, &id);
    client.json("POST", "session_heartbeat", &json!({"session_id": id}));
    client.json("POST", &format!("sessions/{id}/finish"), &json!({}));
    client.api.assert_has(include_str!("api.txt"));
}

fn train(client: &mut Client, session: &str) {
    let model = format!("{session}:train:0");
    client.call(
        "create_model",
        &json!({"session_id": session, "model_seq_id": 0, "base_model": "stand/in", "lora_config": {"rank": 4}}),
    );
    client.json("POST", "get_info", &json!({"model_id": model}));
    let body = forward_backward(&model);
    let promise = client.send("POST", "forward_backward", "application/x-protobuf", &body);
    client.wait("forward_backward", &promise);
    let adam = json!({"learning_rate": 0.001, "beta1": 0.9, "beta2": 0.95, "eps": 1e-12});
    client.call(
        "optim_step",
        &json!({"model_id": model, "seq_id": 2, "adam_params": adam}),
    );
    for (number, path) in (3..).zip([
        "save_weights",
        "save_weights_for_sampler",
        "save_weights_external",
    ]) {
        client.call(
            path,
            &json!({"model_id": model, "seq_id": number, "path": "a"}),
        );
    }
    let saved = format!("tinker://{model}/weights/a");
    client.json("POST", "weights_info", &json!({"tinker_path": saved}));
    client.call(
        "load_weights",
        &json!({"session_id": session, "model_seq_id": 1, "path": saved, "optimizer": true}),
    );
}

fn sample(client: &mut Client, session: &str) {
    let path = format!("tinker://{session}:train:0/sampler_weights/a");
    client.json(
        "POST",
        "create_sampling_session",
        &json!({"session_id": session, "sampling_session_seq_id": 0, "model_path": path}),
    );
    let sampler = format!("{session}:sample:0");
    client.json("GET", &format!("samplers/{sampler}"), &Value::Null);
    client.json(
        "POST",
        "join_sampling_session",
        &json!({"sampling_session_id": sampler}),
    );
    client.call(
        "asample",
        &json!({
            "sampling_session_id": sampler, "seq_id": 0, "num_samples": 1, "prompt": {"chunks": [{"tokens": [5, 6, 7]}]},
            "sampling_params": {"max_tokens": 4, "temperature": 1.0}, "prompt_logprobs": true, "topk_prompt_logprobs": 1,
        }),
    );
    client.json(
        "POST",
        "retrieve_futures",
        &json!({"target": {"sampling_session_id": sampler}, "prev_cursor": 0, "timeout": 0.0}),
    );
}

/// Sends the requests that the Tinker SDK's command line uses to manage checkpoints.
fn manage(client: &mut Client, session: &str) {
    let run = format!("training_runs/{session}:train:0");
    let checkpoint = format!("{run}/checkpoints/weights/a");
    client.json(
        "PUT",
        &format!("{checkpoint}/ttl"),
        &json!({"ttl_seconds": 60}),
    );
    for path in [
        "training_runs",
        &run,
        &format!("{run}/checkpoints"),
        "checkpoints",
    ] {
        client.json("GET", path, &Value::Null);
    }
    let addresses = format!("{checkpoint}/external_weights_urls");
    let addresses = client.json("GET", &addresses, &Value::Null);
    let address = addresses["urls"]["adapter_config.json"].as_str().unwrap();
    let (_, path) = address.split_once("/api/").unwrap();
    let file = client
        .server
        .request("GET", &format!("/api/{path}"), "", &[]);
    client
        .api
        .add_answer("GET the address of a checkpoint's file", &file);
    client.json("DELETE", &checkpoint, &Value::Null);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_no_call_trains_after_one_that_never_arrived() {
    let bench = Bench::new();
    let server = super::start(&bench, "cpu");
    let post = |route: &str, body: Value| server.post(&format!("/api/v1/{route}"), &body).json();
    let call = |route: &str, body: Value| {
        let id = post(route, body)["request_id"].clone();
        let mut results =
            std::iter::repeat_with(|| post("retrieve_future", json!({"request_id": id})));
        results
            .find(|result| result["type"] != "try_again")
            .unwrap()
    };
    let session = post("create_session", json!({}))["session_id"].clone();
    let model = json!({"session_id": session, "model_seq_id": 0, "base_model": "stand/in", "lora_config": {"rank": 4}});
    let model = call("create_model", model)["model_id"].clone();

    let adam = json!({"learning_rate": 0.001, "beta1": 0.9, "beta2": 0.95, "eps": 1e-12});
    for number in [2, 3] {
        let result = call(
            "optim_step",
            json!({"model_id": model, "seq_id": number, "adam_params": adam}),
        );
        assert!(
            result["error"]
                .to_string()
                .contains("call 1 of this model never arrived"),
            "{result}"
        );
    }
    let saved = call(
        "save_weights",
        json!({"model_id": model, "seq_id": 4, "path": "a"}),
    );
    assert!(saved["path"].is_string(), "{saved}");
}
