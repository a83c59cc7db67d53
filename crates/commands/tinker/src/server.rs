//! The API's routes.

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    body::Bytes,
    extract::{Path, Request, State},
    http::{Method, Uri},
    response::{IntoResponse, Response},
    routing::{MethodRouter, any, delete, get, post, put},
};
use serde_json::{Value, json};
use tina_base::threads;
use tina_net::{
    auth::{
        AuthPolicy,
        Permission::{Operate, Public},
        host_of,
    },
    http::{HttpError, Routes, guard, now, read_bodies, typed_response, write_errors},
    listener::{ListenOptions, Listener},
};

use crate::{
    ServeError,
    calls::Reply,
    requests::{field, read, read_whole, unsupported},
    service::{Service, TinkerOptions},
    store::{SaveKind, TinkerPath, expiry},
};

const PREFIX: &str = "/api/v1";
/// The size limit of a request body. The SDK sends chunks of 5 MB.
const MAX_BODY: usize = 64 << 20;
/// How often the server checks for idle sessions.
const SESSION_CHECK: Duration = Duration::from_secs(60);

type Api = State<Arc<Service>>;
type ServiceRoutes = Routes<Arc<Service>>;

/// Serves the API until the process exits, and returns its URL. Clients must send `token`, prefixed
/// with `tml-`, as their API key.
pub async fn serve(
    host: TinkerOptions,
    options: &ListenOptions,
    token: Option<&str>,
) -> Result<tina_net::http::RunningServer, ServeError> {
    let listener = Listener::bind(options, token).await?;
    let folder = host.folder.clone();
    let has_tls = options.tls.is_some();
    let scheme = if has_tls { "https" } else { "http" };
    let service =
        Service::new(host, scheme).map_err(|source| ServeError::Folder { folder, source })?;
    let checked = Arc::clone(&service);
    threads::spawn(async move {
        loop {
            tokio::time::sleep(SESSION_CHECK).await;
            checked.end_idle_sessions();
        }
    });
    Ok(tina_net::http::serve(listener, |admission| {
        router(service, admission)
    }))
}

fn router(service: Arc<Service>, admission: AuthPolicy) -> Router {
    let open = Routes::default()
        .route("/healthz", Public, show(|_| Ok(json!({"status": "ok"}))))
        // This route needs no token, because its URLs are signed.
        .route("/download/{signature}/{*path}", Public, get(download));
    let closed = sessions()
        .merge(models())
        .merge(samplers())
        .merge(checkpoints())
        .map(|handler| handler.fallback(unknown))
        .route("/{*path}", Operate, any(unknown));
    let closed = read_bodies(closed.with_state(Arc::clone(&service)), MAX_BODY);
    let routes = open.with_state(service).merge(closed).with_prefix(PREFIX);

    let routes = guard(admission, routes).fallback(not_found);
    write_errors(routes, |error| {
        // The SDK retries after a 5xx status, so internal errors are reported as 404.
        let is_final = error.status < 500;
        let status = if is_final { error.status } else { 404 };
        let detail = json!({"detail": error.message});
        typed_response(status, "application/json", detail.to_string())
    })
}

// Formatting is disabled to keep each route on one line.
#[rustfmt::skip]
fn sessions() -> ServiceRoutes {
    Routes::default()
        .route("/client/config", Operate, call(|_, _| Ok(client_config())))
        .route("/telemetry", Operate, call(|_, _| Ok(json!({"status": "accepted"}))))
        .route("/get_server_capabilities", Operate, show(|api| Ok(api.capabilities())))
        .route("/create_session", Operate, call(|api, _| Ok(api.create_session())))
        .route("/session_heartbeat", Operate, call(|api, body| api.heartbeat(&field(body, "session_id")?)))
        .route("/sessions/{id}/finish", Operate, post(finish_session))
        .route("/retrieve_future", Operate, post(retrieve))
        .route("/retrieve_futures", Operate, post(retrieve_ended))
        .route("/cancel_future", Operate, call(|_, _| Ok(json!({}))))
}

#[rustfmt::skip]
fn models() -> ServiceRoutes {
    Routes::default()
        .route("/create_model", Operate, call(|api, body| api.create_model(&read_whole(body)?)))
        .route("/load_weights", Operate, call(|api, body| api.load_weights(body)))
        .route("/get_info", Operate, call(|api, body| api.model_info(&field(body, "model_id")?)))
        .route("/forward_backward", Operate, call(|api, body| api.forward_backward(body)))
        .route("/optim_step", Operate, call(|api, body| api.optim_step(body)))
        .route("/save_weights", Operate, call(|api, body| api.save(body, SaveKind::Training)))
        .route("/save_weights_for_sampler", Operate, call(|api, body| api.save(body, SaveKind::Sampler)))
        .route("/save_weights_external", Operate, call(|api, body| api.save(body, SaveKind::External)))
}

#[rustfmt::skip]
fn samplers() -> ServiceRoutes {
    Routes::default()
        .route("/create_sampling_session", Operate, call(|api, body| api.create_sampler(read_whole(body)?)))
        .route("/join_sampling_session", Operate, call(|api, body| api.join(&field(body, "sampling_session_id")?)))
        .route("/asample", Operate, call(|api, body| api.sample(read_whole(body)?)))
        .route("/samplers/{id}", Operate, show_one(|api, id| api.sampler(id)))
}

#[rustfmt::skip]
fn checkpoints() -> ServiceRoutes {
    Routes::default()
        .route("/checkpoints", Operate, show(|api| Ok(api.checkpoints())))
        .route("/training_runs", Operate, show(|api| Ok(api.training_runs())))
        .route("/training_runs/{run}", Operate, show_one(|api, run| api.training_run(run)))
        .route("/training_runs/{run}/checkpoints", Operate, show_one(|api, run| Ok(api.checkpoints_of(run))))
        .route("/training_runs/{run}/checkpoints/{kind}/{name}", Operate, delete(remove))
        .route("/training_runs/{run}/checkpoints/{kind}/{name}/ttl", Operate, put(expire))
        .route("/training_runs/{run}/checkpoints/{kind}/{name}/external_weights_urls", Operate, get(addresses))
        .route("/weights_info", Operate, call(|api, body| api.weights_info(&field(body, "tinker_path")?.parse()?)))
}

type Json = Result<Value, HttpError>;

/// Builds a POST route whose handler `f` takes the request body and returns the JSON response.
fn call(f: fn(&Arc<Service>, &[u8]) -> Json) -> MethodRouter<Arc<Service>> {
    post(async move |State(api): Api, body: Bytes| f(&api, &body).map(Reply::Json))
}

/// A GET route with a JSON response.
fn show(f: fn(&Service) -> Json) -> MethodRouter<Arc<Service>> {
    get(async move |State(api): Api| f(&api).map(Reply::Json))
}

/// A GET route with one path parameter and a JSON response.
fn show_one(f: fn(&Service, &str) -> Json) -> MethodRouter<Arc<Service>> {
    get(async move |State(api): Api, Path(name): Path<String>| f(&api, &name).map(Reply::Json))
}

/// The client settings, which the SDK requests before anything else.
fn client_config() -> Value {
    json!({
        "parallel_fwdbwd_chunks": false,
        "sample_use_retrieve_futures": true,
        "sample_join_sampling_session": true,
    })
}

async fn finish_session(State(api): Api, Path(id): Path<String>) -> Reply {
    api.finish_session(&id);
    Reply::Json(json!({}))
}

type ReplyResult = Result<Reply, HttpError>;

async fn retrieve(State(api): Api, body: Bytes) -> ReplyResult {
    api.retrieve(&field(&body, "request_id")?).await
}

async fn retrieve_ended(State(api): Api, body: Bytes) -> ReplyResult {
    Ok(Reply::Json(api.ended_samples(read(&body)?).await))
}

/// The URL path parameters that identify a checkpoint: its training run, its type (such as
/// `weights`) and its name.
type Named = Path<(String, String, String)>;

fn place(Path((run, kind, name)): &Named) -> Result<TinkerPath, HttpError> {
    TinkerPath::checked(run, kind, name)
}

async fn remove(State(api): Api, named: Named) -> ReplyResult {
    api.store.remove(&place(&named)?)?;
    Ok(Reply::Json(json!({})))
}

async fn expire(State(api): Api, named: Named, body: Bytes) -> ReplyResult {
    let request: Value = read(&body)?;
    let expires = request["ttl_seconds"]
        .as_u64()
        .map(|ttl| expiry(now(), ttl));
    api.store.expire(&place(&named)?, expires)?;
    Ok(Reply::Json(json!({})))
}

async fn addresses(State(api): Api, named: Named, request: Request) -> ReplyResult {
    let host = host_of(&request).unwrap_or("localhost");
    let server = format!("{}://{host}", api.scheme);
    api.addresses(&place(&named)?, &server).map(Reply::Json)
}

async fn download(State(api): Api, Path((signature, path)): Path<(String, String)>) -> ReplyResult {
    api.file(&signature, &path)
}

async fn unknown(method: Method, uri: Uri) -> HttpError {
    let route = uri.path().trim_start_matches(PREFIX);
    unsupported(&format!("{method} {}", route.trim_start_matches('/')))
}

async fn not_found(uri: Uri) -> HttpError {
    let path = uri.path();
    let problem = format!("there is no {path} on this server; the Tinker API is at {PREFIX}");
    HttpError::new(404, problem)
}

impl IntoResponse for Reply {
    fn into_response(self) -> Response {
        match self {
            Self::Json(json) => typed_response(200, "application/json", json.to_string()),
            Self::File(bytes) => typed_response(200, "application/octet-stream", bytes),
            Self::Proto(bytes) => typed_response(200, "application/x-protobuf", bytes),
        }
    }
}
