//! A mock LLM judge: an OpenAI-compatible server whose responses the test supplies.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use serde_json::{Value, json};

/// This response text makes a reply whose reasoning has used up the token limit.
pub(crate) const TRUNCATED: &str = "@truncated@";
/// This response text makes a reply whose provider failed after the status was sent.
pub(crate) const FAILED: &str = "@failed@";
/// This response text makes a web page instead of a reply, as a proxy's login page would.
pub(crate) const WEB_PAGE: &str = "<html>Please sign in</html>";

pub(crate) struct Judge {
    pub(crate) url: String,
    asked: Arc<Mutex<Vec<String>>>,
}

impl Judge {
    /// Starts the server. `answer` maps a prompt to a status and a response text. Every response
    /// reports 1,000 prompt tokens and 100 completion tokens.
    pub(crate) fn start(answer: impl Fn(&str) -> (u16, String) + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/v1", listener.local_addr().unwrap());
        let asked = Arc::new(Mutex::new(Vec::new()));
        let (questions, answer) = (asked.clone(), Arc::new(answer));
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (questions, answer) = (questions.clone(), answer.clone());
                thread::spawn(move || {
                    let question = read(&stream);
                    let (status, text) = answer(&question);
                    questions.lock().unwrap().push(question);
                    write(stream, status, &text);
                });
            }
        });
        Self { url, asked }
    }

    /// Returns the prompts that were answered, in order.
    pub(crate) fn asked(&self) -> Vec<String> {
        self.asked.lock().unwrap().clone()
    }
}

/// Reads a request, and returns its last message.
fn read(stream: &TcpStream) -> String {
    let mut reader = BufReader::new(stream);
    let (mut line, mut length) = (String::new(), 0);
    while reader.read_line(&mut line).unwrap() > 2 {
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
        line.clear();
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).unwrap();
    let request: Value = serde_json::from_slice(&body).unwrap();
    let last = request["messages"].as_array().unwrap().last().unwrap();
    last["content"].as_str().unwrap().to_owned()
}

fn write(mut stream: TcpStream, status: u16, text: &str) {
    let body = if status == 200 {
        let (content, finish_reason) = match text {
            TRUNCATED => (None, "length"),
            FAILED => (None, "error"),
            text => (Some(text), "stop"),
        };
        json!({
            "choices": [{ "message": { "role": "assistant", "content": content }, "finish_reason": finish_reason }],
            "usage": { "prompt_tokens": 1000, "completion_tokens": 100 },
        })
    } else {
        json!({ "error": { "message": text } })
    };
    let body = match text {
        WEB_PAGE => text.to_owned(),
        _ => body.to_string(),
    };
    let head = format!(
        "HTTP/1.1 {status} X\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close",
        body.len()
    );
    // The client may have timed out.
    let _ = write!(stream, "{head}\r\n\r\n{body}");
}

/// Returns the fenced code blocks of a prompt, in order.
pub(crate) fn quoted(question: &str) -> Vec<&str> {
    question
        .split("```\n")
        .skip(1)
        .step_by(2)
        .map(|text| text.trim_end_matches('\n'))
        .collect()
}
