//! Tests the Tinker API on a tiny model by replaying requests recorded from SDK version 0.38.0.

mod api;

use std::{collections::HashMap, fs};

use prost::Message as _;
use serde_json::{Value, json};
use tina_tinker::wire::{Datum, ForwardBackwardRequest, SampleResponse, Tensor};

use crate::fixtures::{Bench, FOR_GPUS, Server, checkout, tina};

/// Starts `tina tinker` with the tiny model.
fn start(bench: &Bench, device: &str) -> Server {
    Server::start(
        bench,
        &["tinker", "model", "--name", "stand/in", "--device", device],
    )
}

impl Server {
    /// Sends a request and returns the status and the body.
    fn call(&self, method: &str, path: &str, kind: &str, body: &[u8]) -> (u16, Vec<u8>) {
        let answer = self.request(method, path, kind, body);
        (answer.status, answer.body)
    }

    /// Posts JSON to a route of the API. Returns the status and the body.
    fn post_to_api(&self, route: &str, body: &Value) -> (u16, String) {
        let (path, body) = (format!("/api/v1/{route}"), body.to_string());
        let (status, body) = self.call("POST", &path, "application/json", body.as_bytes());
        (status, String::from_utf8(body).unwrap())
    }
}

/// Maps the session and request ids in a recording to those of the current server.
struct Names {
    session: String,
    calls: Vec<String>,
}

impl Names {
    fn here(&self, recorded: &str) -> String {
        let call = recorded
            .strip_prefix('f')
            .and_then(|number| number.parse::<usize>().ok());
        match call {
            Some(number) => self.calls[number].clone(),
            None => recorded.replace("sess0", &self.session),
        }
    }

    fn translate(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.here(text),
            Value::Array(all) => all.iter_mut().for_each(|value| self.translate(value)),
            Value::Object(all) => all.values_mut().for_each(|value| self.translate(value)),
            _ => {}
        }
    }
}

/// Decodes a hexadecimal string.
fn bytes(digits: &str) -> Vec<u8> {
    let pairs = digits.as_bytes().chunks(2);
    let byte = |pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    pairs.map(byte).collect()
}

/// Sends each request in a file twice to check idempotency. Returns the last response for each
/// path.
fn replay(server: &Server, file: &str) -> HashMap<String, (u16, Vec<u8>)> {
    let file = checkout().join(format!("tests/tinker/{file}.jsonl"));
    let mut names = Names {
        session: String::new(),
        calls: Vec::new(),
    };
    let mut last = HashMap::new();
    for line in fs::read_to_string(file).unwrap().lines() {
        let recorded: Value = serde_json::from_str(line).unwrap();
        let path = names.here(recorded["path"].as_str().unwrap());
        let (kind, body) = match recorded["proto"].as_str() {
            Some(proto) => {
                let request = ForwardBackwardRequest::decode(&*bytes(proto)).unwrap();
                let model_id = names.here(&request.model_id);
                let request = ForwardBackwardRequest {
                    model_id,
                    ..request
                };
                ("application/x-protobuf", request.encode_to_vec())
            }
            None => {
                let mut json = recorded["json"].clone();
                names.translate(&mut json);
                ("application/json", json.to_string().into_bytes())
            }
        };
        let method = recorded["method"].as_str().unwrap();
        let answer = server.call(method, &path, kind, &body);
        let json: Value = serde_json::from_slice(&answer.1).unwrap_or_default();
        if path.ends_with("create_session") {
            names.session = json["session_id"].as_str().unwrap().to_owned();
        } else if let Some(call) = json["request_id"].as_str()
            && json["type"] != "try_again"
        {
            names.calls.push(call.to_owned());
            assert_eq!(server.call(method, &path, kind, &body), answer, "{path}");
        }
        let path = path.strip_prefix("/api/v1/").unwrap().to_owned();
        assert!(json["error"].is_null(), "{path}: {json}");
        last.insert(path, answer);
    }
    last
}

/// Replays a file of recorded requests. All must succeed, except the request for settings that only
/// Tinker's hosted service has.
fn all_is_answered(server: &Server, file: &str) {
    let last = replay(server, file);
    let refused = |(path, answer): (&String, &(u16, Vec<u8>))| {
        (answer.0 != 200).then(|| format!("{path}: {}", String::from_utf8_lossy(&answer.1)))
    };
    let refused: Vec<String> = last.iter().filter_map(refused).collect();
    assert_eq!(refused.len(), 1, "{refused:?}");
    assert!(
        refused[0].starts_with("client/dynamic_config"),
        "{refused:?}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn requests_of_the_tinker_sdk_train_and_sample_on_any_gpu() {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    all_is_answered(&start(&bench, "cuda:0"), "train_and_sample");
}

#[test]
fn requests_of_the_tinker_sdk_train_sample_and_resume() {
    let bench = Bench::new();
    let server = start(&bench, "cpu");
    for file in ["train_and_sample", "custom_loss"] {
        all_is_answered(&server, file);
    }
    let adapters = bench.path("runs/tinker");
    let runs: Vec<_> = fs::read_dir(adapters)
        .unwrap()
        .map(|run| run.unwrap().path())
        .collect();
    let told = |arguments: &[&str]| {
        let told = tina()
            .current_dir(bench.path("."))
            .args(arguments)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&told.stderr);
        assert!(told.status.success(), "{arguments:?}: {said}");
        told.stdout
    };
    // Other commands can load the checkpoints, and the dashboard can read the steps.
    let saved = runs.iter().map(|run| run.join("weights/ck1"));
    let saved = saved.into_iter().find(|folder| folder.exists()).unwrap();
    told(&["export", saved.to_str().unwrap(), "--out", "merged"]);
    let card = fs::read_to_string(bench.path("merged/README.md")).unwrap();
    assert!(card.contains("with a LoRA adapter of rank"), "{card}");
    let run = saved.ancestors().nth(2).unwrap().to_str().unwrap();
    let page: Value = serde_json::from_slice(&told(&["run", "report", run, "--json"])).unwrap();
    assert!(page["done"].as_u64() > Some(0), "{page}");
    assert_eq!(page["notes"], json!([]));
}

/// A request for four billion samples must be rejected immediately, because even their ids wouldn't
/// fit in memory.
#[test]
fn too_many_samples_are_refused_at_once() {
    let bench = Bench::new();
    let server = start(&bench, "cpu");
    let post = |route: &str, body: Value| -> Value {
        serde_json::from_str(&server.post_to_api(route, &body).1).unwrap()
    };
    let session = &post("create_session", json!({}))["session_id"];
    let sampler =
        json!({"session_id": session, "sampling_session_seq_id": 0, "base_model": "stand/in"});
    let sampler = &post("create_sampling_session", sampler)["sampling_session_id"];
    let ask = json!({
        "sampling_session_id": sampler, "seq_id": 0, "num_samples": u32::MAX, "prompt": {"chunks": [{"tokens": [1]}]},
    });
    let call = json!({"request_id": post("asample", ask)["request_id"]});
    let said = post("retrieve_future", call).to_string();
    assert!(said.contains("1 to 1024"), "{said}");
}

#[test]
fn a_refusal_says_what_to_do_instead() {
    let bench = Bench::new();
    let server = start(&bench, "cpu");
    let post = |route: &str, body: Value| server.post_to_api(route, &body);
    let (_, session) = post("create_session", json!({}));
    let session: Value = serde_json::from_str(&session).unwrap();
    let model = |name: &str| json!({"session_id": session["session_id"], "model_seq_id": 0, "base_model": name});
    let (status, said) = post("create_model", model("Qwen/Qwen3-8B"));
    assert!(status == 400 && said.contains("stand/in"), "{said}");
    assert_eq!(post("create_model", model("stand/in")).0, 200);
    let request = ForwardBackwardRequest {
        model_id: format!("{}:train:0", session["session_id"].as_str().unwrap()),
        seq_id: 1,
        loss_fn: "stable_reinforce".to_owned(),
        ..ForwardBackwardRequest::default()
    };
    let path = "/api/v1/forward_backward";
    let (status, said) = server.call(
        "POST",
        path,
        "application/x-protobuf",
        &request.encode_to_vec(),
    );
    let said = String::from_utf8(said).unwrap();
    assert!(
        status == 400 && said.contains("loss_fn=importance_sampling"),
        "{said}"
    );
    // A rejected call consumes its sequence id, so the model's next call runs immediately.
    let mut call = json!({"model_id": request.model_id, "seq_id": 2});
    call["path"] = "a/b".into();
    assert_eq!(post("save_weights", call.clone()).0, 400);
    call["seq_id"] = 3.into();
    call["path"] = "ck1".into();
    let (status, saving) = post("save_weights", call);
    assert_eq!(status, 200, "{saving}");
    // `load_weights` waits for the preceding checkpoint to be saved.
    let path = format!("tinker://{}/weights/ck1", request.model_id);
    let load = json!({"model_id": request.model_id, "seq_id": 4, "path": path, "optimizer": true});
    let (status, loading) = post("load_weights", load);
    assert_eq!(status, 200, "{loading}");
    for (called, kind) in [(saving, "save_weights"), (loading, "load_weights")] {
        let called: Value = serde_json::from_str(&called).unwrap();
        let (_, done) = post(
            "retrieve_future",
            json!({"request_id": called["request_id"]}),
        );
        let done: Value = serde_json::from_str(&done).unwrap();
        assert_eq!(
            (&done["type"], &done["path"]),
            (&json!(kind), &json!(path)),
            "{done}"
        );
    }
    assert!(
        post("publish", json!({}))
            .1
            .contains("not supported by Tina")
    );
    assert_eq!(
        post("session_heartbeat", json!({"session_id": "other"})).0,
        410
    );
}

/// The requests are those of SDK 0.43, which sends unused options with empty values.
#[test]
fn an_option_that_would_be_ignored_is_refused_by_name() {
    let bench = Bench::new();
    let server = start(&bench, "cpu");
    let post = |route: &str, body: &Value| server.post_to_api(route, body);
    let session: Value = serde_json::from_str(&post("create_session", &json!({})).1).unwrap();
    let session = session["session_id"].as_str().unwrap();
    let model = json!({
        "session_id": session, "model_seq_id": 0, "base_model": "stand/in", "type": "create_model",
        "lora_config": {"rank": 4, "train_unembed": true}, "optimizer_config": {"type": "adamw"},
    });
    assert_eq!(post("create_model", &model).0, 200);
    let sampler =
        json!({"session_id": session, "sampling_session_seq_id": 0, "base_model": "stand/in"});
    assert_eq!(post("create_sampling_session", &sampler).0, 200);
    let sample = json!({
        "sampling_session_id": format!("{session}:sample:0"), "seq_id": 0, "num_samples": 1, "prompt_alt_tokens_k": 0,
        "prompt": {"chunks": [{"tokens": [5, 6, 7, 8], "type": "encoded_text"}]}, "sampling_params": {"max_tokens": 1},
        "prompt_logprobs": true, "prompt_logprobs_last_n": 2,
    });
    let sampled: Value = serde_json::from_str(&post("asample", &sample).1).unwrap();
    let poll = json!({"request_id": sampled["request_id"]}).to_string();
    let (_, reply) = server.call(
        "POST",
        "/api/v1/retrieve_future",
        "application/json",
        poll.as_bytes(),
    );
    let logprobs = SampleResponse::decode(&*reply)
        .unwrap()
        .prompt_logprobs
        .unwrap();
    let are_missing = logprobs
        .as_chunks()
        .0
        .iter()
        .map(|bytes| f32::from_le_bytes(*bytes).is_nan());
    assert_eq!(are_missing.collect::<Vec<_>>(), [true, true, false, false]);

    let model_id = format!("{session}:train:0");
    let call = |seq_id: u64| json!({"model_id": model_id, "seq_id": seq_id});
    let dimuon = json!({"type": "dimuon", "learning_rate": 0.0});
    let load = json!({"session_id": session, "model_seq_id": 1, "path": "tinker://a/weights/b"});
    for (route, mut body, field, value, named) in [
        (
            "optim_step",
            call(1),
            "optimizer_params",
            dimuon.clone(),
            "optimizer_params",
        ),
        (
            "optim_step",
            call(2),
            "adam_params",
            json!({"amsgrad": true}),
            "adam_params.amsgrad",
        ),
        (
            "save_weights_for_sampler",
            call(3),
            "kind",
            json!("inflight"),
            "inflight",
        ),
        (
            "create_model",
            model.clone(),
            "optimizer_config",
            dimuon.clone(),
            "dimuon",
        ),
        (
            "create_model",
            model,
            "lora_config",
            json!({"alpha": 8}),
            "lora_config.alpha",
        ),
        (
            "load_weights",
            load.clone(),
            "optimizer_config",
            dimuon,
            "dimuon",
        ),
        (
            "load_weights",
            load,
            "base_model",
            json!("other/model"),
            "other/model",
        ),
        (
            "asample",
            sample.clone(),
            "prompt_alt_tokens_k",
            json!(2),
            "prompt_alt_tokens_k",
        ),
        (
            "asample",
            sample.clone(),
            "target_prompt_logprobs",
            json!({"data": [1]}),
            "target_prompt_logprobs",
        ),
        (
            "asample",
            sample,
            "sampling_params",
            json!({"min_p": 0.1}),
            "sampling_params.min_p",
        ),
    ] {
        body[field] = value;
        let (status, said) = post(route, &body);
        assert!(
            (400..500).contains(&status) && said.contains(named),
            "{named}: {said}"
        );
    }

    let plain = ForwardBackwardRequest {
        model_id,
        seq_id: 4,
        loss_fn: "importance_sampling".to_owned(),
        ..ForwardBackwardRequest::default()
    };
    let masked = Datum {
        loss_fn_inputs: HashMap::from([("mask".to_owned(), Tensor::default())]),
        ..Datum::default()
    };
    let with_mask = ForwardBackwardRequest {
        data: vec![masked],
        ..plain.clone()
    };
    let with_heads = ForwardBackwardRequest {
        head_losses: vec![Vec::new()],
        ..plain
    };
    for (request, named) in [(with_mask, "mask"), (with_heads, "head_losses")] {
        let body = request.encode_to_vec();
        let (status, said) = server.call(
            "POST",
            "/api/v1/forward_backward",
            "application/x-protobuf",
            &body,
        );
        let said = String::from_utf8(said).unwrap();
        assert!(status == 400 && said.contains(named), "{said}");
    }
}
