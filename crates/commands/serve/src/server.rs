//! The HTTP routes of the inference server.

use std::{
    fmt::Display,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::{FromRequestParts, Path, Request},
    http::{
        HeaderValue, Method, Uri,
        header::{CONTENT_TYPE, RETRY_AFTER},
        request::Parts,
    },
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{MethodRouter, any, get, post},
};
use futures::future::OptionFuture;
use serde_json::{Map, Value, json};
use tina_base::threads;
use tina_net::{
    auth::{AuthPolicy, Permission},
    http::{HttpError, Routes, SMALL_BODY, guard, now, read_bodies, typed_response, write_errors},
    listener::{ListenError, ListenOptions, Listener},
};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    ApiError, ChatApi, FollowedRun, ServedModel, adapters,
    answer::{self, EventStream},
    chat, cors,
    engines::{EngineHandle, Engines},
    feedback, generate, prompt_logprobs,
    reply::{CompletionWriter, Reply, ResponseWriter},
    request::{self, GenerationRequest},
};

/// The maximum request size in bytes. It is large because agents send long conversations.
const MAX_BODY: usize = 16 << 20;
/// The maximum number of running and queued completions.
const MAX_COMPLETIONS: usize = 4096;
/// The number of chunks that a stream buffers for its client.
const CHUNKS: usize = 32;
/// The paths that a client requests if its base URL is missing `/v1`.
const WITHOUT_V1: [&str; 4] = ["/chat/completions", "/completions", "/models", "/responses"];

struct Api {
    served: Arc<ServedModel>,
    engines: Engines,
    answers: Arc<Semaphore>,
    /// Allows one large request to be parsed at a time. A waiting request costs no CPU time if its
    /// client disconnects.
    large_request: Arc<Semaphore>,
    /// The server's start as Unix time in seconds.
    started: u64,
}

impl Api {
    fn new(served: ServedModel) -> Arc<Self> {
        let served = Arc::new(served);
        Arc::new(Self {
            engines: Engines::new(Arc::clone(&served), true),
            served,
            answers: Arc::new(Semaphore::new(MAX_COMPLETIONS)),
            large_request: Arc::new(Semaphore::new(1)),
            started: now(),
        })
    }

    /// Returns an entry for `/v1/models`.
    fn describe(&self, name: &str) -> Value {
        json!({
            "id": name, "object": "model", "created": self.started, "owned_by": "tina",
            "max_model_len": self.served.format.text.config.max_positions,
        })
    }
}

/// The routes' state, from which each request gets the [`Api`] of the run that is in the folder now.
struct ApiSource {
    run: Option<FollowedRun>,
    /// This is `None` after a run was replaced by one that couldn't be loaded.
    loaded: Mutex<Option<Arc<Api>>>,
}

struct CurrentApi(Arc<Api>);

impl FromRequestParts<Arc<ApiSource>> for CurrentApi {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, source: &Arc<ApiSource>) -> Result<Self, ApiError> {
        let mut loaded = source.loaded.lock().await;
        if let Some(run) = source.run.clone() {
            let reload = Arc::clone(&run.reload);
            let identity = unavailable_on_error(move || run.identity_now()).await?;
            let loaded_run = loaded.as_ref().and_then(|api| api.served.run.as_ref());
            if loaded_run.is_none_or(|run| run.identity != identity) {
                // Free the old model first, because two may not fit.
                *loaded = None;
                *loaded = Some(Api::new(unavailable_on_error(move || reload()).await?));
            }
        }
        let api = loaded.clone().map(Self);
        api.ok_or_else(|| ApiError::internal("no model is loaded"))
    }
}

async fn unavailable_on_error<T: Send + 'static, E: Display + Send + 'static>(
    blocking: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, ApiError> {
    let outcome = threads::run_blocking(blocking).await;
    let outcome = outcome.map_err(ApiError::internal)?;
    outcome.map_err(|error| ApiError::new(503, error.to_string()))
}

type HandlerResult = Result<Response, ApiError>;

/// Serves the API until the process exits, and returns its URL. Callers must present `token` if it
/// is set. `dashboard` builds the router for all other paths.
pub async fn serve(
    served: ServedModel,
    options: &ListenOptions,
    token: Option<&str>,
    dashboard: impl FnOnce(AuthPolicy) -> Option<Router>,
) -> Result<tina_net::http::RunningServer, ListenError> {
    let listener = Listener::bind(options, token).await?;
    Ok(tina_net::http::serve(listener, |admission| {
        let dashboard = dashboard(admission.clone());
        let api = router(served, admission);
        match dashboard {
            Some(dashboard) => api.fallback_service(dashboard),
            None => api.fallback(missing),
        }
    }))
}

pub(crate) fn router(served: ServedModel, admission: AuthPolicy) -> Router {
    let api = Arc::new(ApiSource {
        run: served.run.clone(),
        loaded: Mutex::new(Some(Api::new(served))),
    });
    let posted = post_routes().map(|handler| handler.fallback(wrong_method));
    let posted = read_bodies(posted.with_state(Arc::clone(&api)), MAX_BODY)
        .map(|handler| handler.layer(middleware::from_fn(only_json)));
    let read = get_routes().map(|handler| handler.fallback(wrong_method));
    let routes = public_routes().merge(posted).merge(read.with_state(api));

    let routes = write_errors(guard(admission, routes), |error| {
        ApiError::from(error).into_response()
    });
    routes
        .layer(middleware::from_fn(write_as_anthropic))
        .layer(middleware::from_fn(cors::allow_local_pages))
}

fn public_routes() -> Routes {
    let health = get(async || json_response(200, &json!({})));
    let mut routes = Routes::default()
        .route("/health", Permission::Public, health)
        .route("/v1/{*path}", Permission::Public, any(missing));
    // Give the paths without `/v1` explicit routes to an error message, because otherwise the
    // dashboard may handle them as the fallback for unknown paths.
    for path in WITHOUT_V1 {
        routes = routes.route(path, Permission::Public, any(missing));
    }
    routes
}

fn post_routes() -> Routes<Arc<ApiSource>> {
    use Permission::{Operate, Read};

    Routes::default()
        .route("/v1/chat/completions", Read, chat(ChatApi::Completions))
        .route("/v1/responses", Read, chat(ChatApi::Responses))
        .route("/v1/messages", Read, chat(ChatApi::Messages))
        .route("/v1/messages/count_tokens", Read, reading(count_tokens))
        .route("/v1/completions", Read, post(completions))
        .route("/inference/v1/generate", Read, post(generate))
        .route("/v1/feedback", Operate, reading(feedback::add))
        .route("/v1/feedback/list", Operate, reading(feedback::list))
        .route("/v1/feedback/delete", Operate, reading(feedback::delete))
        .route("/v1/improve", Operate, reading(feedback::improve))
        .route("/tokenize", Read, reading(request::tokenize))
        .route("/detokenize", Read, reading(request::detokenize))
}

fn get_routes() -> Routes<Arc<ApiSource>> {
    Routes::default()
        .route("/v1/models", Permission::Read, get(models))
        .route("/v1/models/{name}", Permission::Read, get(model))
        .route("/tokenizer_info", Permission::Read, get(tokenizer_info))
}

/// Converts errors from the Messages API to Anthropic's error format.
pub async fn write_as_anthropic(request: Request, next: Next) -> Response {
    let is_messages = request.uri().path().contains("/v1/messages");
    let mut response = next.run(request).await;
    let error = response.extensions_mut().remove::<ApiError>();
    if is_messages && let Some(error) = error {
        *response.body_mut() = ChatApi::Messages.error_json(&error).to_string().into();
    }
    response
}

async fn missing(method: Method, uri: Uri) -> ApiError {
    let path = uri.path();
    let help = if WITHOUT_V1.iter().any(|known| path.ends_with(known)) {
        "; a client's base URL ends in /v1, without a trailing slash"
    } else if path.ends_with("/messages") {
        "; an Anthropic client's base URL must not include /v1"
    } else {
        ""
    };
    ApiError::new(404, format!("there is no {method} {path}{help}"))
}

async fn wrong_method(method: Method, uri: Uri) -> ApiError {
    ApiError::new(
        405,
        format!("{} does not support the method {method}", uri.path()),
    )
}

/// Requires a JSON content type, which a browser can't send cross-origin without a CORS preflight.
async fn only_json(request: Request, next: Next) -> Result<Response, HttpError> {
    let kind = request.headers().get(CONTENT_TYPE);
    let kind = kind.and_then(|kind| kind.to_str().ok());
    if request.method() == Method::POST
        && kind.is_none_or(|kind| !kind.starts_with("application/json"))
    {
        let message = "the header Content-Type: application/json is required";
        return Err(HttpError::new(400, message));
    }
    Ok(next.run(request).await)
}

async fn models(CurrentApi(api): CurrentApi) -> Response {
    let mut known = adapters::list(api.served.adapters.as_deref());
    // Many clients choose the first model of the list.
    if let Some(default) = api.served.default_adapter.map(adapters::model_name) {
        known.sort_by_key(|(name, _)| *name != default);
    }
    let models: Vec<Value> = known.iter().map(|(name, _)| api.describe(name)).collect();
    json_response(200, &json!({"object": "list", "data": models}))
}

async fn model(CurrentApi(api): CurrentApi, Path(name): Path<String>) -> HandlerResult {
    let (name, _) = adapters::find(Some(&name), api.served.adapters.as_deref())?;
    Ok(json_response(200, &api.describe(&name)))
}

async fn tokenizer_info(CurrentApi(api): CurrentApi) -> Response {
    json_response(200, &api.served.tokenizer_config())
}

/// Builds a POST route that needs no inference engine.
fn reading(
    f: fn(&Map<String, Value>, &ServedModel) -> Result<Value, ApiError>,
) -> MethodRouter<Arc<ApiSource>> {
    post(async move |CurrentApi(api): CurrentApi, body: Bytes| {
        let answer = parse(&api, body, f).await;
        answer.map(|answer| json_response(200, &answer))
    })
}

fn chat(chat_api: ChatApi) -> MethodRouter<Arc<ApiSource>> {
    let read = move |body: &_, served: &_| chat::plan(chat_api, body, served);
    post(async move |CurrentApi(api): CurrentApi, body: Bytes| complete(&api, body, read).await)
}

fn count_tokens(body: &Map<String, Value>, served: &ServedModel) -> Result<Value, ApiError> {
    let (plan, _) = chat::plan(ChatApi::Messages, body, served)?;
    let count: usize = plan.prompts.iter().map(Vec::len).sum();
    Ok(json!({"input_tokens": count}))
}

async fn completions(CurrentApi(api): CurrentApi, body: Bytes) -> HandlerResult {
    let read = |body: &_, served: &_| request::completion(body, served).map(as_openai);
    complete(&api, body, read).await
}

async fn generate(CurrentApi(api): CurrentApi, body: Bytes) -> HandlerResult {
    let read = |body: &_, served: &_| generate::plan(body, served).map(as_openai);
    let admitted = admit(&api, body, read).await?;
    let answer = generate::answer(&admitted.reply.plan, &admitted.engine).await?;
    Ok(json_response(200, &answer))
}

/// Parses the body as a JSON object and calls `f` on a blocking thread, because tokenizing long
/// texts is slow.
async fn parse<T: Send + 'static>(
    api: &Api,
    body: Bytes,
    f: impl FnOnce(&Map<String, Value>, &ServedModel) -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let served = Arc::clone(&api.served);
    let permit = (body.len() > SMALL_BODY).then(|| Arc::clone(&api.large_request).acquire_owned());
    let permit = OptionFuture::from(permit).await;
    let made = threads::run_blocking(move || {
        let _permit = permit;
        let object = serde_json::from_slice(&body);
        let invalid = |error| ApiError::new(400, format!("not a JSON object: {error}"));
        f(&object.map_err(invalid)?, &served)
    });
    made.await.map_err(ApiError::internal)?
}

type Planned = Result<(GenerationRequest, Box<dyn ResponseWriter>), ApiError>;

fn as_openai(plan: GenerationRequest) -> (GenerationRequest, Box<dyn ResponseWriter>) {
    (plan, Box::new(CompletionWriter))
}

/// A request that has been accepted and assigned to an engine.
struct Admitted {
    reply: Reply,
    engine: EngineHandle,
    writer: Box<dyn ResponseWriter>,
    /// The permits that count this request's completions toward the server's limit on running and
    /// queued completions.
    capacity: OwnedSemaphorePermit,
}

/// Validates a request with `read`, reserves capacity for it, and gets the engine for its adapter.
async fn admit(
    api: &Api,
    body: Bytes,
    read: impl FnOnce(&Map<String, Value>, &ServedModel) -> Planned + Send + 'static,
) -> Result<Admitted, ApiError> {
    static REPLIES: AtomicU64 = AtomicU64::new(0);
    let ((plan, writer), (model, adapter)) = parse(api, body, move |body, served| {
        let name = request::Fields(body).get("model")?;
        let default = served.default_adapter.map(adapters::model_name);
        let found = adapters::find(name.or(default.as_deref()), served.adapters.as_deref())?;
        Ok((read(body, served)?, found))
    })
    .await?;
    let count = plan.prompts.len() as u32 * plan.count;
    let capacity = Arc::clone(&api.answers).try_acquire_many_owned(count);
    let capacity =
        capacity.map_err(|_| ApiError::new(429, "too many requests are queued; try again"))?;
    let engine = api.engines.get(adapter).await?;
    let reply = Reply {
        id: REPLIES.fetch_add(1, Ordering::Relaxed),
        created: now(),
        model,
        plan,
    };
    Ok(Admitted {
        reply,
        engine,
        writer,
        capacity,
    })
}

/// Handles a chat or text completion request. `read` parses the request and selects the response
/// format.
async fn complete(
    api: &Api,
    body: Bytes,
    read: impl FnOnce(&Map<String, Value>, &ServedModel) -> Planned + Send + 'static,
) -> HandlerResult {
    let Admitted {
        reply,
        engine,
        mut writer,
        capacity,
    } = admit(api, body, read).await?;
    let tokenizer = api.served.format.text.tokenizer.clone();
    if !reply.plan.stream {
        let mut choices = answer::answer(&reply, &engine, &tokenizer, None).await?;
        let whole = writer.whole(&reply, &mut choices)?;
        if reply.plan.prompt_logprobs.is_none() {
            return Ok(json_response(200, &whole));
        }
        let write = move || prompt_logprobs::write(whole, &reply.plan, &choices, &tokenizer);
        let text = threads::run_blocking(write)
            .await
            .map_err(ApiError::internal)?;
        return Ok(typed_response(200, "application/json", text?));
    }
    let (client, chunks) = mpsc::channel(CHUNKS);
    threads::spawn(async move {
        let _capacity = capacity;
        EventStream { writer, client }
            .run(&reply, &engine, &tokenizer)
            .await;
    });
    let chunks = ReceiverStream::new(chunks);
    Ok(typed_response(
        200,
        "text/event-stream",
        Body::from_stream(chunks),
    ))
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        if self.status >= 500 {
            tracing::warn!(error = %self, "a request failed");
        }
        let mut response = json_response(self.status, &self.json());
        if self.status == 429 {
            let headers = response.headers_mut();
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response.extensions_mut().insert(self);
        response
    }
}

fn json_response(status: u16, body: &Value) -> Response {
    typed_response(status, "application/json", body.to_string())
}

#[cfg(test)]
mod tests;
