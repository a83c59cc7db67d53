//! A mock HTTP/1.1 server on loopback, whose responses the test supplies.
//!
//! It needs no async runtime. Each connection has its own thread and carries one request, so a handler may
//! block to imitate a slow server. Request bodies need a `Content-Length`.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

use serde_json::Value;

/// A request that the server has received.
#[derive(Clone, Debug)]
pub struct Request {
    /// The number of requests that [`MockServer::requests`] had before this one.
    pub index: usize,
    pub method: String,
    /// The path, with its query.
    pub path: String,
    pub body: Vec<u8>,
    headers: Vec<(String, String)>,
}

impl Request {
    /// Returns the method and the path, such as `GET /v1/models`.
    pub fn line(&self) -> String {
        format!("{} {}", self.method, self.path)
    }

    /// Returns the value of a header. The case of `name` doesn't matter.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.headers.iter();
        let (_, value) = headers.find(|(other, _)| other.eq_ignore_ascii_case(name))?;
        Some(value)
    }

    /// Parses the body, and panics if it isn't JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    /// Returns `None` if the client disconnects before its request is complete.
    fn read(stream: &TcpStream) -> Option<Self> {
        let mut reader = BufReader::new(stream);
        let mut lines = reader.by_ref().lines();
        let first = lines.next()?.ok()?;
        let mut words = first.split(' ');
        let mut request = Self {
            index: 0,
            method: words.next()?.to_owned(),
            path: words.next()?.to_owned(),
            body: Vec::new(),
            headers: Vec::new(),
        };

        // The headers end with an empty line.
        while let Some((name, value)) = lines.next()?.ok()?.split_once(':') {
            request
                .headers
                .push((name.to_owned(), value.trim().to_owned()));
        }

        let length = request.header("Content-Length").unwrap_or("0");
        request.body = vec![0; length.parse().unwrap()];
        reader.read_exact(&mut request.body).ok()?;
        Some(request)
    }
}

/// A response. The server adds `Content-Length`, and omits the body after a `HEAD` request.
#[derive(Clone, Debug)]
#[must_use]
pub struct Response {
    status: u16,
    headers: String,
    body: Vec<u8>,
    disconnect_after: Option<usize>,
}

impl Response {
    /// Returns a response without headers or a body.
    pub fn new(status: u16) -> Self {
        Self {
            status,
            headers: String::new(),
            body: Vec::new(),
            disconnect_after: None,
        }
    }

    pub fn header(mut self, name: &str, value: impl ToString) -> Self {
        self.headers += &format!("{name}: {}\r\n", value.to_string());
        self
    }

    pub fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    pub fn json(self, body: &Value) -> Self {
        self.header("Content-Type", "application/json")
            .body(body.to_string())
    }

    /// Announces the whole body, but closes the connection after this many bytes of it.
    pub fn disconnect_after(mut self, bytes: usize) -> Self {
        self.disconnect_after = Some(bytes);
        self
    }

    fn to_bytes(&self, request: &Request) -> Vec<u8> {
        let head = format!(
            "HTTP/1.1 {} -\r\n{}Content-Length: {}\r\nConnection: close\r\n\r\n",
            self.status,
            self.headers,
            self.body.len()
        );
        let sent = if request.method == "HEAD" {
            0
        } else {
            self.disconnect_after.unwrap_or(self.body.len())
        };
        [head.as_bytes(), &self.body[..sent]].concat()
    }
}

/// A running server. It serves until [`MockServer::stop`] or the end of the process, so a test may keep
/// only its URL.
pub struct MockServer {
    address: SocketAddr,
    shared: Arc<Shared>,
    acceptor: JoinHandle<()>,
}

struct Shared {
    handler: Box<dyn Fn(&Request) -> Response + Send + Sync>,
    requests: Mutex<Vec<Request>>,
    is_stopped: AtomicBool,
}

impl MockServer {
    /// Starts a server on a free port. If `handler` panics, the client sees a closed connection.
    pub fn start(handler: impl Fn(&Request) -> Response + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(Shared {
            handler: Box::new(handler),
            requests: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });

        let for_acceptor = Arc::clone(&shared);
        let acceptor = thread::spawn(move || accept(&listener, &for_acceptor));
        Self {
            address,
            shared,
            acceptor,
        }
    }

    /// Returns `http://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the requests in the order of their arrival. A request is listed before it gets its response.
    pub fn requests(&self) -> Vec<Request> {
        self.shared.requests.lock().unwrap().clone()
    }

    /// Works like [`MockServer::requests`], and clears the list.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.shared.requests.lock().unwrap())
    }

    /// Returns once the port is closed.
    pub fn stop(&self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        // The acceptor only notices the flag when a connection arrives.
        let _ = TcpStream::connect(self.address);
        while !self.acceptor.is_finished() {
            thread::yield_now();
        }
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    for stream in listener.incoming().flatten() {
        if shared.is_stopped.load(Ordering::SeqCst) {
            return;
        }
        let shared = Arc::clone(shared);
        thread::spawn(move || respond(stream, &shared));
    }
}

fn respond(mut stream: TcpStream, shared: &Shared) {
    let Some(mut request) = Request::read(&stream) else {
        return;
    };

    let mut requests = shared.requests.lock().unwrap();
    request.index = requests.len();
    requests.push(request.clone());
    drop(requests);

    let response = (shared.handler)(&request);
    // The client may have timed out, or may only have wanted the headers.
    let _ = stream.write_all(&response.to_bytes(&request));
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    fn send(server: &MockServer, request: &str) -> String {
        let mut stream = TcpStream::connect(server.address).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn a_request_is_recorded_and_gets_the_response_of_the_handler() {
        let server = MockServer::start(|request| {
            Response::new(201)
                .header("X-Index", request.index)
                .json(&request.json())
        });
        let response = send(
            &server,
            "POST /a?b HTTP/1.1\r\ncontent-length: 3\r\nHost: h:1\r\n\r\n[1]",
        );
        assert!(
            response.starts_with("HTTP/1.1 201 -\r\nX-Index: 0\r\n"),
            "{response}"
        );
        assert!(response.ends_with("\r\n\r\n[1]"), "{response}");

        let requests = server.take_requests();
        assert_eq!(requests[0].line(), "POST /a?b");
        assert_eq!(requests[0].header("host"), Some("h:1"));
        assert!(server.requests().is_empty());
        server.stop();
    }

    #[test]
    fn a_body_that_is_omitted_or_cut_off_keeps_its_length() {
        let server = MockServer::start(|_| Response::new(200).body("abcd").disconnect_after(2));
        for (method, body) in [("GET", "ab"), ("HEAD", "")] {
            let response = send(&server, &format!("{method} / HTTP/1.1\r\n\r\n"));
            assert!(response.contains("Content-Length: 4\r\n"), "{response}");
            assert_eq!(response.split_once("\r\n\r\n").unwrap().1, body);
        }
    }

    #[test]
    fn a_blocked_handler_delays_no_other_request() {
        let both = Barrier::new(2);
        let server = MockServer::start(move |_| {
            both.wait();
            Response::new(200)
        });
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| send(&server, "GET / HTTP/1.1\r\n\r\n"));
            }
        });
        assert_eq!(server.requests().len(), 2);
    }
}
