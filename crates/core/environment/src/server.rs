//! The local HTTP server through which environment programs call the model. It serves the OpenAI
//! and Anthropic APIs under `/v1/sessions/NAME`.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use axum::{
    body::Bytes,
    extract::{Path, State},
    http::{HeaderMap, Method, Uri},
    middleware,
    response::{IntoResponse, Response},
    routing::{MethodRouter, get, post},
};
use serde_json::{Value, json};
use tina_base::threads;
use tina_net::{
    auth::Permission,
    http::{Routes, guard, now, read_bodies, typed_response, write_errors},
    listener::{ListenError, ListenOptions, Listener},
};
use tina_serve::{ApiError, ChatApi, write_as_anthropic};
use tokio::task::JoinHandle;

use super::{
    episode::{Episode, over},
    model_names::POLICY,
};

/// The maximum request size in bytes. It is large because agent conversations are long.
const MAX_BODY: usize = 16 << 20;
/// The header in which OpenAI's clients send their retry count.
const RETRIES: &str = "x-stainless-retry-count";
/// The header that tells OpenAI's clients whether to retry.
const SHOULD_RETRY: &str = "x-should-retry";

/// Maps the session name in a URL to its episode.
type Episodes = Arc<Mutex<HashMap<String, Arc<Episode>>>>;

fn lock(episodes: &Episodes) -> MutexGuard<'_, HashMap<String, Arc<Episode>>> {
    episodes.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) struct Server {
    url: String,
    pub(super) key: String,
    episodes: Episodes,
    names: AtomicU64,
    task: JoinHandle<()>,
}

/// Keeps an episode reachable over HTTP. Once the session is dropped, the episode's calls are
/// rejected.
pub(super) struct Session {
    pub(super) episode: Arc<Episode>,
    episodes: Episodes,
    pub(super) url: String,
    names: [String; 2],
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Server {
    /// Listens on a loopback port. Clients must authenticate with `key`.
    pub(super) async fn start(key: String) -> Result<Self, ListenError> {
        let listener = Listener::bind(&ListenOptions::default(), Some(&key)).await?;
        let episodes = Episodes::default();
        let routes = routes(Arc::clone(&episodes));
        let (url, serving) = tina_net::http::serve(listener, |admission| {
            let routes = write_errors(guard(admission, routes).fallback(missing), |error| {
                ApiError::from(error).into_response()
            });
            routes.layer(middleware::from_fn(write_as_anthropic))
        });
        Ok(Self {
            url,
            key,
            episodes,
            names: AtomicU64::new(1),
            task: threads::spawn(async move {
                if let Ok(Err(error)) = serving.await {
                    tracing::warn!(%error, "the environment's API server stopped");
                }
            }),
        })
    }

    pub(super) fn url(&self, name: &str) -> String {
        format!("{}/v1/sessions/{name}", self.url)
    }

    /// Registers an episode under a unique name and under the name of the process that runs it.
    pub(super) fn open(&self, episode: Arc<Episode>, process: &str) -> Session {
        let name = format!("episode-{}", self.names.fetch_add(1, Ordering::Relaxed));
        let url = self.url(&name);
        let names = [name, process.to_owned()];
        let mut episodes = lock(&self.episodes);
        for name in &names {
            episodes.insert(name.clone(), Arc::clone(&episode));
        }
        Session {
            episode,
            episodes: Arc::clone(&self.episodes),
            url,
            names,
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut episodes = lock(&self.episodes);
        for name in &self.names {
            // Remove the name only if it still refers to this episode, because the environment
            // process may already be running another episode.
            let known = episodes.get(name);
            if known.is_some_and(|known| Arc::ptr_eq(known, &self.episode)) {
                episodes.remove(name);
            }
        }
    }
}

fn routes(episodes: Episodes) -> Routes {
    use Permission::Read;

    let posted = Routes::default()
        .route("/chat/completions", Read, chat(ChatApi::Completions))
        .route("/responses", Read, chat(ChatApi::Responses))
        // Anthropic's clients add `/v1` to the URL that they are given.
        .route("/v1/messages", Read, chat(ChatApi::Messages))
        .route("/v1/messages/count_tokens", Read, post(count_tokens));
    let read = Routes::default().route("/models", Read, get(models)).route(
        "/models/{model}",
        Read,
        get(model),
    );
    let posted = read_bodies(posted.with_state(episodes), MAX_BODY);
    posted.merge(read).with_prefix("/v1/sessions/{name}")
}

async fn missing(method: Method, uri: Uri) -> Refusal {
    let path = uri.path();
    let message = format!(
        "there is no {method} {path}: environments have /chat/completions, /responses, /v1/messages and /models"
    );
    Refusal(ApiError::new(404, message))
}

async fn models() -> Response {
    json_response(&json!({"object": "list", "data": [model_object(POLICY)]}))
}

async fn model(Path((_, model)): Path<(String, String)>) -> Response {
    json_response(&model_object(&model))
}

fn json_response(body: &Value) -> Response {
    typed_response(200, "application/json", body.to_string())
}

fn model_object(model: &str) -> Value {
    json!({"id": model, "object": "model", "created": now(), "owned_by": "tina"})
}

fn chat(api: ChatApi) -> MethodRouter<Episodes> {
    post(
        async move |State(episodes): State<Episodes>,
                    Path(name): Path<String>,
                    headers: HeaderMap,
                    body: Bytes| {
            let is_retry = headers.get(RETRIES).is_some_and(|count| count != "0");
            let episode = find(&episodes, &name)?;
            let response = episode.chat(api, body.to_vec(), is_retry).await?;
            Ok::<_, Refusal>(typed_response(200, response.content_type, response.body))
        },
    )
}

async fn count_tokens(
    State(episodes): State<Episodes>,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<Response, Refusal> {
    let count = find(&episodes, &name)?.count(body.to_vec()).await?;
    Ok(json_response(&json!({"input_tokens": count})))
}

fn find(episodes: &Episodes, name: &str) -> Result<Arc<Episode>, ApiError> {
    lock(episodes).get(name).cloned().ok_or_else(over)
}

/// An error that tells the client not to repeat the request, since it would be refused again.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Refusal(#[from] ApiError);

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        ([(SHOULD_RETRY, "false")], self.0).into_response()
    }
}
