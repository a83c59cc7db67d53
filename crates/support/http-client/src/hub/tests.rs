//! Tests against a mock Hub on loopback, whose responses each test defines.

use std::{
    fs,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use tina_test_support::http::{MockServer, Response};

use super::*;

mod shared_cache;

const SHA1: &str = "0123456789abcdef0123456789abcdef01234567";
const SHA256: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A mock HTTP response: the status, the headers (each ending in CRLF) and the body.
type MockResponse = (u16, String, String);

struct Hub {
    environment: Environment,
    requests: Arc<Mutex<Vec<String>>>,
    _cache: tempfile::TempDir,
}

impl Hub {
    /// Starts a mock Hub. For each request, `response` is called with the string `METHOD PATH` and
    /// the number of identical earlier requests.
    fn start(response: impl Fn(&str, usize) -> MockResponse + Send + Sync + 'static) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&requests);
        let server = MockServer::start(move |request| {
            let mut line = request.line();
            if request.header("Authorization").is_some() {
                line += " with a token";
            }

            let mut seen = seen.lock().unwrap();
            let before = seen.iter().filter(|one| **one == line).count();
            seen.push(line.clone());
            drop(seen);

            let (status, headers, body) = response(&line, before);
            let mut response = Response::new(status).body(body);
            for header in headers.lines() {
                let (name, value) = header.split_once(": ").unwrap();
                response = response.header(name, value);
            }
            response
        });

        let cache = tempfile::tempdir().unwrap();
        let environment = Environment {
            endpoint: server.url(),
            token: None,
            cache: Some(cache.path().to_owned()),
            offline: false,
            timeout: Duration::from_secs(60),
        };
        Self {
            environment,
            requests,
            _cache: cache,
        }
    }

    fn open(&self) -> Result<Repository> {
        Repository::open(&self.environment, "models", "acme/tiny", None, None)
    }
}

fn commit(name: &str) -> MockResponse {
    (200, String::new(), format!(r#"{{"sha": "{name}"}}"#))
}

/// The Hub's response for a small file.
fn file(contents: &str) -> MockResponse {
    (200, "ETag: \"one\"\r\n".to_owned(), contents.to_owned())
}

#[test]
fn a_busy_hub_is_asked_again_when_it_says() {
    let hub = Hub::start(|line, before| match (line, before) {
        (_, 0) => (429, "Retry-After: 1\r\n".to_owned(), String::new()),
        ("GET /api/models/acme/tiny/revision/main", _) => commit(SHA1),
        _ => file("{}"),
    });
    let path = hub.open().unwrap().require("config.json").unwrap();
    assert_eq!(fs::read_to_string(path).unwrap(), "{}");
}

#[test]
fn the_cache_is_used_where_the_hub_gives_no_answer() {
    for (status, headers) in [
        (429, "Retry-After: 60\r\n"),
        (401, ""),
        (403, ""),
        (503, ""),
    ] {
        let hub = Hub::start(move |line, before| match (line, before) {
            ("GET /api/models/acme/tiny/revision/main", 0) => commit(SHA1),
            ("GET /api/models/acme/tiny/revision/main", _) => {
                (status, headers.to_owned(), String::new())
            }
            _ => file("{}"),
        });
        hub.open().unwrap().require("config.json").unwrap();
        let again = hub.open().unwrap();
        assert_eq!(again.commit, SHA1, "{status}");
        again.require("config.json").unwrap();
    }
}

#[test]
fn a_revision_that_the_hub_has_no_more_is_an_error() {
    let hub = Hub::start(|_, before| match before {
        0 => commit(SHA1),
        _ => (404, String::new(), String::new()),
    });
    hub.open().unwrap();
    let error = hub.open().err().unwrap().to_string();
    assert!(
        error.contains("there is no such repository or revision"),
        "{error}"
    );
}

#[test]
fn commits_may_be_named_by_sha_256() {
    let hub = Hub::start(|line, _| match line {
        "GET /api/models/acme/tiny/revision/main" => commit(SHA256),
        _ => file("{}"),
    });
    let repository = hub.open().unwrap();
    assert_eq!(repository.commit, SHA256);
    repository.require("config.json").unwrap();
}

/// A HEAD request must not follow a redirect that already has the file's metadata. The mock mirror
/// redirects to a URL on the same host that is presigned for GET only.
#[test]
fn a_head_request_stops_at_a_redirect_that_has_the_metadata() {
    let hub = Hub::start(|line, _| match line {
        "GET /api/models/acme/tiny/revision/main" => commit(SHA1),
        "GET /signed" => (200, String::new(), "weights".to_owned()),
        "HEAD /signed" => (403, String::new(), String::new()),
        _ => {
            let headers = "X-Linked-ETag: \"two\"\r\nX-Linked-Size: 7\r\nLocation: /signed\r\n";
            (302, headers.to_owned(), String::new())
        }
    });
    let path = hub.open().unwrap().require("model.safetensors").unwrap();
    assert_eq!(fs::read_to_string(path).unwrap(), "weights");
    let asked = hub.requests.lock().unwrap();
    assert!(!asked.contains(&"HEAD /signed".to_owned()), "{asked:?}");
}

#[test]
fn neither_an_error_page_nor_a_corrupt_download_is_cached() {
    // This is the SHA-256 of `abc`.
    const ETAG: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    for (status, body) in [(403, "Nay"), (200, "abX")] {
        let hub = Hub::start(move |line, before| {
            let headers = format!("X-Linked-ETag: \"{ETAG}\"\r\nX-Linked-Size: 3\r\n");
            match line {
                "GET /api/models/acme/tiny/revision/main" => commit(SHA1),
                _ if line.starts_with("GET") && before == 0 => (status, headers, body.to_owned()),
                _ => (200, headers, "abc".to_owned()),
            }
        });
        let repository = hub.open().unwrap();
        repository.require("model.safetensors").unwrap_err();
        let path = repository.require("model.safetensors").unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), "abc", "{status}");
    }
}

/// Downloads must work from a Hub mirror that has no API, supports only GET, and sends ETags that
/// look like hashes but aren't.
#[test]
fn downloads_work_from_a_mirror_without_api_or_head_support() {
    let headers = format!("X-Repo-Commit: {SHA1}\r\nETag: \"{SHA256}\"\r\n");
    for refusal in [404, 405, 501] {
        let headers = headers.clone();
        let hub = Hub::start(move |line, _| match line {
            "GET /acme/tiny/resolve/main/config.json" => (200, headers.clone(), "{}".to_owned()),
            line if line == format!("GET /acme/tiny/resolve/{SHA1}/config.json") => {
                (200, headers.clone(), "{}".to_owned())
            }
            _ => (refusal, String::new(), String::new()),
        });
        let repository = hub.open().unwrap();
        let path = repository.require("config.json").unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), "{}");
    }
}

#[test]
fn what_is_public_is_fetched_with_an_old_token_too() {
    let mut hub = Hub::start(|line, _| match line {
        "GET /api/models/acme/tiny/revision/main" => commit(SHA1),
        line if line.ends_with(" with a token") => (401, String::new(), String::new()),
        _ => file("{}"),
    });
    hub.environment.token = Some("old".to_owned());
    hub.open().unwrap().require("config.json").unwrap();
}

#[test]
fn a_slow_hub_is_waited_for_as_long_as_the_user_allows() {
    // A Hub that hangs outlasts the short timeout, however late a busy machine runs the client.
    let hangs = Arc::new(AtomicBool::new(true));
    let hangs_now = Arc::clone(&hangs);
    let mut hub = Hub::start(move |_, _| {
        if hangs_now.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_secs(120));
        }
        thread::sleep(Duration::from_millis(400));
        commit(SHA1)
    });
    let (short, long) = (Duration::from_millis(100), hub.environment.timeout);
    hub.environment.timeout = short;
    let error = hub.open().err().unwrap().to_string();
    assert!(error.contains("the Hub is unreachable"), "{error}");

    hangs.store(false, Ordering::SeqCst);
    hub.environment.timeout = long;
    assert!(!hub.open().unwrap().is_hub_unavailable.get());

    // Now that the commit is cached, optional files are skipped instead of timing out.
    hangs.store(true, Ordering::SeqCst);
    hub.environment.timeout = short;
    let repository = hub.open().unwrap();
    assert!(repository.is_hub_unavailable.get());
    repository.fetch_optional("chat_template.jinja").unwrap();
}

#[test]
fn a_full_disk_is_not_taken_for_an_answer_of_the_hub() {
    let hub = Hub::start(|_, _| commit(SHA1));
    let error = RequestError::Disk {
        url: String::new(),
        source: std::io::ErrorKind::StorageFull.into(),
    };
    let detail = hub.open().unwrap().explain(&error).to_string();
    assert!(
        detail.contains("free some disk space, or set HF_HOME"),
        "{detail}"
    );
}

#[test]
fn a_mirror_may_send_on_to_the_hub_and_nowhere_else() {
    let hub = Hub::start(|_, _| {
        (
            308,
            "Location: https://example.org/\r\n".to_owned(),
            String::new(),
        )
    });
    let client = Client::new(&hub.environment, "models", "acme/tiny");
    let mirror = "https://mirror.example:8080/api/models";
    for (to, expected) in [
        (
            "https://huggingface.co/api/x",
            Some("https://huggingface.co/api/x"),
        ),
        ("https://hf.co/x", Some("https://hf.co/x")),
        ("/y", Some("https://mirror.example:8080/y")),
        (
            "https://mirror.example:8080/y",
            Some("https://mirror.example:8080/y"),
        ),
        ("http://huggingface.co/x", None),
        ("https://mirror.example:80/y", None),
        ("//example.org/y", None),
        ("https://huggingface.co.example.org/x", None),
    ] {
        assert_eq!(client.redirected(mirror, to).as_deref(), expected, "{to}");
    }
    let error = hub.open().err().unwrap().to_string();
    assert!(
        error.contains("redirects to https://example.org/"),
        "{error}"
    );
}

#[test]
fn a_pinned_commit_opens_with_an_old_token_and_later_without_the_hub() {
    let mut hub = Hub::start(|line, _| match line {
        line if line.ends_with(" with a token") => (401, String::new(), String::new()),
        line if line.ends_with("/config.json") => file("{}"),
        _ => (503, String::new(), String::new()),
    });
    hub.environment.token = Some("old".to_owned());
    let open = || Repository::open(&hub.environment, "models", "acme/tiny", Some(SHA1), None);
    let uncached = open().unwrap();
    uncached.require("config.json").unwrap();
    assert!(uncached.fetch_optional("chat_template.jinja").is_err());
    open()
        .unwrap()
        .fetch_optional("chat_template.jinja")
        .unwrap();
}
