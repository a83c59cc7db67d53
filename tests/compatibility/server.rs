//! A process of `tina` that serves on a port, and what it answers.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::interface::Interface;
use crate::support::{Bench, PATIENCE, tina};

/// It ends with the test at the latest.
pub(crate) struct Server {
    process: Child,
    pub(crate) address: String,
}

/// An answer over HTTP.
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// Its media type.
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

    /// Adds the route that gave this answer, and the answer's fields.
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
    /// Runs `tina` with these arguments, in the folder of `bench`, and waits until it says where it serves.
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
        // A process whose output nobody reads ends.
        thread::spawn(move || lines.for_each(drop));
        Self { process, address }
    }

    /// `kind`: the body's Content-Type.
    pub(crate) fn request(&self, method: &str, path: &str, kind: &str, body: &[u8]) -> Answer {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        // By HTTP/1.0 the answer comes as it is, up to its end.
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

    /// Asks for `path`, and adds the route and the fields of its answer to an interface.
    pub(crate) fn add_get(&self, interface: &mut Interface, path: &str) -> Answer {
        let answer = self.request("GET", path, "", &[]);
        answer.add_to(interface, &format!("GET {path}"));
        answer
    }

    /// Waits for its end; `None`: killed.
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
