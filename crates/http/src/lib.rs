//! The common part of the HTTP APIs: access, reading of bodies, errors, and serving a port. Each
//! API is an axum [`Router`].

use std::{
    future::pending,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use axum::{
    Router,
    body::Body,
    extract::{DefaultBodyLimit, Request, State},
    http::{
        HeaderValue, StatusCode,
        header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE},
    },
    middleware::{self, Next},
    response::{IntoResponse, Response},
};
use futures::StreamExt as _;
use tina_net::{auth::Admission, listener::Listener};
use tokio::{sync::Semaphore, task::JoinHandle, time::timeout};
use tonic::{Code, transport};

/// How long the body of a request may take to arrive.
const BODY_DEADLINE: Duration = Duration::from_secs(60);
/// A body up to this size is always read, whatever other clients send.
pub const SMALL_BODY: usize = 256 << 10;
/// Larger bodies that are still arriving may take as much memory together as this many of the largest size.
const LARGEST_BODIES: usize = 8;

/// A refusal of a request. It is answered as plain text; [`write_errors`] gives it an API's own
/// form.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct HttpError {
    pub status: u16,
    /// What is wrong, and what to do about it.
    pub message: String,
}

impl HttpError {
    pub fn new(status: u16, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }

    /// Status 400: the request can't be met. The message says what would work.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(400, message)
    }

    /// Status 500: the request is not to blame.
    pub fn internal(error: impl std::fmt::Display) -> Self {
        Self::new(500, error.to_string())
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let text = self.message.clone();
        let mut response = typed(self.status, "text/plain; charset=utf-8", text);
        response.extensions_mut().insert(self);
        response
    }
}

/// Lets `write` make the answer to each [`HttpError`] of these routes.
pub fn write_errors(routes: Router, write: fn(HttpError) -> Response) -> Router {
    routes.layer(middleware::map_response(
        move |mut response: Response| async move {
            match response.extensions_mut().remove::<HttpError>() {
                Some(error) => write(error),
                None => response,
            }
        },
    ))
}

/// Joins routes that everybody may call (`open`) with those for callers whom the port admits
/// (`closed`).
///
/// Without a token both answer only requests that name this machine: a web site that the user
/// visits may have made its own name point here.
pub fn guard(admission: Admission, open: Router, closed: Router) -> Router {
    let closed = closed.layer(middleware::from_fn_with_state(admission.clone(), admit));
    let all = open.merge(closed);
    all.layer(middleware::from_fn_with_state(admission, check_host))
}

async fn check_host(
    State(admission): State<Admission>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    if !admission.knows_host(&request) {
        return Err(HttpError::new(403, "this port answers to localhost alone"));
    }
    Ok(next.run(request).await)
}

async fn admit(
    State(admission): State<Admission>,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    key_as_token(&mut request);
    admission.admit_request(&request).map_err(|status| {
        let code = match status.code() {
            Code::Unauthenticated => 401,
            _ => 403,
        };
        HttpError::new(code, status.message())
    })?;
    Ok(next.run(request).await)
}

/// The clients of Anthropic and Tinker send their key in a header of its own. Here it becomes the
/// usual token.
fn key_as_token(request: &mut Request) {
    let key = request.headers().get("x-api-key");
    let key = key.and_then(|key| key.to_str().ok());
    // Tinker's SDK accepts only keys that begin with `tml-`.
    let key = key.map(|key| format!("Bearer {}", key.trim_start_matches("tml-")));
    if let Some(key) = key.and_then(|key| HeaderValue::from_str(&key).ok()) {
        request.headers_mut().insert(AUTHORIZATION, key);
    }
}

/// Reads the whole body of a request to these routes, up to `max_bytes`, so that handlers can take
/// it as `Bytes`.
pub fn read_bodies(routes: Router, max_bytes: usize) -> Router {
    let limits = (
        Arc::new(Semaphore::new(LARGEST_BODIES * max_bytes)),
        max_bytes,
    );
    routes
        .layer(DefaultBodyLimit::disable())
        .layer(middleware::from_fn_with_state(limits, read_body))
}

async fn read_body(
    State((free_bytes, max_bytes)): State<(Arc<Semaphore>, usize)>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    if request.headers().contains_key(CONTENT_ENCODING) {
        let message = "compressed bodies are not supported by Tina";
        return Err(HttpError::new(400, message));
    }
    let (head, body) = request.into_parts();
    let late = |_| HttpError::new(408, "the request took too long to come");
    let body = timeout(BODY_DEADLINE, whole(body, max_bytes, &free_bytes)).await;
    let request = Request::from_parts(head, Body::from(body.map_err(late)??));
    Ok(next.run(request).await)
}

/// Reads a body. Only bytes that have arrived count against `free_bytes`, so a slow client keeps nobody waiting.
async fn whole(body: Body, max_bytes: usize, free_bytes: &Semaphore) -> Result<Vec<u8>, HttpError> {
    let (mut body, mut bytes) = (body.into_data_stream(), Vec::new());
    let busy = |_| HttpError::new(429, "too many large requests are arriving; try again");
    let mut taken = free_bytes.try_acquire_many(0).map_err(busy)?;
    while let Some(part) = body.next().await {
        let part = part.map_err(|error| HttpError::new(400, error.to_string()))?;
        if bytes.len() + part.len() > max_bytes {
            let message = format!("a request has {} MiB at most", max_bytes >> 20);
            return Err(HttpError::new(413, message));
        }
        if bytes.len() + part.len() > SMALL_BODY {
            taken.merge(
                free_bytes
                    .try_acquire_many(part.len() as u32)
                    .map_err(busy)?,
            );
        }
        bytes.extend_from_slice(&part);
    }
    Ok(bytes)
}

/// An answer that nobody may cache.
pub fn typed(status: u16, kind: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// The URL of a served port, and the task that serves it.
pub type Served = (String, JoinHandle<Result<(), transport::Error>>);

/// Serves an API for as long as the process lives. `router` makes its routes from the port's
/// admission.
pub fn serve(listener: Listener, router: impl FnOnce(Admission) -> Router) -> Served {
    let url = listener.local_url();
    let (server, admission) = listener.server();
    let routes = server
        .accept_http1(true)
        .add_routes(router(admission).into());
    (url, listener.serve(routes, Box::pin(pending())))
}

/// Seconds since 1970.
#[allow(clippy::disallowed_methods, reason = "clients are told the date")]
pub fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}
