//! Tests the dashboard that a coordinator serves.

use std::{
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
};

use serde_json::Value;

use crate::fixtures::{Bench, ENDLESS};

/// Asks for the run's state as an open dashboard does. Returns `None` if no server answers.
fn state(port: u16, after_step: u64) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    let request = format!("GET /data/run/seen/{after_step} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let run: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
    Some(run["state"].as_str()?.to_owned())
}

#[test]
fn an_open_dashboard_learns_how_the_run_ended_before_its_server_exits() {
    let bench = Bench::new();
    let free = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = free.local_addr().unwrap().port();
    drop(free);
    let setting = format!("cluster.dashboard_port={port}");
    let mut up = bench.up("seen", &[&ENDLESS[..], &["--set", &setting]].concat());
    let step = up.wait_for_step(1).step;
    up.wait("the dashboard", |_| state(port, step).is_some());

    up.signal("TERM");
    let mut last = None;
    up.wait("the end", |_| {
        last = state(port, step);
        last.as_deref() != Some("running")
    });
    assert_eq!(last.as_deref(), Some("stopped"));
}
