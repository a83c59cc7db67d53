//! A dashboard server that a test can freeze, kill and restart, as it could the coordinator's
//! process. Its model API is a mock.

use std::{
    path::Path,
    sync::{Arc, mpsc},
};

use axum::{
    Router,
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use serde_json::{Value, json};
use tina_dashboard::{Runs, serve_with_routes};
use tina_net::{
    auth::{AuthPolicy, Permission},
    http::{Routes, guard, typed_response},
    listener::ListenOptions,
};
use tina_proto::v1;
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
};

pub(crate) struct LiveServer {
    pub(crate) url: String,
    runs: Runs,
    runtime: Option<Runtime>,
}

impl LiveServer {
    pub(crate) async fn start(runs: Runs) -> Self {
        let url = "http://127.0.0.1:0".to_owned();
        let mut server = Self {
            url,
            runs,
            runtime: None,
        };
        server.restart().await;
        server
    }

    pub(crate) async fn restart(&mut self) {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let options = ListenOptions {
            address: self.url.trim_start_matches("http://").to_owned(),
            ..ListenOptions::default()
        };
        let runs = self.runs.clone();
        let serving = async move { serve_with_routes(runs, &options, None, model_api).await };
        self.url = runtime.spawn(serving).await.unwrap().unwrap().0;
        self.runtime = Some(runtime);
    }

    /// Blocks the server's only thread until the result is dropped. Its sockets stay open.
    pub(crate) fn freeze(&self) -> mpsc::Sender<()> {
        let (thaw, frozen) = mpsc::channel();
        let runtime = self.runtime.as_ref().unwrap();
        runtime.spawn(async move { frozen.recv() });
        thaw
    }

    pub(crate) fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for LiveServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the status of a coordinator that is sampling, with one worker.
pub(crate) fn sampling_status(run_dir: &Path) -> watch::Sender<Arc<v1::RunStatus>> {
    watch::Sender::new(Arc::new(v1::RunStatus {
        run_id: "run-1".to_owned(),
        run_dir: run_dir.canonicalize().unwrap().display().to_string(),
        phase: v1::Phase::Sampling.into(),
        phase_done: 5,
        phase_total: 64,
        remaining_seconds: 1020.0,
        workers: vec![v1::WorkerStatus {
            worker_id: "worker-0".to_owned(),
            state: "ready".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    }))
}

fn model_api(admission: AuthPolicy) -> Router {
    let models =
        json!({"data": [{"id": "best"}, {"id": "base"}, {"id": "step-1"}, {"id": "step-20"}]});
    let routes = Routes::default()
        .route(
            "/v1/models",
            Permission::Read,
            get(async move || models.to_string()),
        )
        .route("/v1/chat/completions", Permission::Read, post(chat));
    guard(admission, routes)
}

/// Echoes the prompt. A few prompts stand for the ways in which an answer can go wrong.
async fn chat(body: String) -> Response {
    let request: Value = serde_json::from_str(&body).unwrap();
    let model = request["model"].as_str().unwrap();
    let prompt = request["messages"][0]["content"].as_str().unwrap();
    let chunk = |choice: Value| format!("data: {}\n\n", json!({"id": "1", "choices": [choice]}));
    let answer = chunk(json!({"delta": {"content": format!("{model} read {prompt}")}}));
    let end = |reason: &str| chunk(json!({"delta": {}, "finish_reason": reason}));

    let events = match prompt {
        "too long" => {
            let error = json!({"error": {"message": "the prompt exceeds the context"}});
            return typed_response(400, "application/json", error.to_string());
        }
        "think" => chunk(json!({"delta": {"reasoning_content": "Let me see"}})) + &end("length"),
        "crash" => answer,
        _ => answer + &end("stop"),
    };
    events.into_response()
}
