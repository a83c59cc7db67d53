//! Tests `/v1/feedback` and `tina improve`. `browser` tests the same through the dashboard, with a
//! real model. `controls` tests the dashboard with the tiny model. `corrections` edits the
//! corrections, and `resume` combines improving with training.

mod browser;
mod controls;
mod corrections;

mod resume;

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Output, Stdio},
};

use serde_json::{Value, json};

use crate::fixtures::{Bench, Ended, Server, tina};

/// Returns a run whose model is fine-tuned to answer every prompt with `a`.
fn trained() -> Bench {
    train(Bench::new(), &[])
}

fn train(bench: Bench, more: &[&str]) -> Bench {
    // The chat template needs a generation prompt that ends where the answer begins.
    let path = bench.path("model/tokenizer_config.json");
    let template = fs::read_to_string(&path)
        .unwrap()
        .replace(">{% endif %}", ">assistant\\n{% endif %}");
    fs::write(path, template).unwrap();
    let rows = (0..24).map(|i| format!("{{\"question\": \"say {i}\", \"answer\": \"a\"}}\n"));
    fs::write(bench.path("problems.jsonl"), rows.collect::<String>()).unwrap();
    assert_eq!(up(&bench, more).summary()["accuracy_after"], 1.0);
    bench
}

fn up(bench: &Bench, more: &[&str]) -> Ended {
    let sets = [
        "run.steps=40",
        "sft.steps=40",
        "sft.lr=2e-2",
        "learner.lr=5e-3",
        "reward.0.pattern='^a$'",
    ];
    let sets = sets.map(|set| ["--set", set]).concat();
    bench.up("run", &[&sets, more].concat()).finish()
}

/// Sends a question and returns the response's id and text. `api` is the API's path prefix.
fn ask(server: &Server, api: &str, question: &str) -> (Value, Value) {
    let request = json!({"messages": [{"role": "user", "content": question}], "temperature": 0, "max_tokens": 8});
    let answer = server
        .post(&format!("{api}/chat/completions"), &request)
        .json();
    (
        answer["id"].clone(),
        answer["choices"][0]["message"]["content"].clone(),
    )
}

fn improve(bench: &Bench, more: &[&str]) -> Output {
    tina()
        .current_dir(bench.path("."))
        .args(["improve", "run"])
        .args(more)
        .output()
        .unwrap()
}

fn links(bench: &Bench) -> [String; 2] {
    ["best", "latest"].map(|link| {
        fs::read_link(bench.path("runs/run/adapters").join(link))
            .unwrap()
            .display()
            .to_string()
    })
}

fn write_corrections(bench: &Bench, rows: &[Value]) {
    let lines: Vec<String> = rows.iter().map(Value::to_string).collect();
    fs::write(bench.path("runs/run/corrections.jsonl"), lines.join("\r\n")).unwrap();
}

const OTHER: &str = "WHAT IS XYZ? ZZZ ZZZ";

#[test]
fn a_served_model_is_trained_on_a_correction_and_can_undo_it() {
    let bench = trained();
    let before = links(&bench);
    for (command, api) in [
        (&["serve", "runs/run"], "/v1"),
        (&["show", "runs"], "/runs/run/v1"),
    ] {
        let server = Server::start(&bench, command);
        let (id, first) = ask(&server, api, OTHER);
        assert_ne!(first, "b");
        let post = |route: &str, body: Value| server.post(&format!("{api}/{route}"), &body);
        let saved = post("feedback", json!({"id": id, "answer": "b"})).json();
        assert_eq!(
            saved["correction"],
            json!({"question": OTHER, "answer": "b"})
        );

        let report = post("improve", json!({})).json();
        assert_eq!(report["changed"], true, "{report}");
        assert_eq!(
            report["held_out"],
            json!({"problems": 4, "before": 4, "after": 4})
        );
        assert_eq!(
            report["corrections"][0]["after"],
            json!({"text": "b", "meets": true})
        );
        assert_eq!(ask(&server, api, OTHER).1, "b");
        assert_eq!(ask(&server, api, "say 3").1, "a");

        assert_eq!(post("improve", json!({"undo": true})).status, 200);
        assert_eq!(
            (ask(&server, api, OTHER).1, links(&bench)),
            (first, before.clone())
        );
        assert!(
            post("improve", json!({"undo": true}))
                .text()
                .contains("nothing to undo")
        );
    }
    assert!(!bench.path("runs/run/conversations.jsonl").exists());
}

#[test]
fn feedback_is_checked_and_outlasts_a_restart_if_conversations_are_kept() {
    let bench = trained();
    let server = Server::start(&bench, &["serve", "runs/run", "--keep-conversations"]);
    let turns = json!([
        {"role": "user", "content": "say 1"}, {"role": "assistant", "content": "a"}, {"role": "user", "content": "again"},
    ]);
    let answer = server
        .post("/v1/messages", &json!({"messages": turns, "max_tokens": 4}))
        .json();
    let id = &answer["id"];
    drop(server);
    let server = Server::start(&bench, &["serve", "runs/run"]);
    for (body, status, word) in [
        (
            json!({"id": "chatcmpl-1-1", "reward": 1}),
            404,
            "--keep-conversations",
        ),
        (json!({"reward": 1}), 400, "id"),
        (json!({"id": id}), 400, "`answer`"),
        (json!({"id": id, "reward": 5}), 400, "0 to 1"),
        (json!({"id": id, "answer": " "}), 400, "empty"),
        (json!({"id": id, "reward": 0, "index": 1}), 400, "index"),
    ] {
        let refused = server.post("/v1/feedback", &body);
        assert!(
            refused.status == status && refused.text().contains(word),
            "{body}: {}",
            refused.text()
        );
    }
    let saved = server
        .post("/v1/feedback", &json!({"id": id, "reward": 0}))
        .json();
    let rated = &answer["content"][0]["text"];
    assert_eq!(
        saved["correction"],
        json!({"messages": turns, "rated": rated, "reward": 0.0})
    );
    assert_eq!(saved["corrections"], 1);

    // This form needs no earlier response.
    let row = json!({"question": "say 1", "rated": "b", "reward": 0.0});
    assert_eq!(server.post("/v1/feedback", &row).json()["correction"], row);
}

#[test]
fn the_model_stays_unless_the_new_adapter_has_passed() {
    // The held-out examples resemble the example that the user corrected, but have a different
    // answer.
    let bench = Bench::new();
    let held_out = (1..5)
        .map(|i| format!("{{\"question\": \"WHAT IS XYZ{i} ZZZ ZZZ\", \"answer\": \"a\"}}\n"));
    fs::write(bench.path("held.jsonl"), held_out.collect::<String>()).unwrap();
    let bench = train(bench, &["--set", "data.held_out_source=held.jsonl"]);
    let before = links(&bench);
    let refusal = |more: &[&str]| {
        let ended = improve(&bench, more);
        assert_eq!(
            (ended.status.code(), links(&bench)),
            (Some(1), before.clone())
        );
        String::from_utf8(ended.stderr).unwrap()
    };
    assert!(refusal(&[]).contains("has no corrections"));
    write_corrections(
        &bench,
        &[
            json!({"question": "q", "answer": "b"}),
            json!({"question": "q"}),
        ],
    );
    assert!(refusal(&[]).contains("corrections.jsonl, line 2"));
    write_corrections(&bench, &[json!({"question": "say 50", "answer": "A"})]);
    assert!(refusal(&[]).contains("already satisfies all corrections"));

    // The two feedback rows contradict each other. Training therefore continues even after an
    // intermediate adapter has passed the checks and become the candidate for deployment.
    let right = json!({"question": OTHER, "answer": "b"});
    write_corrections(
        &bench,
        &[
            right.clone(),
            json!({"question": OTHER, "rated": "c", "reward": 0.5}),
        ],
    );
    let mut command = tina();
    command.current_dir(bench.path(".")).args([
        "improve",
        "run",
        "--rounds",
        "1000000",
        "--tolerance",
        "4",
    ]);
    let mut killed = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(killed.stderr.take().unwrap())
        .lines()
        .take(50);
    let has_passed = lines.any(|line| line.unwrap().contains(": 1 corrections satisfied"));
    killed.kill().unwrap();
    assert_eq!(killed.wait().unwrap().code(), None);
    assert!(has_passed);
    assert_eq!(links(&bench), before);

    write_corrections(&bench, &[right]);
    assert!(refusal(&[]).contains("--tolerance"));
    assert!(improve(&bench, &["--tolerance", "4"]).status.success());
    assert_eq!(links(&bench), ["improved-1", "improved-1"]);
}

#[test]
fn an_answer_that_was_rated_as_wrong_goes_away() {
    let bench = trained();
    let server = Server::start(&bench, &["serve", "runs/run"]);
    let (id, first) = ask(&server, "/v1", OTHER);
    assert_eq!(
        server
            .post("/v1/feedback", &json!({"id": id, "reward": 0}))
            .status,
        200
    );
    let ended = improve(&bench, &[]);
    assert!(ended.status.success(), "{ended:?}");
    assert_ne!(ask(&server, "/v1", OTHER).1, first);
}

#[test]
fn a_default_rate_that_was_lowered_for_rl_counts_in_full() {
    let improved = |learner: &str| {
        let bench = train(Bench::new(), &["--set", learner]);
        write_corrections(&bench, &[json!({"question": OTHER, "answer": "b"})]);
        let ended = improve(&bench, &["--rounds", "30", "--tolerance", "4"]);
        assert!(ended.status.success(), "{ended:?}");
        fs::read(bench.path("runs/run/adapters/best/adapter_model.safetensors")).unwrap()
    };
    // The tiny model's derived rate is 1e-3 for a new adapter, and 3.3e-4 after SFT.
    let with_default = improved("learner={}");
    assert!(with_default == improved("learner={lr=1e-3}"));
    assert!(with_default != improved("learner={lr=3.3e-4}"));
}
