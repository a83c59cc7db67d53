//! The dashboard's HTTP server.

use std::sync::Arc;

use axum::{
    Router,
    extract::{RawPathParams, State},
    http::Uri,
    response::Response,
    routing::{MethodRouter, get},
};
use tina_base::threads;
use tina_net::{
    auth::{AuthPolicy, Permission},
    http::{HttpError, Routes, guard, typed_response},
    listener::{ListenError, ListenOptions, Listener},
};

use crate::{DashboardError, Runs, document};

const TEXT: &str = "text/plain; charset=utf-8";

/// Serves the dashboard until the process exits, and returns its URL. If the port is in use,
/// perhaps by another run's dashboard, a free port is chosen. Clients must authenticate with
/// `token`, if it is set.
pub async fn serve(
    runs: Runs,
    options: &ListenOptions,
    token: Option<&str>,
) -> Result<tina_net::http::RunningServer, ListenError> {
    serve_with_routes(runs, options, token, |_| Router::new()).await
}

/// Like [`serve`], but also serves the routes that `more` creates.
pub async fn serve_with_routes(
    runs: Runs,
    options: &ListenOptions,
    token: Option<&str>,
    more: impl FnOnce(AuthPolicy) -> Router,
) -> Result<tina_net::http::RunningServer, ListenError> {
    let listener = Listener::bind_or_free_port(options, token).await?;
    Ok(tina_net::http::serve(listener, |admission| {
        more(admission.clone()).merge(router(runs, admission))
    }))
}

/// Returns the dashboard's routes, with `admission` controlling access.
pub fn router(runs: Runs, admission: AuthPolicy) -> Router {
    use Permission::{Metrics, Operate, Public, Read};

    let page = get(async || typed_response(200, "text/html; charset=utf-8", document(None)));
    let health = get(async || typed_response(200, TEXT, "ok\n"));
    #[rustfmt::skip]
    let routes = Routes::default()
        .route("/", Public, page)
        .route("/healthz", Public, health)
        .route("/metrics", Metrics, get(metrics))
        .route("/data/runs", Read, data("runs"))
        .route("/data/comparison", Read, data("comparison"))
        .route("/data/run/{run}/{after}", Read, data("run"))
        .route("/data/problems/{run}", Read, data("problems"))
        .route("/data/prompts/{run}/{page}/{query}", Read, data("prompts"))
        .route("/data/batch/{run}/{purpose}/{step}", Read, data("batch"))
        .route("/data/group/{run}/{step}/{group}", Read, data("group"))
        .route("/data/tokens/{run}/{purpose}/{step}/{group}", Read, data("tokens"))
        .route("/data/timeline/{run}/{step}", Read, data("timeline"))
        .route("/data/log/{run}/{file}/{offset}", Read, data("log"))
        // The report quotes the corrections, which only operators may list.
        .route("/data/improvement/{run}", Operate, data("improvement"));
    guard(admission, routes.with_state(Arc::new(runs)))
        .fallback(async |uri: Uri| HttpError::new(404, format!("not found: {}", uri.path())))
}

async fn metrics(State(runs): State<Arc<Runs>>) -> Result<Response, HttpError> {
    let text = runs.metrics();
    let text = text
        .ok_or_else(|| HttpError::new(404, "no metrics: this process isn't coordinating a run"))?;
    Ok(typed_response(200, "text/plain; version=0.0.4", text))
}

/// Creates a GET route that calls [`Runs::respond`] with `name` followed by the route's path
/// parameters.
fn data(name: &'static str) -> MethodRouter<Arc<Runs>> {
    get(
        async move |State(runs): State<Arc<Runs>>, parameters: RawPathParams| {
            let answer = threads::run_blocking(move || {
                let parameters = parameters.iter().map(|(_, value)| value);
                runs.respond(&[name].into_iter().chain(parameters).collect::<Vec<_>>())
            });
            match answer.await.map_err(HttpError::internal)? {
                Ok(json) => Ok(typed_response(200, "application/json", json)),
                Err(error @ DashboardError::Unknown(_)) => {
                    Err(HttpError::new(404, error.to_string()))
                }
                Err(error) => Err(HttpError::internal(error)),
            }
        },
    )
}
