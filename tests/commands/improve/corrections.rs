//! Tests how corrections are checked, counted, listed and deleted, and how the progress of training
//! on them is shown.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::Stdio,
};

use serde_json::{Value, json};

use super::{OTHER, ask, improve, trained, up, write_corrections};
use crate::fixtures::{Server, tina};

fn listed(server: &Server) -> Vec<Value> {
    let data = server.post("/v1/feedback/list", &json!({})).json()["data"].take();
    serde_json::from_value(data).unwrap()
}

/// Returns what the dashboard knows about the run.
fn dashboard(server: &Server) -> Value {
    server.request("GET", "/data/run/run/0", "", &[]).json()
}

#[test]
fn feedback_that_could_not_be_trained_on_is_refused_when_it_arrives() {
    let bench = trained();
    let server = Server::start(&bench, &["serve", "runs/run"]);
    let (id, _) = ask(&server, "/v1", OTHER);
    let config = fs::read(bench.path("model/config.json")).unwrap();
    let config: Value = serde_json::from_slice(&config).unwrap();
    // The test model's tokens are characters.
    let context = "b".repeat(config["max_position_embeddings"].as_u64().unwrap() as usize);
    let huge = "b".repeat(200_000);
    for (body, word) in [
        (json!({"id": id, "answer": huge}), "context length"),
        (json!({"id": id, "answer": context[5..]}), "context length"),
        (json!({"prompt": huge, "answer": "b"}), "context length"),
        (
            json!({"prompt": "q", "rated": huge, "reward": 0}),
            "context length",
        ),
        (json!({"prompt": "", "answer": "b"}), "prompt is empty"),
    ] {
        let refused = server.post("/v1/feedback", &body);
        assert_eq!(refused.status, 400);
        assert!(refused.text().contains(word), "{}", refused.text());
    }
    assert!(!bench.path("runs/run/corrections.jsonl").exists());
}

#[test]
fn corrections_are_counted_listed_and_deleted_without_those_that_were_replaced() {
    let bench = trained();
    // The file was saved as UTF-16, with a row that an earlier release accepted although it is too
    // long.
    let too_long = json!({"question": "q", "answer": "b".repeat(200_000)});
    let units = format!("\u{feff}{too_long}\r\n");
    let bytes: Vec<u8> = units.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let file = bench.path("runs/run/corrections.jsonl");
    fs::write(&file, bytes).unwrap();
    let server = Server::start(&bench, &["serve", "runs/run"]);
    let (id, _) = ask(&server, "/v1", OTHER);
    for answer in ["c", "b"] {
        let saved = server.post("/v1/feedback", &json!({"id": id, "answer": answer}));
        assert_eq!(saved.json()["corrections"], 2);
    }
    assert_eq!(dashboard(&server)["corrections"], 2);
    let [invalid, valid] = &listed(&server)[..] else {
        panic!("{:?}", listed(&server));
    };
    assert!(
        invalid["error"]
            .as_str()
            .unwrap()
            .contains("context length")
    );
    assert_eq!(
        (&valid["line"], &valid["question"], &valid["answer"]),
        (&json!(3), &json!(OTHER), &json!("b"))
    );
    let refusal = String::from_utf8(improve(&bench, &[]).stderr).unwrap();
    assert!(refusal.contains("corrections.jsonl, line 1"), "{refusal}");

    let delete = |entry: &Value| server.post("/v1/feedback/delete", &json!({"id": entry["id"]}));
    assert_eq!(delete(invalid).json()["corrections"], 1);
    assert_eq!(delete(invalid).status, 404);
    assert!(improve(&bench, &[]).status.success());
    assert_eq!(dashboard(&server)["improvement"], "improved-1");
    // The answer `c`, which `b` has replaced, must not come back.
    assert_eq!(delete(valid).json()["corrections"], 0);
    assert_eq!(fs::read_to_string(&file).unwrap(), "");
}

#[test]
fn a_running_improvement_shows_its_progress_and_is_named_to_other_commands() {
    let bench = trained();
    let server = Server::start(&bench, &["serve", "runs/run"]);
    // No answer satisfies both rows, so training goes on until it is killed.
    let rows = [
        json!({"question": OTHER, "answer": "b"}),
        json!({"question": OTHER, "rated": "c", "reward": 0.5}),
    ];
    write_corrections(&bench, &rows);
    let mut command = tina();
    command.current_dir(bench.path("."));
    command.args(["improve", "run", "--rounds", "1000000"]);
    let mut running = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(running.stderr.take().unwrap()).lines();
    let has_trained = lines.any(|line| line.unwrap().starts_with("round 1:"));
    let progress = dashboard(&server)["improving"].to_string();
    let second = String::from_utf8(improve(&bench, &[]).stderr).unwrap();
    let resumed = up(&bench, &["--resume"]).stderr;
    running.kill().unwrap();
    running.wait().unwrap();

    assert!(
        has_trained && progress.contains("of at most 1000000"),
        "{progress}"
    );
    for refusal in [second, resumed] {
        assert!(refusal.contains("in use by `tina improve`"), "{refusal}");
    }
    assert_eq!(dashboard(&server)["improving"], Value::Null);
}
