//! Environments: programs of the user's that talk to the model as to OpenAI's or Anthropic's API, and end each episode with a reward.
//!
//! 1. [`Environment::play`] gives a program a task, and the URL under which it finds the model.
//! 2. Its calls arrive at `server`. An `episode` turns each into a [`ModelCall`], which the caller has sampled: a run by its
//!    workers, `tina play` by an engine of its own.
//! 3. With the program's answer the episode is over. `conversation` makes one completion of all that the model said, with
//!    the conversations that it said it in.

mod conversation;
mod episode;
mod server;

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde_json::json;
use tina_config::EnvironmentSection;
use tina_model::Tokenizer;
use tina_net::auth::new_secret;
use tina_proto::v1;
use tina_serve::ChatFormat;
use tokio::sync::mpsc;

pub use self::episode::{EpisodeSpec, ModelCall};
use self::{
    episode::{Episode, Model},
    server::{Server, Session},
};
use crate::programs::{ProgramAnswer, ProgramFailed, ProgramSpec, Programs};

const MODEL: &str = "tina";
const ANTHROPIC_KEY: &str = "ANTHROPIC_API_KEY";

/// The programs of an environment, and the port at which they reach the model.
pub struct Environment {
    programs: Programs,
    server: Arc<Server>,
    model: Arc<Model>,
}

#[derive(Clone, Debug)]
pub struct Played {
    pub answer: ProgramAnswer,
    /// Everything that the model said, with the conversations.
    pub completion: v1::Completion,
    /// The worker that answered last.
    pub worker: Arc<str>,
}

/// The environment variables by which a program finds the model.
fn variables(server: &Server) -> Vec<(&'static str, String)> {
    let url = server.url("process-{process}");
    let [upper, lower] = ["NO_PROXY", "no_proxy"].map(|name| std::env::var(name).ok());
    let direct = |own: &Option<String>, other: &Option<String>| {
        without_proxy(own.as_ref().or(other.as_ref()).map_or("", String::as_str))
    };
    let mut variables = vec![
        ("OPENAI_BASE_URL", url.clone()),
        // LangChain looks for this one first.
        ("OPENAI_API_BASE", url.clone()),
        ("OPENAI_API_KEY", server.key.clone()),
        ("TINA_MODEL", MODEL.to_owned()),
        ("NO_PROXY", direct(&upper, &lower)),
        ("no_proxy", direct(&lower, &upper)),
    ];
    // A program with a key of its own may ask another model too, for example as a judge.
    if std::env::var_os(ANTHROPIC_KEY).is_none() {
        variables.push((ANTHROPIC_KEY, server.key.clone()));
        variables.push(("ANTHROPIC_BASE_URL", url));
    }
    variables
}

/// Adds this machine to the hosts that are reached without a proxy. Otherwise clients would look
/// for the model behind the proxy.
fn without_proxy(hosts: &str) -> String {
    const LOOPBACK: &str = "127.0.0.1,localhost";
    match hosts.trim() {
        "" => LOOPBACK.to_owned(),
        // This means all hosts. It isn't understood if other hosts follow it.
        "*" => "*".to_owned(),
        hosts => format!("{hosts},{LOOPBACK}"),
    }
}

impl Environment {
    /// Starts the programs, and opens a port for them on this machine. `calls` gets their calls of
    /// the model.
    pub async fn start(
        config: &EnvironmentSection,
        max_tokens: usize,
        format: ChatFormat,
        log: Option<PathBuf>,
        calls: mpsc::UnboundedSender<ModelCall>,
    ) -> Result<Self, ProgramFailed> {
        let failed = |error: &dyn std::fmt::Display| {
            ProgramFailed(format!("no port for the environment's programs: {error}"))
        };
        let key = new_secret().map_err(|error| failed(&error))?;
        let server = Server::start(key).await.map_err(|error| failed(&error))?;
        let seconds = |value: f64| Duration::try_from_secs_f64(value).unwrap_or(Duration::MAX / 4);
        let programs = Programs::start(ProgramSpec {
            name: "environment".to_owned(),
            command: config.command.clone(),
            slots: config.processes,
            timeout: seconds(config.timeout_s),
            start_timeout: seconds(config.start_timeout_s),
            log,
            variables: variables(&server),
        });
        Ok(Self {
            programs,
            server: Arc::new(server),
            model: Arc::new(Model {
                format,
                calls,
                max_calls: config.max_calls,
                max_tokens,
            }),
        })
    }

    pub(crate) fn tokenizer(&self) -> &Tokenizer {
        &self.model.format.text.tokenizer
    }

    /// Lets a program play an episode. Dropping the future cancels the episode.
    pub async fn play(&self, spec: EpisodeSpec) -> Result<Played, ProgramFailed> {
        let session: Arc<Mutex<Option<Session>>> = Arc::default();
        let (own, server) = (Arc::clone(&session), Arc::clone(&self.server));
        let model = Arc::clone(&self.model);
        // This is called again if another process has to begin the episode anew.
        let request = move |process: usize| {
            let episode = Arc::new(Episode::new(spec.clone(), Arc::clone(&model)));
            let begun = server.open(episode, &format!("process-{process}"));
            let request = json!({
                "task": spec.task, "seed": spec.seed, "sample": spec.sample_index,
                "base_url": begun.url, "api_key": server.key, "model": MODEL,
                "evaluation": spec.evaluation,
            });
            *own.lock().unwrap_or_else(PoisonError::into_inner) = Some(begun);
            request
        };
        let answer = self.programs.ask(Box::new(request)).await?;
        let mut session = session.lock().unwrap_or_else(PoisonError::into_inner);
        let played = session.take().map(|session| session.episode.end(answer));
        played.ok_or_else(|| ProgramFailed("an episode ended that no program began".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn this_machine_is_added_to_the_hosts_without_a_proxy() {
        for (before, after) in [
            ("", "127.0.0.1,localhost"),
            ("a.example,.b", "a.example,.b,127.0.0.1,localhost"),
            ("*", "*"),
        ] {
            assert_eq!(super::without_proxy(before), after);
        }
    }
}
