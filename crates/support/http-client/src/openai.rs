//! A client for OpenAI-compatible servers, such as vLLM, `tina serve` or a paid API.

use std::{
    env, fmt,
    sync::{
        Condvar, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use serde::Deserialize;
use serde_json::{Value, json};
use tracing::{debug, warn};
use ureq::{Agent, http::Uri};

use crate::{
    request::{READ_TIMEOUT, RequestError, agent, body_text},
    retry::retry_after,
};

mod top_tokens;

pub use top_tokens::{PromptedText, TopToken, TopTokensRequest};

/// The time limit of a request, including retries. It is long enough for the server to restart.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// The delay before the first retry of a transient error. It doubles with each retry, up to
/// [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The minimum time between two warnings about retries.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A server counts as down once a request has had no answer for this long, and for [`SILENCE_FACTOR`]
/// times as long as its slowest answer took.
const MAX_SILENCE: Duration = Duration::from_secs(20);
const SILENCE_FACTOR: u32 = 3;
/// The number of characters of a malformed response that its error message shows.
const SHOWN_OF_RESPONSE: usize = 100;

/// Rounding may lift the log-prob of a certain token a little above 0.
const MAX_LOGPROB: f32 = 0.01;

/// HTTP 402, Payment Required.
const NO_CREDIT: u16 = 402;
const TOO_MANY_REQUESTS: u16 = 429;
const BAD_GATEWAY: u16 = 502;

/// Words by which OpenRouter, OpenAI and Azure say that their moderation has refused a prompt.
const FLAGGED: [&str; 3] = ["flagged", "moderation", "content management policy"];

/// The fields of a chat request that some servers reject, each paired with a keyword that
/// identifies the server's error message. Some reasoning models accept only their default
/// temperature, and OpenAI has renamed `max_tokens`. Errors about `response_format` have no common
/// keyword.
const OPTIONAL_FIELDS: [(&str, &str); 4] = [
    ("max_tokens", "max_completion_tokens"),
    ("temperature", "temperature"),
    ("seed", "seed"),
    ("response_format", ""),
];

/// The error for a failed request to an OpenAI-compatible server. Its message includes the URL.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ServerError(#[from] RequestError);

impl ServerError {
    /// The HTTP status, if the server rejected the request.
    pub fn status(&self) -> Option<u16> {
        self.0.status()
    }

    pub fn is_timeout(&self) -> bool {
        let RequestError::Network { source, .. } = &self.0 else {
            return false;
        };
        let timed_out = |error: &std::io::Error| error.kind() == std::io::ErrorKind::TimedOut;
        matches!(source, ureq::Error::Timeout(_))
            || matches!(source, ureq::Error::Io(error) if timed_out(error))
    }

    /// Whether the server has answered, but not in the API's format.
    pub fn is_malformed(&self) -> bool {
        matches!(self.0, RequestError::BadResponse { .. })
    }

    /// Whether the account is out of credit, so that all further requests will fail.
    pub fn lacks_credit(&self) -> bool {
        self.status() == Some(NO_CREDIT)
    }

    /// Whether the provider's moderation has refused this prompt. Other prompts may still work.
    pub fn is_flagged(&self) -> bool {
        let RequestError::Status { status, detail, .. } = &self.0 else {
            return false;
        };
        matches!(status, 400 | 403) && FLAGGED.iter().any(|word| detail.contains(word))
    }
}

/// Why a caller is still waiting for a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The request has failed, and is being retried.
    Failing,
    /// The request has had no answer for this long.
    Silent(Duration),
}

#[derive(Clone, Copy, Debug, Default)]
enum RequestState {
    #[default]
    Idle,
    Sent(Instant),
    Retrying,
}

pub struct OpenAiServer {
    /// The base URL, including `/v1`.
    base: String,
    model: Option<String>,
    key: Option<String>,
    agent: Agent,
    timeout: Duration,
    pause: Duration,
    /// Which of [`OPTIONAL_FIELDS`] the server has rejected.
    refuses: [AtomicBool; OPTIONAL_FIELDS.len()],
    /// Whether the server has turned out to give its top tokens through SGLang's own API.
    is_sglang: AtomicBool,
    /// When the user was last warned about a retry.
    warned: Mutex<Option<Instant>>,
    /// This gets each such warning, besides the log.
    on_warning: fn(String),
    state: Mutex<RequestState>,
    slowest_answer_ms: AtomicU64,
    has_given_up: Mutex<bool>,
    /// This ends the pauses between retries early.
    on_give_up: Condvar,
}

impl fmt::Display for OpenAiServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let model = self.model.as_deref().unwrap_or("the model");
        write!(f, "{model} at {}", self.base)
    }
}

impl fmt::Debug for OpenAiServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The API key must not appear in logs.
        write!(f, "OpenAiServer({})", self.base)
    }
}

/// The tokens and log-probs that a server returns for a prompt.
#[derive(Debug, Deserialize)]
pub struct ScoredText {
    /// The text of each token.
    #[serde(default)]
    pub tokens: Vec<String>,
    /// The log-prob of each token at temperature 1. It is `None` for the first token, which has no
    /// context.
    #[serde(rename = "token_logprobs")]
    pub logprobs: Vec<Option<f32>>,
}

/// The environment variable that should hold the API key isn't set.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the environment variable {variable} isn't set")]
pub struct MissingKey {
    variable: String,
}

impl OpenAiServer {
    /// Creates a client for the server at `url`, whose `/v1` suffix is optional. `key_env` is the
    /// name of the environment variable that holds the API key.
    pub fn new(url: &str, model: Option<&str>, key_env: Option<&str>) -> Result<Self, MissingKey> {
        let url = url.trim_end_matches('/');
        let has_path = url.parse::<Uri>().is_ok_and(|uri| uri.path() != "/");
        let key = key_env.map(|name| {
            let key = env::var(name).ok().filter(|key| !key.is_empty());
            key.ok_or_else(|| MissingKey {
                variable: name.to_owned(),
            })
        });
        Ok(Self {
            base: format!("{url}{}", if has_path { "" } else { "/v1" }),
            model: model.map(str::to_owned),
            key: key.transpose()?,
            agent: agent(DEFAULT_TIMEOUT),
            timeout: DEFAULT_TIMEOUT,
            pause: INITIAL_BACKOFF,
            refuses: Default::default(),
            is_sglang: AtomicBool::new(false),
            warned: Mutex::default(),
            on_warning: drop,
            state: Mutex::default(),
            slowest_answer_ms: AtomicU64::new(0),
            has_given_up: Mutex::new(false),
            on_give_up: Condvar::new(),
        })
    }

    /// Sets the time limit of a request, including retries. `Duration::ZERO` disables retries.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        let read_timeout = if timeout.is_zero() {
            READ_TIMEOUT
        } else {
            timeout
        };
        Self {
            agent: agent(read_timeout),
            timeout,
            ..self
        }
    }

    /// Passes the warnings about retries to `on_warning`, for a process whose log nobody watches.
    pub fn with_warnings_to(self, on_warning: fn(String)) -> Self {
        Self { on_warning, ..self }
    }

    /// Tells another thread why a request hasn't returned. The client must have one request at a time.
    pub fn outage(&self) -> Option<Outage> {
        let slowest = Duration::from_millis(self.slowest_answer_ms.load(Relaxed));
        let limit = MAX_SILENCE.max(SILENCE_FACTOR * slowest);
        match *self.state.lock().unwrap_or_else(PoisonError::into_inner) {
            RequestState::Sent(at) if at.elapsed() >= limit => Some(Outage::Silent(at.elapsed())),
            RequestState::Idle | RequestState::Sent(_) => None,
            RequestState::Retrying => Some(Outage::Failing),
        }
    }

    fn set_state(&self, state: RequestState) {
        *self.state.lock().unwrap_or_else(PoisonError::into_inner) = state;
    }

    /// From now on no request is retried, and one that waits for its retry fails at once.
    pub fn give_up(&self) {
        *(self.has_given_up.lock()).unwrap_or_else(PoisonError::into_inner) = true;
        self.on_give_up.notify_all();
    }

    /// Returns false, without waiting any longer, if the caller gives up.
    fn wait_for_retry(&self, wait: Duration) -> bool {
        let has_given_up = (self.has_given_up.lock()).unwrap_or_else(PoisonError::into_inner);
        let waited =
            (self.on_give_up).wait_timeout_while(has_given_up, wait, |given_up| !*given_up);
        !*waited.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Requests a chat completion. If the server rejects an optional field, this and all later
    /// requests omit the field.
    pub fn chat(&self, mut body: Value) -> Result<Value, ServerError> {
        loop {
            let fields = || OPTIONAL_FIELDS.iter().zip(&self.refuses);
            for ((field, _), _) in fields().filter(|(_, is_refused)| is_refused.load(Relaxed)) {
                let value = body.as_object_mut().and_then(|body| body.remove(*field));
                if *field == "max_tokens"
                    && let Some(value) = value
                {
                    body["max_completion_tokens"] = value;
                }
            }
            let error = match self.request("chat/completions", body.clone()) {
                Err(error) if matches!(error.status(), Some(400 | 422)) && !error.is_flagged() => {
                    error
                }
                response => return response,
            };
            let detail = error.to_string();
            let refused = fields()
                .find(|((field, word), _)| detail.contains(word) && body.get(field).is_some());
            refused.ok_or(error)?.1.store(true, Relaxed);
        }
    }

    /// Posts a request to an endpoint such as `chat/completions`, with the model name added.
    /// Transient errors are retried with exponential backoff.
    pub fn request(&self, path: &str, body: Value) -> Result<Value, ServerError> {
        self.request_as(&format!("{}/{path}", self.base), body, parse_value)
    }

    /// Works like [`OpenAiServer::request`], with a function that parses the response's text.
    fn request_as<T>(
        &self,
        url: &str,
        mut body: Value,
        parse: fn(&ResponseBody<'_>) -> Result<T, RequestError>,
    ) -> Result<T, ServerError> {
        if let Some(model) = &self.model {
            body["model"] = json!(model);
        }
        self.set_state(RequestState::Sent(Instant::now()));
        let outcome = self.post_with_retries(url, &body.to_string(), parse);
        self.set_state(RequestState::Idle);
        outcome
    }

    fn post_with_retries<T>(
        &self,
        url: &str,
        body: &str,
        parse: fn(&ResponseBody<'_>) -> Result<T, RequestError>,
    ) -> Result<T, ServerError> {
        let (began, mut pause) = (Instant::now(), self.pause);
        loop {
            let error = match self.post(url, body).and_then(|response| parse(&response)) {
                Err(error) if error.is_transient() => error,
                outcome => return Ok(outcome?),
            };
            let wait = error.retry_after().unwrap_or_default().max(pause);
            if began.elapsed() + wait >= self.timeout {
                return Err(error.into());
            }
            self.report_retry(&error, wait);
            self.set_state(RequestState::Retrying);
            if !self.wait_for_retry(wait) {
                return Err(error.into());
            }
            pause = MAX_BACKOFF.min(2 * pause);
        }
    }

    /// Warns about a retry, unless it has done so recently. A rate limit makes all concurrent
    /// requests fail in the same way.
    fn report_retry(&self, error: &RequestError, wait: Duration) {
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        if warned.is_some_and(|warned| warned.elapsed() < WARNING_INTERVAL) {
            debug!("{error}; retrying in {wait:?}");
            return;
        }
        *warned = Some(Instant::now());
        warn!("{error}; retrying in {wait:?}");
        let seconds = self.timeout.as_secs();
        (self.on_warning)(format!("{error}; retrying for up to {seconds} s"));
    }

    fn post<'a>(&self, url: &'a str, body: &str) -> Result<ResponseBody<'a>, RequestError> {
        let mut request = self.agent.post(url);
        request = request.header("content-type", "application/json");
        if let Some(key) = &self.key {
            request = request.header("authorization", format!("Bearer {key}"));
        }
        let sent = Instant::now();
        let response = request.send(body);
        let response = response.map_err(|error| RequestError::new(url, error))?;
        let milliseconds = sent.elapsed().as_millis() as u64;
        self.slowest_answer_ms.fetch_max(milliseconds, Relaxed);
        let status = response.status();
        let retry_after = retry_after(status.as_u16(), response.headers());
        let text = body_text(url, response)?;
        if !status.is_success() {
            let body = serde_json::from_str(&text).unwrap_or_default();
            return Err(status_error(url, status.as_u16(), &body, retry_after));
        }
        Ok(ResponseBody {
            url,
            text,
            retry_after,
        })
    }

    /// Returns the prompt log-probs of these token sequences.
    ///
    /// # Errors
    /// Fails like [`OpenAiServer::request`], or if the server doesn't return prompt log-probs, or
    /// returns positive ones.
    pub fn score(&self, texts: &[Vec<u32>]) -> Result<Vec<ScoredText>, ServerError> {
        #[derive(Deserialize)]
        struct Choice {
            index: usize,
            logprobs: ScoredText,
        }
        // Not every server accepts `max_tokens = 0`, so one token is generated. vLLM may have been started
        // with a flag that writes `token_id:N` in place of a token's text.
        let request = json!({
            "prompt": texts, "echo": true, "logprobs": 1, "max_tokens": 1, "temperature": 0,
            "return_tokens_as_token_ids": false,
        });
        let mut response = self.request("completions", request)?;
        let choices: Result<Vec<Choice>, _> = serde_json::from_value(response["choices"].take());
        let mut choices = choices.unwrap_or_default();
        choices.sort_by_key(|choice| choice.index);
        let is_whole = |(choice, text): (&Choice, &Vec<u32>)| {
            let logprobs = choice.logprobs.logprobs.get(1..text.len());
            logprobs.is_some_and(|all| all.iter().all(Option::is_some))
        };
        if choices.len() != texts.len() || !choices.iter().zip(texts).all(is_whole) {
            return Err(ServerError(RequestError::bad_response(
                &self.base,
                "the server returns no prompt log-probs (`echo` with `logprobs`); vLLM, SGLang \
                 and `tina serve` do",
            )));
        }

        let scored = Vec::from_iter(choices.into_iter().map(|choice| choice.logprobs));
        let mut logprobs = scored.iter().flat_map(|text| &text.logprobs).flatten();
        if let Some(positive) = logprobs.find(|logprob| **logprob > MAX_LOGPROB) {
            let message = format!(
                "the server returned {positive} as a log-prob, so it probably returns logits; with \
                 vLLM, remove `--logprobs-mode`"
            );
            return Err(RequestError::bad_response(&self.base, message).into());
        }
        Ok(scored)
    }
}

/// A response that has a status of success. Its text may still report an error.
struct ResponseBody<'a> {
    url: &'a str,
    text: String,
    retry_after: Option<Duration>,
}

fn parse_value(response: &ResponseBody<'_>) -> Result<Value, RequestError> {
    let ResponseBody { url, text, .. } = response;
    let value: Value = serde_json::from_str(text).map_err(|error| {
        let start: String = text.trim().chars().take(SHOWN_OF_RESPONSE).collect();
        RequestError::bad_response(url, format!("not JSON ({error}); it begins {start:?}"))
    })?;
    // A gateway sends status 200 before its provider replies, so it reports later failures in
    // the body.
    let choice = &value["choices"][0];
    let failed = if !value["error"].is_null() {
        &value
    } else if choice["finish_reason"] == "error" {
        choice
    } else {
        return Ok(value);
    };
    let code = failed["error"]["code"].as_u64();
    let code = code.and_then(|code| u16::try_from(code).ok());
    let code = code.filter(|code| (400..600).contains(code));
    Err(status_error(
        url,
        code.unwrap_or(BAD_GATEWAY),
        failed,
        response.retry_after,
    ))
}

/// Builds the error for a response, with the status that its cause has at most providers.
fn status_error(
    url: &str,
    status: u16,
    body: &Value,
    retry_after: Option<Duration>,
) -> RequestError {
    let mut places = ["/error/message", "/message", "/detail", "/error"].iter();
    let detail = places.find_map(|place| body.pointer(place)?.as_str());
    // When an account runs out of credit, OpenAI returns status 429, the same as for rate limits,
    // and Anthropic returns 400.
    let error = &body["error"];
    let is_spent = [&error["type"], &error["code"]].contains(&&json!("insufficient_quota"))
        || detail.is_some_and(|detail| detail.contains("credit balance is too low"));
    let status = if is_spent {
        NO_CREDIT
    } else if status == NO_CREDIT && retry_after.is_some() {
        // OpenRouter reserves credit for running requests, and frees it when they end.
        TOO_MANY_REQUESTS
    } else {
        status
    };
    RequestError::Status {
        url: url.to_owned(),
        status,
        detail: detail.map_or_else(String::new, |detail| format!(": {detail}")),
        retry_after,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tina_test_support::http::{MockServer, Request, Response};

    use super::*;

    /// A mock server that expects one request for each of its responses.
    struct Served {
        server: MockServer,
        expected: usize,
    }

    impl Served {
        /// Asserts that no request was missing or superfluous, and returns them.
        fn finish(self) -> Vec<Request> {
            let requests = self.server.requests();
            assert_eq!(requests.len(), self.expected, "{requests:?}");
            requests
        }
    }

    /// Starts a mock server that sends these responses in order, and returns it with its URL.
    fn serve(responses: Vec<(u16, Value)>) -> (String, Served) {
        let expected = responses.len();
        let server = MockServer::start(move |request| {
            let (status, body) = &responses[request.index];
            Response::new(*status).json(body)
        });
        (server.url(), Served { server, expected })
    }

    fn server(url: &str) -> OpenAiServer {
        OpenAiServer {
            pause: Duration::from_millis(1),
            ..OpenAiServer::new(url, Some("large"), None).unwrap()
        }
    }

    fn choice(index: usize, logprobs: Value) -> Value {
        json!({"index": index, "text": "", "logprobs": {
            "tokens": ["a", "b", "c"], "token_logprobs": logprobs, "top_logprobs": null,
        }})
    }

    #[test]
    fn texts_are_scored_after_errors_that_pass() {
        let choices = [
            choice(1, json!([null, -0.5, -3])),
            choice(0, json!([null, -0.25, -4])),
        ];
        let (url, served) = serve(vec![
            (503, json!({"error": {"message": "loading"}})),
            (200, json!({"choices": choices})),
        ]);
        let scored = server(&url).score(&[vec![1, 2], vec![3, 4]]).unwrap();
        let second: Vec<_> = scored.iter().map(|text| text.logprobs[1]).collect();
        assert_eq!(second, [Some(-0.25), Some(-0.5)]);
        let requests = served.finish();
        let body = requests[1].json();
        assert_eq!(requests[1].line(), "POST /v1/completions");
        assert_eq!(
            (&body["model"], &body["prompt"]),
            (&json!("large"), &json!([[1, 2], [3, 4]]))
        );
    }

    #[test]
    fn what_a_server_refuses_is_said_in_its_words_and_not_asked_again() {
        for body in [
            json!({"error": {"message": "too long"}}),
            json!({"detail": "too long"}),
        ] {
            let (url, served) = serve(vec![(400, body)]);
            let error = server(&url).score(&[vec![1, 2]]).unwrap_err().to_string();
            assert!(
                error.ends_with("/v1/completions returned status 400: too long"),
                "{error}"
            );
            served.finish();
        }
    }

    #[test]
    fn retry_after_decides_whether_a_request_is_repeated() {
        let attempts = |status: u16, seconds: u32| {
            let mock = MockServer::start(move |request| match request.index {
                0 => Response::new(status).header("Retry-After", seconds),
                _ => Response::new(200).json(&json!({})),
            });
            let reply = server(&mock.url()).request("chat/completions", json!({}));
            assert_eq!(reply.is_ok(), mock.requests().len() == 2);
            mock.requests().len()
        };
        assert_eq!(attempts(429, 0), 2);
        // The server asks for a longer wait than the timeout allows.
        assert_eq!(attempts(429, 86_400), 1);
        // With this header, credit is only reserved, and not spent.
        assert_eq!(attempts(NO_CREDIT, 0), 2);
    }

    #[test]
    fn silence_is_an_outage_unless_the_server_has_been_that_slow() {
        let server = server("http://h");
        server.set_state(RequestState::Sent(
            Instant::now().checked_sub(MAX_SILENCE).unwrap(),
        ));
        assert_matches!(server.outage(), Some(Outage::Silent(_)));
        server.slowest_answer_ms.store(100_000, Relaxed);
        assert_eq!(server.outage(), None);
    }

    #[test]
    fn lack_of_credit_is_not_waited_out() {
        let spent = json!({"error": {"message": "no quota", "type": "insufficient_quota"}});
        let (url, served) = serve(vec![(429, spent)]);
        let error = server(&url).score(&[vec![1, 2]]).unwrap_err();
        assert!(error.lacks_credit(), "{error}");
        served.finish();
    }

    #[test]
    fn a_failure_in_the_body_of_a_success_is_retried_or_reported() {
        let (url, served) = serve(vec![
            (
                200,
                json!({"error": {"code": 503, "message": "provider down"}}),
            ),
            (
                200,
                json!({"choices": [{"finish_reason": "error", "message": {"content": "half"}}]}),
            ),
            (
                200,
                json!({"error": {"code": 404, "message": "no such provider"}}),
            ),
        ]);
        let error = server(&url).chat(json!({})).unwrap_err();
        assert!(
            error.to_string().ends_with("404: no such provider"),
            "{error}"
        );
        served.finish();
    }

    #[test]
    fn credit_that_is_only_reserved_is_waited_for() {
        let error = |wait| status_error("u", NO_CREDIT, &json!({}), wait);
        assert!(error(Some(Duration::from_secs(2))).is_transient());
        assert!(ServerError(error(None)).lacks_credit());
    }

    #[test]
    fn a_server_that_is_not_ready_in_time_is_given_up() {
        let (url, served) = serve(vec![(503, json!({}))]);
        let hurried = server(&url).with_timeout(Duration::ZERO);
        let error = hurried.score(&[vec![1, 2]]).unwrap_err();
        assert_eq!(error.status(), Some(503));
        served.finish();
    }

    #[test]
    fn a_server_without_log_probs_of_prompts_is_recognised() {
        // llama.cpp returns log-probs only for generated tokens, and other servers return none.
        for choices in [
            json!([choice(0, json!([-0.5]))]),
            json!([{"index": 0, "logprobs": null}]),
            json!([]),
        ] {
            let (url, served) = serve(vec![(200, json!({"choices": choices}))]);
            let error = server(&url)
                .score(&[vec![1, 2, 3]])
                .unwrap_err()
                .to_string();
            assert!(error.contains("no prompt log-probs"), "{error}");
            served.finish();
        }
    }

    #[test]
    fn a_path_is_kept_and_a_key_that_is_not_there_is_named() {
        for (url, base) in [
            ("http://h:1", "http://h:1/v1"),
            ("http://h:1/", "http://h:1/v1"),
            ("https://h/v1/", "https://h/v1"),
            ("https://h/api/v2", "https://h/api/v2"),
        ] {
            assert_eq!(server(url).base, base);
        }
        let error = OpenAiServer::new("http://h", None, Some("TINA_NO_SUCH_KEY")).unwrap_err();
        assert!(error.to_string().contains("TINA_NO_SUCH_KEY"), "{error}");
    }

    #[test]
    fn logits_are_refused_even_if_only_the_generated_token_shows_them() {
        for (logprobs, is_valid) in [
            (json!([null, 7.0, -1.0]), false),
            (json!([null, -2.0, 11.5]), false),
            (json!([null, 1e-6, 0.0]), true),
        ] {
            let (url, served) = serve(vec![(200, json!({"choices": [choice(0, logprobs)]}))]);
            match server(&url).score(&[vec![1, 2]]) {
                Ok(_) => assert!(is_valid),
                Err(error) => assert!(!is_valid && error.to_string().contains("logits"), "{error}"),
            }
            served.finish();
        }
    }
}
