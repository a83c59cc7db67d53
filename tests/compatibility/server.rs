//! Starts `tina` as an HTTP server, and sends requests to it.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::interface::Interface;
use crate::fixtures::{Bench, PATIENCE, tina};

/// A `tina` process that serves HTTP. The process is killed when this value is dropped.
pub(crate) struct Server {
    process: Child,
    pub(crate) address: String,
}

/// An HTTP response.
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// The media type from the response's Content-Type header.
    kind: String,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn json(&self) -> Value {
        let text = String::from_utf8_lossy(&self.body);
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub(crate) fn is_json(&self) -> bool {
        self.kind == "application/json"
    }

    /// Records `route` in `interface`, with the status, media type and JSON fields of this
    /// response.
    pub(crate) fn add_to(&self, interface: &mut Interface, route: &str) {
        interface.add(
            format!("route `{route}`"),
            format!("{} {}", self.status, self.kind),
        );
        if self.is_json() {
            interface.add_fields(route, &self.json());
        }
    }
}

impl Server {
    /// Runs `tina` with these arguments in the test folder, and waits until it prints the address
    /// that it listens on.
    pub(crate) fn start(bench: &Bench, arguments: &[&str]) -> Self {
        let mut process = tina()
            .current_dir(bench.path("."))
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut lines = lines.map_while(Result::ok);
        let address = |line: String| {
            let (_, address) = line.split_once("http://127.0.0.1:")?;
            let port: String = address.chars().take_while(char::is_ascii_digit).collect();
            Some(format!("127.0.0.1:{port}"))
        };
        let address = lines.find_map(address);
        let address = address.unwrap_or_else(|| panic!("tina {arguments:?} doesn't serve"));
        // Keep draining stdout, because the server would exit if the pipe were closed.
        thread::spawn(move || lines.for_each(drop));
        Self { process, address }
    }

    /// Sends an HTTP request and returns the response. `kind` is the Content-Type of the request
    /// body.
    pub(crate) fn request(&self, method: &str, path: &str, kind: &str, body: &[u8]) -> Answer {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        // HTTP/1.0 avoids chunked encoding, so the body can be read until the connection closes.
        let head = format!(
            "{method} {path} HTTP/1.0\r\nHost: {}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n\r\n",
            self.address,
            body.len()
        );
        stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).unwrap();
        let end = answer.windows(4).position(|four| four == b"\r\n\r\n");
        let body = answer.split_off(end.expect("a head and a body") + 4);
        let head = String::from_utf8(answer).unwrap().to_lowercase();
        let kind = head
            .lines()
            .find_map(|line| line.strip_prefix("content-type: ")?.split(';').next());
        Answer {
            status: head[9..12].parse().unwrap(),
            kind: kind.unwrap_or_default().to_owned(),
            body,
        }
    }

    /// Posts JSON.
    pub(crate) fn post(&self, path: &str, body: &Value) -> Answer {
        let body = body.to_string();
        self.request("POST", path, "application/json", body.as_bytes())
    }

    /// Sends a GET request for `path`, and records the route and its response fields in
    /// `interface`.
    pub(crate) fn add_get(&self, interface: &mut Interface, path: &str) -> Answer {
        let answer = self.request("GET", path, "", &[]);
        answer.add_to(interface, &format!("GET {path}"));
        answer
    }

    /// Waits for the process and returns its exit code, or `None` if it was killed.
    pub(crate) fn exit_status(&mut self) -> Option<i32> {
        let start = Instant::now();
        loop {
            if let Some(exit) = self.process.try_wait().unwrap() {
                return exit.code();
            }
            assert!(
                start.elapsed() < PATIENCE,
                "still running after {PATIENCE:?}"
            );
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
