//! Serves the API of any run under `/runs/NAME/`, for `tina show`. A model is loaded on its first
//! request, and only one model is loaded at a time.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Path, Request},
    response::Response,
    routing::any,
};
use tina_base::threads;
use tina_net::{
    auth::{AuthPolicy, Permission},
    http::{Routes, guard},
};
use tokio::sync::Mutex;
use tower_service::Service as _;

use crate::{ApiError, ServedModel, followed_run::LoadError, server};

/// Returns the routes for all runs. `load` opens a run by name and may block.
pub fn lazy_model_router(
    load: impl Fn(&str) -> Result<ServedModel, LoadError> + Send + Sync + 'static,
    admission: AuthPolicy,
) -> Router {
    let (load, inner) = (Arc::new(load), admission.clone());
    let loaded = Arc::new(Mutex::new(None::<(String, Router)>));
    let answer = async move |Path((run, path)): Path<(String, String)>, mut request: Request| {
        let mut loaded = loaded.lock().await;
        let mut routes = match loaded.take_if(|(name, _)| *name == run) {
            Some((_, routes)) => routes,
            None => {
                *loaded = None;
                let name = run.clone();
                let served = threads::run_blocking(move || load(&name)).await;
                let served = served
                    .map_err(ApiError::internal)?
                    .map_err(|error| ApiError::new(404, error.to_string()))?;
                server::router(served, inner)
            }
        };
        *loaded = Some((run, routes.clone()));
        drop(loaded);
        let mut uri = request.uri().clone().into_parts();
        uri.path_and_query = Some(
            format!("/v1/{path}")
                .parse()
                .map_err(|_| ApiError::new(404, "there is no such route"))?,
        );
        *request.uri_mut() = uri.try_into().map_err(ApiError::internal)?;
        let Ok(response) = routes.call(request).await;
        Ok::<Response, ApiError>(response)
    };
    // This permission covers loading the model. The run's own route then checks its own.
    let routes = Routes::default().route("/runs/{run}/v1/{*path}", Permission::Read, any(answer));
    guard(admission, routes)
}
