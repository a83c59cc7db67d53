//! Tests `teacher.top_k` with a teacher behind a server.

use std::fs;

use serde_json::{Value, json};
use tina_http_client::openai::OpenAiServer;
use tina_test_support::{
    http::{MockServer, Response},
    python_or_skip,
};

use crate::fixtures::{Bench, Ended, Server};

/// An environment with two turns, between which there are tokens that the policy didn't sample.
const TWO_TURNS: &str = r#"
import json, sys, urllib.request
for line in sys.stdin:
    episode = json.loads(line)
    headers = {"Authorization": "Bearer " + episode["api_key"], "Content-Type": "application/json"}
    messages = []
    for text in [episode["task"]["question"], "go on"]:
        messages.append({"role": "user", "content": text})
        body = json.dumps({"model": "tina", "messages": messages}).encode()
        request = urllib.request.Request(episode["base_url"] + "/chat/completions", body, headers)
        reply = json.load(urllib.request.urlopen(request))["choices"][0]["message"]
        messages.append({"role": "assistant", "content": reply["content"]})
    print(json.dumps({"id": episode["id"], "reward": 0}), flush=True)
"#;

/// Runs one step of pure distillation, which takes two requests.
pub(super) fn distill(bench: &Bench, name: &str, settings: &[&str]) -> Ended {
    let short = [
        "run.steps=1",
        "eval.examples=0",
        "reward=[]",
        "algorithm.prompts_per_step=9",
        "algorithm.completions_per_prompt=2",
    ];
    let options = short.iter().chain(settings).flat_map(|set| ["--set", set]);
    bench.up(name, &Vec::from_iter(options)).finish()
}

/// Trains with a teacher that the learner loads, and with the same one behind `tina serve`. Both must
/// give the same divergence and gradient, up to rounding. Later steps can't be compared, because the
/// adapter's digest seeds their samples.
fn compare_with_local_teacher(settings: &[&str]) {
    let bench = Bench::new();
    bench.write_weights(8);
    fs::rename(bench.path("model"), bench.path("teacher")).unwrap();
    bench.write_model([32, 48, 4, 2]);
    let server = Server::start(&bench, &["serve", "teacher"]);

    let url = format!("teacher.url=http://{}/v1", server.address);
    for (name, teacher) in [("local", "teacher.source=teacher"), ("remote", &url)] {
        distill(&bench, name, &[settings, &[teacher]].concat()).summary();
    }

    let local = bench.steps("local")[0].learner.unwrap();
    let remote = bench.steps("remote")[0].learner.unwrap();
    for (expected, found) in [
        (local.teacher_kl(), remote.teacher_kl()),
        (local.grad_norm(), remote.grad_norm()),
    ] {
        assert!(
            (found - expected).abs() < 1e-4 * expected,
            "{settings:?}: {found} instead of {expected}"
        );
    }
}

#[test]
fn a_server_s_top_k_trains_like_that_of_a_local_teacher() {
    compare_with_local_teacher(&["teacher.top_k=8"]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_server_s_top_k_trains_like_a_local_teacher_s_with_other_settings() {
    // The vocabulary has 99 tokens.
    compare_with_local_teacher(&["teacher.top_k=128", "teacher.beta=0.0"]);
    compare_with_local_teacher(&["teacher.top_k=1", "teacher.beta=0.5", "learner.ranks=2"]);
    compare_with_local_teacher(&["teacher.top_k=8", "teacher.system_prompt=Be brief."]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_server_s_top_k_skips_an_environment_s_tokens() {
    if !python_or_skip() {
        return;
    }
    let command = format!(
        "environment.command={}",
        json!(["python3", "-c", TWO_TURNS])
    );
    compare_with_local_teacher(&["teacher.top_k=8", &command, "environment.max_tokens=128"]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_the_policy_is_compared_with_a_server_at_temperature_1() {
    let bench = Bench::new();
    let learner =
        super::distillation::step_with_itself_as_teacher(&bench, &["--set=teacher.top_k=8"]);
    assert!(learner.tokens_trained() > 0);
    assert!(
        learner.teacher_kl().abs() < 1e-6,
        "{}",
        learner.teacher_kl()
    );
}

#[test]
fn a_vllm_with_its_default_limit_is_refused_before_the_run() {
    let vllm = MockServer::start(|request| {
        let body = request.json();
        if body["prompt_logprobs"].as_u64() > Some(20) {
            let message = "32 is greater than max allowed: 20";
            return Response::new(400).json(&json!({"error": {"message": message}}));
        }
        let logprobs = vec![-1.0; body["prompt"][0].as_array().unwrap().len()];
        let choice = json!({"index": 0, "logprobs": {"token_logprobs": logprobs}});
        Response::new(200).json(&json!({"choices": [choice]}))
    });

    let bench = Bench::new();
    let url = format!("teacher.url={}", vllm.url());
    let ended = distill(&bench, "refused", &[&url, "teacher.top_k=32"]);
    assert_eq!(ended.status, Some(1), "{}", ended.stderr);
    for words in ["teacher.top_k", "max allowed: 20", "`--max-logprobs 32`"] {
        assert!(ended.stderr.contains(words), "{}", ended.stderr);
    }
    assert!(!bench.path("runs/refused/run.db").exists());
}

/// Returns the entries of a position in `prompt_logprobs`, in the order of their ranks.
fn by_rank(position: &Value) -> Vec<(&String, &Value)> {
    let mut entries = Vec::from_iter(position.as_object().unwrap());
    entries.sort_by_key(|(_, entry)| entry["rank"].as_u64().unwrap());
    entries
}

#[test]
fn tina_serve_answers_prompt_logprobs_like_vllm() {
    let bench = Bench::new();
    let server = Server::start(&bench, &["serve", "model"]);
    let client = OpenAiServer::new(&format!("http://{}", server.address), None, None).unwrap();
    let prompt = Vec::from_iter(40..50);
    let request = |fields: Value| {
        let mut body = json!({"prompt": prompt, "max_tokens": 1, "temperature": 0});
        let object = body.as_object_mut().unwrap();
        object.extend(fields.as_object().unwrap().clone());
        client.request("completions", body)
    };
    let choice = |fields: Value| request(fields).unwrap()["choices"][0].take();

    // A position has the top three of the whole vocabulary, and the prompt's own token.
    let all = choice(json!({"prompt_logprobs": 128}));
    let three = choice(json!({"prompt_logprobs": 3}));
    let positions = three["prompt_logprobs"].as_array().unwrap();
    assert_eq!((positions.len(), &positions[0]), (10, &Value::Null));
    for (index, token) in prompt.iter().enumerate().skip(1) {
        let mut expected = by_rank(&all["prompt_logprobs"][index]);
        assert_eq!(expected.len(), 99);
        expected
            .retain(|(id, entry)| entry["rank"].as_u64() < Some(4) || **id == token.to_string());

        let found = by_rank(&positions[index]);
        assert_eq!(found.len(), expected.len());
        for ((id, entry), (expected_id, expected)) in found.into_iter().zip(expected) {
            assert_eq!((id, &entry["rank"]), (expected_id, &expected["rank"]));
            let logprobs = [entry, expected].map(|entry| entry["logprob"].as_f64().unwrap());
            assert!((logprobs[0] - logprobs[1]).abs() < 1e-5, "{logprobs:?}");
        }
    }
    assert_eq!(positions[1]["41"]["decoded_token"], "E");

    // The field changes nothing else, and doesn't depend on what else is requested.
    for mut fields in [
        json!({}),
        json!({"max_tokens": 3, "logprobs": 2}),
        json!({"echo": true, "logprobs": 1}),
    ] {
        let mut expected = choice(fields.clone());
        expected["prompt_logprobs"] = three["prompt_logprobs"].clone();
        fields["prompt_logprobs"] = json!(3);
        assert_eq!(choice(fields), expected);
    }

    let large = json!({"prompt_logprobs": 256, "prompt": vec![vec![5; 200]; 128], "n": 2});
    for (fields, words) in [
        (json!({"prompt_logprobs": 257}), "from 0 to 256"),
        (json!({"prompt_logprobs": -1}), "non-negative"),
        (
            json!({"prompt_logprobs": 1, "stream": true}),
            "stream: false",
        ),
        (large, "send fewer prompts"),
    ] {
        let error = request(fields).unwrap_err();
        assert_eq!(error.status(), Some(400));
        assert!(error.to_string().contains(words), "{error}");
    }
}

/// Starts a server that gives every token this log-prob.
fn constant_teacher(logprob: f64) -> MockServer {
    MockServer::start(move |request| {
        let mut choices = Vec::new();
        for (index, text) in request.json()["prompt"]
            .as_array()
            .unwrap()
            .iter()
            .enumerate()
        {
            let logprobs = vec![logprob; text.as_array().unwrap().len()];
            choices.push(json!({"index": index, "logprobs": {"token_logprobs": logprobs}}));
        }
        Response::new(200).json(&json!({"choices": choices}))
    })
}

#[test]
fn a_server_that_returns_logits_is_refused_before_the_run() {
    let bench = Bench::new();
    let server = constant_teacher(7.0);
    let ended = distill(&bench, "r", &[&format!("teacher.url={}", server.url())]);
    assert_eq!(ended.status, Some(1));
    assert!(ended.stderr.contains("logits"), "{}", ended.stderr);
    assert!(!bench.path("runs/r/run.db").exists());
}
