//! Runs a coordinator in the test process, without workers or a learner. Tests of whole clusters
//! are in the repository's top-level `tests/`.

use std::{path::Path, sync::mpsc, time::Duration};

use tina_config::RunConfig;
use tina_coordinator::{CoordinatorError, CoordinatorOptions, RunEvent, RunSummary, StopRequests};
use tina_net::client::ClientOptions;
use tina_prepare::StartOptions;
use tina_run::{StopCause, open::parse_config};
use tina_test_support::model_without_weights;
use tokio::sync::watch;

/// Returns the config of a 4-step run with 3 prompts per step and 4 completions per prompt.
pub(crate) fn config(folder: &Path, sets: &[&str]) -> RunConfig {
    let text = format!(
        "[run]\nname = \"t\"\ndir = \"{}\"\nsteps = 4\n[model]\nsource = \"{}\"\n\
         [data]\nsource = \"arithmetic:add1\"\nchat = false\nheld_out = 10\n\
         [sampling]\nmax_tokens = 8\n[[reward]]\nkind = \"numeric\"\n\
         [algorithm]\nprompts_per_step = 3\ncompletions_per_prompt = 4\n[lora]\nrank = 2\n\
         [cluster]\nlisten = \"127.0.0.1:0\"\n",
        folder.join("runs").display(),
        model_without_weights(folder).display()
    );
    let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
    parse_config(&text, "test", folder, &sets).unwrap()
}

/// A coordinator running on a background thread.
pub(crate) struct Coordinator {
    pub(crate) events: mpsc::Receiver<RunEvent>,
    shutdown: watch::Sender<StopRequests>,
    thread: std::thread::JoinHandle<Result<RunSummary, CoordinatorError>>,
}

impl Coordinator {
    /// `address` receives the listening address once the port is bound.
    pub(crate) fn start(config: RunConfig, address: &watch::Sender<String>) -> Self {
        let (notify, events) = mpsc::channel();
        let (shutdown, asked) = watch::channel(StopRequests::default());
        let address = address.clone();
        let thread = std::thread::spawn(move || {
            tokio::runtime::Runtime::new().unwrap().block_on(async {
                let (events, mut heard) = tokio::sync::mpsc::unbounded_channel();
                tokio::spawn(async move {
                    while let Some(event) = heard.recv().await {
                        if let RunEvent::Bound { address: bound, .. } = &event {
                            address.send_replace(bound.to_string());
                        }
                        let _ = notify.send(event);
                    }
                });
                tina_coordinator::run(new_run(config), events, asked).await
            })
        });
        Self {
            events,
            shutdown,
            thread,
        }
    }

    pub(crate) fn request_stop(&self) {
        self.shutdown
            .send_modify(|requests| requests.add(StopCause::Sigint));
    }

    pub(crate) fn interrupt(&self) {
        self.shutdown
            .send_modify(|requests| *requests = requests.immediate());
    }

    pub(crate) fn finish(self) -> Result<RunSummary, CoordinatorError> {
        self.thread.join().unwrap()
    }
}

/// The options for a new run that starts no workers and no learner.
pub(crate) fn new_run(config: RunConfig) -> CoordinatorOptions {
    CoordinatorOptions {
        start: StartOptions {
            fork: None,
            choices: tina_config::Choices::default(),
            config,
            resume: false,
            overwrite: false,
            launch: false,
        },
        caller: None,
        stop_after: None,
    }
}

pub(crate) fn options(address: &str) -> ClientOptions {
    ClientOptions {
        url: format!("http://{address}"),
        ..ClientOptions::default()
    }
}

pub(crate) async fn listening(address: &mut watch::Receiver<String>) {
    let bound = address.wait_for(|address| !address.is_empty());
    tokio::time::timeout(Duration::from_secs(20), bound)
        .await
        .expect("nobody listens")
        .unwrap();
}
