//! RL environments: user programs that call the model through an OpenAI- or Anthropic-compatible
//! API and end each multi-turn episode with a reward.
//!
//! 1. [`Environment::play`] sends a program a task and the model's base URL.
//! 2. The program's requests arrive at `server`, and `episode` turns each into a [`ModelCall`]. A
//!    training run samples the calls on its rollout workers, and `tina play` uses a local engine.
//! 3. The episode ends when the program returns its reward. `conversation` merges all of the
//!    model's turns into one completion.
//!
//! `variables` withholds the user's keys from a program, and points its API clients at the policy.
//! `model_names` refuses requests that are meant for another model.

mod conversation;
mod episode;
mod model_names;
mod server;
#[cfg(test)]
mod tests;
mod variables;

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde_json::json;
use tina_config::EnvironmentSection;
use tina_model::Tokenizer;
use tina_net::{
    auth::{NoRandomSource, new_secret},
    listener::ListenError,
};
use tina_proto::v1;
use tina_scoring::programs::{
    ProgramClock, ProgramError, ProgramFiles, ProgramPool, ProgramResponse, ProgramSpec,
};
pub use tina_serve::ChatFormat;
use tokio::sync::mpsc;

pub use self::conversation::append_response;
pub use self::episode::{EpisodeSpec, ModelCall};
use self::{
    episode::{Episode, EpisodeModel},
    model_names::POLICY,
    server::{Server, Session},
};

#[derive(Debug, thiserror::Error)]
pub enum EnvironmentError {
    #[error("can't start the local API server for the environment: {0}")]
    Key(#[from] NoRandomSource),
    #[error("can't start the local API server for the environment: {0}")]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Variable(#[from] tina_config::MissingProgramOrKey),
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error("internal error: an episode ended without having started")]
    NotStarted,
}

/// An environment's processes and the HTTP server through which they call the model.
pub struct Environment {
    programs: ProgramPool,
    server: Arc<Server>,
    model: Arc<EpisodeModel>,
}

#[derive(Clone, Debug)]
pub struct FinishedEpisode {
    pub response: ProgramResponse,
    /// All tokens that the model sampled, with the conversations that they belong to.
    pub completion: v1::Completion,
    /// The worker that sampled the last response.
    pub worker: Arc<str>,
}

impl Environment {
    /// Starts the environment's processes and a local server for them. Their model calls are sent
    /// to `calls`.
    pub async fn start(
        config: &EnvironmentSection,
        files: ProgramFiles,
        max_tokens: usize,
        format: ChatFormat,
        log: Option<PathBuf>,
        calls: mpsc::UnboundedSender<ModelCall>,
    ) -> Result<Self, EnvironmentError> {
        let own = Vec::from_iter(std::env::vars_os());
        let inherited = variables::inherited(&own, &config.pass_env)?;
        variables::hide_own();
        let server = Server::start(new_secret()?).await?;
        let seconds = |value: f64| Duration::try_from_secs_f64(value).unwrap_or(Duration::MAX / 4);
        let programs = ProgramPool::start(ProgramSpec {
            wrapped: None,
            announces_start: false,
            name: "environment".to_owned(),
            command: config.command.clone(),
            files,
            slots: config.processes,
            timeout: seconds(config.timeout_s),
            start_timeout: seconds(config.start_timeout_s),
            log,
            inherited: Some(inherited),
            variables: variables::for_program(&server.url("process-{process}"), &server.key),
        });

        Ok(Self {
            programs,
            server: Arc::new(server),
            model: Arc::new(EpisodeModel {
                format,
                calls,
                max_calls: config.max_calls,
                max_tokens,
                names: config.model_names.clone(),
            }),
        })
    }

    pub fn mark_working(&self) {
        self.programs.mark_working();
    }

    pub fn end_of_log(&self) -> String {
        self.programs.end_of_log()
    }

    pub fn format(&self) -> &ChatFormat {
        &self.model.format
    }

    pub fn tokenizer(&self) -> &Tokenizer {
        &self.model.format.text.tokenizer
    }

    /// Runs one episode. Dropping the future cancels the episode.
    pub async fn play(&self, spec: EpisodeSpec) -> Result<FinishedEpisode, EnvironmentError> {
        let session: Arc<Mutex<Option<Session>>> = Arc::default();
        let (own, server) = (Arc::clone(&session), Arc::clone(&self.server));
        let model = Arc::clone(&self.model);
        let clock = ProgramClock::default();
        let episode_clock = clock.clone();
        // This closure is called again if the episode has to restart in another process.
        let request = move |process: usize| {
            let episode = Arc::new(Episode::new(
                spec.clone(),
                Arc::clone(&model),
                episode_clock.clone(),
            ));
            let begun = server.open(episode, &format!("process-{process}"));
            let request = json!({
                "task": spec.task, "seed": spec.seed, "sample": spec.sample_index,
                "base_url": begun.url, "api_key": server.key, "model": POLICY,
                "evaluation": spec.evaluation,
            });
            *own.lock().unwrap_or_else(PoisonError::into_inner) = Some(begun);
            request
        };

        let answer = self
            .programs
            .request_with_clock(Box::new(request), clock)
            .await?;
        let mut session = session.lock().unwrap_or_else(PoisonError::into_inner);
        let played = session.take().map(|session| session.episode.end(answer));
        played.ok_or(EnvironmentError::NotStarted)
    }
}
