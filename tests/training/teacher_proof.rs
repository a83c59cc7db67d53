//! Tests that a teacher is the one that the config describes, and can teach the student.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use candle_core::{Device, Tensor};
use serde_json::{Value, json};
use tina_run::journal::{Journal, JournalReader, JournalWrite};
use tina_test_support::{
    http::{MockServer, Response},
    python_or_skip,
};

use super::remote_teacher::distill;
use crate::fixtures::{Bench, ENDLESS, Ended, Server};

#[track_caller]
fn assert_refused(ended: &Ended, words: &str) {
    assert_eq!(ended.status, Some(1), "{}{}", ended.stdout, ended.stderr);
    assert!(ended.stderr.contains(words), "{}", ended.stderr);
}

fn edit_json(bench: &Bench, file: &str, edit: impl FnOnce(&mut Value)) {
    let mut value = serde_json::from_slice(&fs::read(bench.path(file)).unwrap()).unwrap();
    edit(&mut value);
    fs::write(bench.path(file), value.to_string()).unwrap();
}

fn write_rows(bench: &Bench, row: impl Fn(usize) -> Value) {
    let rows: String = (0..24).map(|number| format!("{}\n", row(number))).collect();
    fs::write(bench.path("problems.jsonl"), rows).unwrap();
}

fn serve(bench: &Bench, folder: &str) -> (Server, String) {
    let server = Server::start(bench, &["serve", folder]);
    let setting = format!("teacher.url=http://{}/v1", server.address);
    (server, setting)
}

/// Returns the text of a token of the tiny model.
fn token_text(id: &Value) -> String {
    match id.as_u64().unwrap() as u8 {
        id @ 0..4 => ["<unk>", "<|im_start|>", "<|im_end|>", "\n"][usize::from(id)].to_owned(),
        id => char::from(id + 28).to_string(),
    }
}

/// Answers as vLLM does with `--return-tokens-as-token-ids`, unless the request turns that off.
fn vllm_response(request: &Value, logprob: f64) -> Response {
    let text_of = |id: &Value| match request["return_tokens_as_token_ids"].as_bool() {
        Some(false) => token_text(id),
        _ => format!("token_id:{id}"),
    };
    let mut choices = Vec::new();
    for (index, text) in request["prompt"].as_array().unwrap().iter().enumerate() {
        let tokens = Vec::from_iter(text.as_array().unwrap().iter().map(text_of));
        let logprobs = vec![logprob; tokens.len() + 1];
        choices.push(
            json!({"index": index, "logprobs": {"tokens": tokens, "token_logprobs": logprobs}}),
        );
    }
    Response::new(200).json(&json!({"choices": choices}))
}

/// Trains for a step, and returns the texts that the teacher has been asked to score.
fn texts_of_teacher(bench: &Bench, settings: &[&str]) -> Vec<String> {
    let vllm = MockServer::start(|request| vllm_response(&request.json(), -2.0));
    let url = format!("teacher.url={}", vllm.url());
    distill(bench, "r", &[settings, &[&url]].concat()).summary();

    let mut texts: Vec<String> = Vec::new();
    for request in vllm.requests() {
        for text in request.json()["prompt"].as_array().unwrap() {
            texts.push(text.as_array().unwrap().iter().map(token_text).collect());
        }
    }
    texts.retain(|text| text.contains("say "));
    texts
}

/// Checks that each text has the hint of its row, which precedes the own system message of an odd row.
#[track_caller]
fn assert_hinted(texts: &[String]) {
    let mut kinds = [0; 2];
    for text in texts {
        let after = text.split_once("say ").unwrap().1;
        let number: usize = after.split_once('<').unwrap().0.parse().unwrap();
        let own = ["", "\n\nCount."][number % 2];
        let start =
            format!("<|im_start|>system\nSee s{number}.{own}<|im_end|><|im_start|>user\nsay ");
        assert!(text.starts_with(&start), "{text}");
        kinds[number % 2] += 1;
    }
    assert!(kinds[0] > 0 && kinds[1] > 0, "{texts:?}");
}

const HINT: &str = "teacher.system_prompt=See {solution}.";

#[test]
fn each_row_of_a_mixed_dataset_gives_the_teacher_its_hint() {
    let bench = Bench::new();
    write_rows(&bench, |number| {
        let mut messages = vec![json!({"role": "user", "content": format!("say {number}")})];
        if number % 2 == 1 {
            messages.insert(0, json!({"role": "system", "content": "Count."}));
        }
        json!({"messages": messages, "answer": "1", "solution": format!("s{number}")})
    });
    assert_hinted(&texts_of_teacher(&bench, &[HINT]));
}

/// Makes a journal's record of its inputs like that of an earlier release.
fn forget_teacher_prompt_rule(path: &Path) {
    let reader = JournalReader::open(path).unwrap().unwrap();
    let mut origin: Value = serde_json::from_str(&reader.origin().unwrap().unwrap()).unwrap();
    let fields = origin.as_object_mut().unwrap();
    fields.remove("fills_teacher_prompt").unwrap();
    let write = JournalWrite::Origin {
        origin: origin.to_string(),
        held_out: reader.held_out().unwrap().unwrap(),
    };

    let (config, dataset) = (reader.config().unwrap(), reader.dataset_digest().unwrap());
    drop(reader);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (journal, _) = Journal::open(path, &config, &dataset, "", |_| {}).unwrap();
        journal.write(write);
        journal.close().await;
    });
}

#[test]
fn a_run_of_an_earlier_release_keeps_its_teacher_s_prompts() {
    let bench = Bench::new();
    let vllm = MockServer::start(|request| vllm_response(&request.json(), -2.0));
    let url = format!("--set=teacher.url={}", vllm.url());
    let up = |flags: &[&str]| {
        let settings = [&url, "--set=teacher.system_prompt=It is {answer}."];
        bench
            .up("r", &[&settings[..], flags].concat())
            .finish()
            .summary();
        let last = vllm.requests().pop().unwrap().json();
        String::from_iter(last["prompt"][0].as_array().unwrap().iter().map(token_text))
    };
    assert!(!up(&["--stop-after=1"]).contains("It is {answer}."));

    forget_teacher_prompt_rule(&bench.path("runs/r/run.db"));
    for stop in ["--stop-after=2", "--stop-after=3"] {
        assert!(up(&["--resume", stop]).contains("It is {answer}."));
    }
}

#[test]
fn each_episode_gives_the_teacher_its_hint() {
    const ENVIRONMENT: &str = r#"
import json, sys, urllib.request
for line in sys.stdin:
    episode = json.loads(line)
    headers = {"Authorization": "Bearer " + episode["api_key"], "Content-Type": "application/json"}
    question = episode["task"]["question"]
    messages = [{"role": "system", "content": "Count."}] * (int(question[4:]) % 2)
    body = json.dumps({"model": "tina", "messages": [*messages, {"role": "user", "content": question}]})
    urllib.request.urlopen(urllib.request.Request(episode["base_url"] + "/chat/completions", body.encode(), headers))
    print(json.dumps({"id": episode["id"], "reward": 0}), flush=True)
"#;
    if !python_or_skip() {
        return;
    }
    let bench = Bench::new();
    write_rows(
        &bench,
        |number| json!({"question": format!("say {number}"), "solution": format!("s{number}")}),
    );
    let command = format!(
        "environment.command={}",
        json!(["python3", "-c", ENVIRONMENT])
    );
    let environment = [&command, "environment.max_tokens=128"];

    let misspelt = [&environment[..], &["teacher.system_prompt=See {solutoin}."]].concat();
    assert_refused(&distill(&bench, "r", &misspelt), "nothing for {solutoin}");
    assert_hinted(&texts_of_teacher(
        &bench,
        &[&environment[..], &[HINT]].concat(),
    ));
}

#[test]
fn a_row_whose_hint_is_missing_or_too_long_is_found_before_the_run() {
    let bench = Bench::new();
    for (solution, words) in [
        (Value::Null, "has nothing for {solution}"),
        (
            json!("s".repeat(240)),
            "the teacher's context length is 256",
        ),
    ] {
        write_rows(&bench, |number| {
            let solution = if number % 4 == 0 {
                &solution
            } else {
                &json!("s")
            };
            json!({"question": format!("say {number}"), "answer": "1", "solution": solution})
        });
        assert_refused(&distill(&bench, "r", &[HINT]), words);
        assert!(!bench.path("runs/r/run.db").exists());
    }
}

#[test]
fn a_teacher_that_equals_the_student_is_refused_before_any_update() {
    let bench = Bench::new();
    bench.copy("model", "copy");
    let (_server, url) = serve(&bench, "model");
    for (name, settings, remedy) in [
        (
            "copy",
            &["teacher.source=copy", "teacher.top_k=4"][..],
            "algorithm.kl_beta",
        ),
        (
            "served",
            &[&url, "sampling.temperature=0.5"],
            "teacher.model",
        ),
        (
            "told",
            &["teacher.system_prompt=Hi", "data.system_prompt=Hi"],
            "isn't told",
        ),
    ] {
        let ended = distill(&bench, name, settings);
        assert_refused(&ended, "the teacher equals the student");
        assert_refused(&ended, remedy);
        assert!(bench.steps(name).is_empty());
    }

    // A hint makes the student's own weights a teacher.
    distill(
        &bench,
        "hinted",
        &[&url, "teacher.system_prompt=It is {answer}."],
    )
    .summary();
}

#[test]
fn a_teacher_s_adapter_needs_its_own_base_and_must_differ_from_a_fork_s() {
    let bench = Bench::new();
    distill(&bench, "parent", &["teacher.system_prompt=Hi"]).summary();
    let fork = "up runs/parent/config.toml --from runs/parent@1 --set run.name=fork --set run.steps=2 \
                --set teacher.system_prompt={unset=true} --set teacher.adapter=runs/parent@1";
    let ended = bench.run(&Vec::from_iter(fork.split_whitespace()));
    assert_refused(&ended, "the teacher equals the student");

    bench.copy("model", "base");
    bench.write_weights(8);
    let adapter = "teacher.adapter=runs/parent@1";
    assert_refused(&distill(&bench, "other", &[adapter]), "set teacher.source");
    distill(&bench, "named", &[adapter, "teacher.source=base"]).summary();
}

/// Like a base model and its chat model, both list two end tokens, and each writes only one.
#[test]
fn a_teacher_with_an_end_token_that_the_student_cannot_write_is_refused() {
    let bench = Bench::new();
    bench.write_dice_weights();
    edit_json(&bench, "model/config.json", |config| {
        config["eos_token_id"] = json!([0, 2])
    });
    bench.copy("model", "chat");

    let file = bench.path("model/model.safetensors");
    let mut weights = candle_core::safetensors::load(&file, &Device::Cpu).unwrap();
    let head = weights.get_mut("lm_head.weight").unwrap();
    let mut rows = head.to_vec2::<f32>().unwrap();
    rows.swap(0, 2);
    *head = Tensor::new(rows, &Device::Cpu).unwrap();
    candle_core::safetensors::save(&weights, file).unwrap();

    let (_server, url) = serve(&bench, "chat");
    for (name, teacher) in [("local", "teacher.source=chat"), ("served", &url)] {
        let words = "ends its replies with <|im_end|>, but the student ends them with <unk>";
        // A new run would otherwise choose the student's own token.
        let sets = [teacher, "sampling.end_token=<|im_end|>"];
        assert_refused(&distill(&bench, name, &sets), words);
        assert!(bench.steps(name).is_empty());
    }

    // This base model has no chat template, and so only one stop token.
    edit_json(&bench, "model/config.json", |config| {
        config["eos_token_id"] = json!(0)
    });
    fs::write(bench.path("model/tokenizer_config.json"), "{}").unwrap();
    let plain = [&url, "data.chat=false", "data.prompt_template={question}:"];
    assert_refused(
        &distill(&bench, "plain", &plain),
        "ends its replies with <|im_end|>",
    );
}

#[test]
fn a_server_with_one_other_special_token_is_refused() {
    let bench = Bench::new();
    bench.copy("model", "teacher");
    let file = bench.path("teacher/tokenizer.json");
    let renamed = fs::read_to_string(&file)
        .unwrap()
        .replace("<|im_start|>", "<bos>");
    fs::write(file, renamed).unwrap();

    let (_server, url) = serve(&bench, "teacher");
    let words = r#"token 1 is "<|im_start|>" in model.source, but "<bos>""#;
    assert_refused(&distill(&bench, "r", &[&url]), words);

    let vllm = MockServer::start(|request| vllm_response(&request.json(), -2.0));
    distill(&bench, "parent", &[&format!("teacher.url={}", vllm.url())]).summary();
    let fork = [
        "up",
        "runs/parent/config.toml",
        "--from=runs/parent@1",
        "--set",
        &url,
    ];
    assert_refused(&bench.run(&fork), words);
    assert_refused(
        &distill(&bench, "r", &["teacher.source=teacher"]),
        "different vocabulary",
    );
}

#[test]
fn a_server_whose_logits_are_all_negative_is_refused() {
    let vllm = MockServer::start(|request| vllm_response(&request.json(), -90.0));
    let ended = distill(
        &Bench::new(),
        "r",
        &[&format!("teacher.url={}", vllm.url())],
    );
    assert_refused(&ended, "probably returns logits");
}

#[test]
fn a_server_with_too_short_a_context_is_refused_before_completions_grow() {
    let vllm = MockServer::start(|request| {
        let body = request.json();
        if body["prompt"][0].as_array().unwrap().len() > 100 {
            return Response::new(400).json(&json!({"message": "the context has 100 tokens"}));
        }
        vllm_response(&body, -2.0)
    });
    let bench = Bench::new();
    bench.write_dice_weights();
    let url = format!("teacher.url={}", vllm.url());
    let ended = distill(&bench, "r", &[&url, "sampling.max_tokens=100"]);
    assert_refused(&ended, "longest sequence");
    assert_refused(&ended, "the context has 100 tokens");

    // The teacher never reads an evaluation.
    distill(&bench, "evaluated", &[&url, "eval.max_tokens=200"]).summary();
}

#[test]
fn a_run_says_why_it_waits_for_its_teacher_and_a_stop_does_not_wait() {
    stop_during_outage("503", |_| {});
}

#[test]
#[ignore = "slow: waits until a silent server counts as down"]
fn slow_a_stop_does_not_wait_for_a_teacher_that_hangs() {
    stop_during_outage("hasn't answered", |is_down| {
        while is_down.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(50));
        }
    });
}

/// While the server is down, it calls `delay` and then fails. The run's warning must have `words`.
fn stop_during_outage(words: &str, delay: fn(&AtomicBool)) {
    let is_down = Arc::new(AtomicBool::new(false));
    let in_server = is_down.clone();
    let vllm = MockServer::start(move |request| {
        if in_server.load(Ordering::Relaxed) {
            delay(&in_server);
            return Response::new(503).json(&json!({}));
        }
        vllm_response(&request.json(), -2.0)
    });
    let bench = Bench::new();
    let url = format!("--set=teacher.url={}", vllm.url());
    let mut up = bench.up("r", &[&ENDLESS[..], &[&url]].concat());
    up.wait_for_step(1);

    is_down.store(true, Ordering::Relaxed);
    let explains = |warning: &String| warning.contains("teacher.url") && warning.contains(words);
    up.wait_for("the warning", |status| status.warnings.iter().any(explains));
    up.signal("TERM");
    let steps = up.finish().summary_of_stopped()["steps"].as_u64().unwrap();

    is_down.store(false, Ordering::Relaxed);
    let stop = format!("--stop-after={}", steps + 1);
    let resumed = bench.up("r", &[&ENDLESS[..], &[&url, "--resume", &stop]].concat());
    assert_eq!(resumed.finish().summary()["steps"], steps + 1);
}
