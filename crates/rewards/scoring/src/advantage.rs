//! Calls the Python function of `algorithm.advantage_path`.
//!
//! Each step gets a new process. The function therefore keeps no state that the journal lacks, and a
//! resumed run or a fork computes the same advantages as an uninterrupted run.

use std::{
    fs::{self, File},
    io,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    sync::Arc,
    time::Duration,
};

use serde_json::{Map, Value, json};
use tina_base::threads::run_blocking;
use tina_config::RunConfig;
use tina_data::Prompt;
use tina_results::{Comparison, Completion, Group, words::printable};
use tokio::{io::AsyncWriteExt as _, process::Command, task::JoinError, time::timeout};

use crate::{
    ProgramSnapshot,
    programs::{end_of_log, process_in},
    python::{PINNED_SOURCES, command_of},
};

/// The config key that names the function's file.
pub const KEY: &str = "algorithm.advantage_path";
const RUNNER: [&str; 2] = ["call_advantage", include_str!("advantage.py")];
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
#[error("algorithm.advantage_path: {path} {source}{end_of_log}")]
pub struct AdvantageError {
    path: String,
    source: CallFailure,
    end_of_log: String,
}

/// The message continues a sentence about the file.
#[derive(Debug, thiserror::Error)]
enum CallFailure {
    #[error("can't be run with python3: {0}")]
    Io(#[from] io::Error),
    #[error("failed ({0})")]
    Exited(ExitStatus),
    #[error("took more than {} s", TIMEOUT.as_secs())]
    TimedOut,
    #[error("exited without a result")]
    NoResult(#[from] serde_json::Error),
    #[error("can't be called: {0}")]
    Task(#[from] JoinError),
}

#[derive(Clone, Debug)]
pub struct AdvantageFunction {
    path: String,
    /// The file is read once, so that an edit doesn't change a running run.
    source: Arc<str>,
    /// The folder with the run's copies of the modules that the file imports.
    kept_sources: Option<String>,
    working_folder: PathBuf,
    comparison: Comparison,
    /// Without a log, the function writes to standard error.
    log: Option<PathBuf>,
}

impl AdvantageFunction {
    /// Imports the config's file, if it has one, so that a mistake in it shows before the first step.
    pub async fn load(
        config: &RunConfig,
        snapshot: &ProgramSnapshot,
        log: Option<PathBuf>,
    ) -> Result<Option<Self>, AdvantageError> {
        let Some(path) = &config.algorithm.advantage_path else {
            return Ok(None);
        };
        let source = match snapshot.source_of(KEY) {
            Some(source) => io::read_to_string(source),
            None => fs::read_to_string(config.working_folder.join(path)),
        };
        let source = source.map_err(|error| AdvantageError {
            path: path.clone(),
            source: error.into(),
            end_of_log: String::new(),
        })?;

        let function = Self {
            path: path.clone(),
            source: source.into(),
            kept_sources: snapshot.kept_in().map(str::to_owned),
            working_folder: config.working_folder.clone(),
            comparison: Comparison::new(config),
            log,
        };
        function.apply(0, Vec::new(), Vec::new()).await?;
        Ok(Some(function))
    }

    /// Returns the groups of a step with the advantages of their completions. Each has one of `prompts`.
    pub async fn apply(
        &self,
        step: u64,
        mut groups: Vec<Group>,
        prompts: Vec<Arc<Prompt>>,
    ) -> Result<Vec<Group>, AdvantageError> {
        let called = self.call(step, groups.clone(), prompts).await;
        let advantages = called.map_err(|source| AdvantageError {
            path: self.path.clone(),
            source,
            end_of_log: end_of_log(self.log.as_deref()),
        })?;

        for (completion, advantages) in groups.iter_mut().flatten().zip(advantages) {
            Arc::make_mut(completion).advantages = advantages;
        }
        Ok(groups)
    }

    async fn call(
        &self,
        step: u64,
        groups: Vec<Group>,
        prompts: Vec<Arc<Prompt>>,
    ) -> Result<Vec<Vec<f64>>, CallFailure> {
        // A step can have millions of tokens.
        let function = self.clone();
        let request = run_blocking(move || function.request(step, &groups, &prompts)).await?;

        let stderr = match &self.log {
            Some(log) => File::options().create(true).append(true).open(log)?.into(),
            None => Stdio::piped(),
        };
        let keys = json!({"kept_sources": self.kept_sources});
        let words = command_of("python3", &[PINNED_SOURCES, RUNNER], &keys);
        let mut child = Command::from(process_in(&self.working_folder, &words[0]))
            .args(&words[1..])
            .env("PYTHONHASHSEED", "0")
            .envs(tina_base::variables::for_child())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr)
            // Ctrl-C must not reach the process, because the run finishes its step.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let exchange = async move {
            if let Some(mut stdin) = child.stdin.take() {
                stdin.write_all(request.as_bytes()).await?;
            }
            child.wait_with_output().await
        };

        let output = timeout(TIMEOUT, exchange)
            .await
            .map_err(|_| CallFailure::TimedOut)??;
        eprint!("{}", printable(&String::from_utf8_lossy(&output.stderr)));
        if !output.status.success() {
            return Err(CallFailure::Exited(output.status));
        }
        Ok(run_blocking(move || serde_json::from_slice::<Vec<Vec<f64>>>(&output.stdout)).await??)
    }

    fn request(&self, step: u64, groups: &[Group], prompts: &[Arc<Prompt>]) -> String {
        let mut described = Vec::new();
        for (position, group) in groups.iter().enumerate() {
            let column =
                |read: fn(&Completion) -> Value| Vec::from_iter(group.iter().map(|one| read(one)));
            let prompt = prompts.get(position);
            described.push(json!({
                "id": prompt.map(|prompt| &prompt.id),
                "prompt": prompt.map(|prompt| &prompt.text),
                "completions": column(|one| json!(one.text)),
                "rewards": self.comparison.values(group),
                "scores": column(scores_by_name),
                "token_ids": column(|one| json!(one.tokens())),
                "logprobs": column(|one| json!(one.wire().logprobs)),
                "truncated": column(|one| json!(one.is_truncated())),
            }));
        }
        json!({"path": self.path, "source": &*self.source, "step": step, "groups": described})
            .to_string()
    }
}

fn scores_by_name(completion: &Completion) -> Value {
    let scores = completion.rewards.iter();
    Map::from_iter(scores.map(|score| (score.name.to_string(), json!(score.value)))).into()
}
