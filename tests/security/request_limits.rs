//! Tests that slow clients and huge requests don't block the servers.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use serde_json::{Value, json};

use crate::fixtures::{Bench, Server};

/// The time within which a response must arrive. It is shorter than the server's timeout for slow
/// clients, which proves that slow clients didn't block the response.
const NO_WAIT: Duration = Duration::from_secs(25);

/// Opens connections with incomplete requests: no data, partial headers, the HTTP/2 preface, or one
/// byte of the body.
fn slow_clients(address: &str, path: &str) -> Vec<TcpStream> {
    let head =
        format!("POST {path} HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n");
    let body = format!("{head}Content-Length: 900\r\n\r\n{{");
    let parts = ["", &head, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &body];
    let client = |part: &&str| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(part.as_bytes()).unwrap();
        stream
    };
    parts.iter().cycle().take(200).map(client).collect()
}

fn post(address: &str, path: &str, body: &Value) -> String {
    let (mut stream, body) = (TcpStream::connect(address).unwrap(), body.to_string());
    stream.set_read_timeout(Some(NO_WAIT)).unwrap();
    let head = format!("POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json");
    write!(
        stream,
        "{head}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn slow_clients_keep_nobody_waiting() {
    let bench = Bench::new();
    let chat = json!({"messages": [{"role": "user", "content": "hi"}], "max_tokens": 2});
    let session = json!({"tags": [], "user_metadata": {}, "sdk_version": "0.38.0"});
    for (command, path, body) in [
        ("serve", "/v1/chat/completions", chat),
        ("tinker", "/api/v1/create_session", session),
    ] {
        let server = Server::start(&bench, &[command, "model"]);
        let _slow = slow_clients(&server.address, path);
        let answer = post(&server.address, path, &body);
        assert!(answer.starts_with("HTTP/1.0 200"), "{answer}");
    }
    let mut up = bench.up("busy", &["--set", "run.steps=100000"]);
    let _slow = slow_clients(&up.address(), "/");
    up.wait_for_step(2);
    up.signal("INT");
    up.finish().summary_of_stopped();
}

#[test]
fn an_overlong_prompt_is_rejected_without_tokenizing_all_of_it() {
    let bench = Bench::new();
    let server = Server::start(&bench, &["serve", "model"]);
    // Tokenizing the whole text would take minutes.
    let text = "word ".repeat(3_000_000);
    for (path, body) in [
        (
            "/v1/chat/completions",
            json!({"messages": [{"role": "user", "content": text}]}),
        ),
        ("/v1/completions", json!({ "prompt": text })),
    ] {
        let answer = post(&server.address, path, &body);
        assert!(answer.contains("prompt is too long: 1"), "{answer}");
    }
}
