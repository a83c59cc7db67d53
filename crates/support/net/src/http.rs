//! Code shared by the HTTP APIs: authentication, request body limits, errors, and serving a port.
//! Each API declares its [`Routes`], which [`guard`] turns into an axum [`Router`].

use std::{
    convert::Infallible,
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
        header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE},
    },
    middleware::{self, Next},
    response::{IntoResponse, Response},
};
use futures::StreamExt as _;
use tokio::{sync::Semaphore, task::JoinHandle, time::timeout};
use tonic::transport;

mod routes;

pub use self::routes::{Routes, guard};
use crate::{auth::AuthPolicy, listener::Listener};

/// How long the body of a request may take to arrive.
const BODY_DEADLINE: Duration = Duration::from_secs(60);
/// A request body of up to this size in bytes is always accepted, even when other clients' large
/// bodies have used up the memory budget.
pub const SMALL_BODY: usize = 256 << 10;
/// The total memory budget for large request bodies that are still being received, as a multiple of
/// the maximum size of one body.
const LARGEST_BODIES: usize = 8;

/// An HTTP error. It is sent as plain text unless [`write_errors`] converts it to an API's own
/// error format.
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

    /// Returns a 400 error for an invalid request. The message should say what would be valid.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, message)
    }

    /// Returns a 500 error for a failure of the server.
    pub fn internal(error: impl std::fmt::Display) -> Self {
        Self::new(500, error.to_string())
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let text = self.message.clone();
        let mut response = typed_response(self.status, "text/plain; charset=utf-8", text);
        response.extensions_mut().insert(self);
        response
    }
}

/// Uses `write` to build the response for each [`HttpError`] from these routes.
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

/// Reads the whole body of a request to these routes, up to `max_bytes`, so that handlers can take
/// it as `Bytes`.
pub fn read_bodies(routes: Routes, max_bytes: usize) -> Routes {
    let limits = (
        Arc::new(Semaphore::new(LARGEST_BODIES * max_bytes)),
        max_bytes,
    );
    routes.map(|handler| {
        handler
            .layer::<_, Infallible>(DefaultBodyLimit::disable())
            .layer(middleware::from_fn_with_state(limits.clone(), read_body))
    })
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
    let late = |_| HttpError::new(408, "timed out while reading the request body");
    let body = timeout(BODY_DEADLINE, collect_body(body, max_bytes, &free_bytes)).await;
    let request = Request::from_parts(head, Body::from(body.map_err(late)??));
    Ok(next.run(request).await)
}

/// Reads a request body. `free_bytes` is the memory budget that all connections share. Only bytes
/// that have already arrived count against it, so a slow client doesn't block other clients.
async fn collect_body(
    body: Body,
    max_bytes: usize,
    free_bytes: &Semaphore,
) -> Result<Vec<u8>, HttpError> {
    let (mut body, mut bytes) = (body.into_data_stream(), Vec::new());
    let busy = |_| {
        HttpError::new(
            429,
            "too many large requests are arriving at once; try again later",
        )
    };
    let mut taken = free_bytes.try_acquire_many(0).map_err(busy)?;
    while let Some(part) = body.next().await {
        let part = part.map_err(|error| HttpError::new(400, error.to_string()))?;
        if bytes.len() + part.len() > max_bytes {
            let message = format!(
                "the request body exceeds the limit of {} MiB",
                max_bytes >> 20
            );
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

/// Builds a response with the given content type and `Cache-Control: no-store`.
pub fn typed_response(status: u16, kind: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// A running HTTP server's URL, and the handle of the task that serves it.
pub type RunningServer = (String, JoinHandle<Result<(), transport::Error>>);

/// Serves an API until the process exits. `router` builds the routes from the port's access policy.
pub fn serve(listener: Listener, router: impl FnOnce(AuthPolicy) -> Router) -> RunningServer {
    let url = listener.local_url();
    let (server, admission) = listener.server();
    let routes = server
        .accept_http1(true)
        .add_routes(router(admission).into());
    (url, listener.serve(routes, Box::pin(pending())))
}

/// Returns the Unix time in seconds.
#[allow(
    clippy::disallowed_methods,
    reason = "API responses contain timestamps"
)]
pub fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}
