//! The page over HTTP.

use std::sync::Arc;

use axum::{
    Router,
    extract::{RawPathParams, State},
    http::Uri,
    response::Response,
    routing::{MethodRouter, get},
};
use tina_http::{HttpError, guard, typed};
use tina_net::{
    auth::Admission,
    listener::{ListenError, ListenOptions, Listener},
    platform,
};

use crate::{PageError, Runs, document};

const TEXT: &str = "text/plain; charset=utf-8";

/// Serves the page for as long as the process lives, and returns its URL. If another process has
/// the port, perhaps the page of another run, any free port is taken. `token` is what callers have
/// to show.
pub async fn serve(
    runs: Runs,
    options: &ListenOptions,
    token: Option<&str>,
) -> Result<tina_http::Served, ListenError> {
    serve_beside(runs, options, token, |_| Router::new()).await
}

/// [`serve`], with the routes that `more` makes on the same port.
pub async fn serve_beside(
    runs: Runs,
    options: &ListenOptions,
    token: Option<&str>,
    more: impl FnOnce(Admission) -> Router,
) -> Result<tina_http::Served, ListenError> {
    let listener = Listener::bind_or_free_port(options, token).await?;
    Ok(tina_http::serve(listener, |admission| {
        more(admission.clone()).merge(router(runs, admission))
    }))
}

/// The page's routes, for callers that `admission` lets in.
pub fn router(runs: Runs, admission: Admission) -> Router {
    let open = Router::new()
        .route(
            "/",
            get(async || typed(200, "text/html; charset=utf-8", document(None))),
        )
        .route("/healthz", get(async || typed(200, TEXT, "ok\n")))
        .fallback(async |uri: Uri| HttpError::new(404, format!("there is no {}", uri.path())));
    let closed = Router::new()
        .route("/metrics", get(metrics))
        .route("/data/runs", data("runs"))
        .route("/data/run/{run}/{after}", data("run"))
        .route("/data/problems/{run}", data("problems"))
        .route("/data/batch/{run}/{purpose}/{step}", data("batch"))
        .route(
            "/data/tokens/{run}/{purpose}/{step}/{group}",
            data("tokens"),
        )
        .route("/data/log/{run}/{file}", data("log"))
        .with_state(Arc::new(runs));
    guard(admission, open, closed)
}

async fn metrics(State(runs): State<Arc<Runs>>) -> Result<Response, HttpError> {
    let text = runs.metrics();
    let text = text.ok_or_else(|| HttpError::new(404, "no run goes on here"))?;
    Ok(typed(200, "text/plain; version=0.0.4", text))
}

/// A route that answers with [`Runs::answer`] for this name and the route's parameters.
fn data(name: &'static str) -> MethodRouter<Arc<Runs>> {
    get(
        async move |State(runs): State<Arc<Runs>>, parameters: RawPathParams| {
            let answer = platform::run_blocking(move || {
                let parameters = parameters.iter().map(|(_, value)| value);
                runs.answer(&[name].into_iter().chain(parameters).collect::<Vec<_>>())
            });
            match answer.await.map_err(HttpError::internal)? {
                Ok(json) => Ok(typed(200, "application/json", json)),
                Err(error @ PageError::Unknown(_)) => Err(HttpError::new(404, error.to_string())),
                Err(error) => Err(HttpError::internal(error)),
            }
        },
    )
}
