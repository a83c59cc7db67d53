//! The processes that compute an `external` or a `python` reward.

use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::json;
use tempfile::TempDir;
use tina_config::RunConfig;
use tina_reward::{Python, RequestScope, RewardKind, RewardScore};
use tokio::sync::OnceCell;

use crate::{
    ProgramSnapshot, ScoringError,
    programs::{ProgramFiles, ProgramPool, ProgramSpec},
    python::{self, LACKS_PROMPT},
};

/// The default of `start_timeout_s`.
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct RewardProgram {
    name: String,
    pub(super) pool: ProgramPool,
    /// The value of `per`, which a `python` reward may leave to its function's signature.
    configured_scope: Option<RequestScope>,
    /// For a `python` reward, this is empty until the function has been loaded.
    scope: OnceCell<RequestScope>,
    /// The processes of a `python` reward share the code that the run hasn't kept through this folder.
    _pinned_sources: Option<TempDir>,
}

impl RewardProgram {
    /// Starts the program of the reward at `index`, if it has one. Its stderr goes to `log`.
    pub(super) fn start(
        config: &RunConfig,
        snapshot: &ProgramSnapshot,
        index: usize,
        log: Option<PathBuf>,
    ) -> Option<Self> {
        let reward = &config.reward[index];
        let name = format!("reward {:?}", reward.name);
        let mut pinned_sources = None;
        let (spec, configured_scope, scope) = match &reward.kind {
            RewardKind::External(program) => {
                let spec = ProgramSpec {
                    name,
                    command: program.command.clone(),
                    files: ProgramFiles::new(config, snapshot, &format!("reward.{index}.command")),
                    wrapped: None,
                    announces_start: false,
                    slots: program.slots,
                    timeout: Duration::from_secs_f64(program.timeout_s),
                    start_timeout: start_timeout(program.start_timeout_s),
                    log,
                    inherited: None,
                    variables: Vec::new(),
                };
                (spec, Some(program.per), OnceCell::from(program.per))
            }
            RewardKind::Python(python) => {
                pinned_sources = folder_for_sources(&name);
                let folder = pinned_sources.as_ref().map(TempDir::path);
                let spec = python_spec(config, snapshot, python, name, log, folder);
                (spec, python.per, OnceCell::new())
            }
            _ => return None,
        };

        Some(Self {
            name: spec.name.clone(),
            pool: ProgramPool::start(spec),
            configured_scope,
            scope,
            _pinned_sources: pinned_sources,
        })
    }

    /// Waits until a `python` reward has imported its file, and learns its function's signature.
    pub(super) async fn load(&self) -> Result<(), ScoringError> {
        self.scope.get_or_try_init(|| self.ask_for_scope()).await?;
        Ok(())
    }

    async fn ask_for_scope(&self) -> Result<RequestScope, ScoringError> {
        let request = Box::new(|_| json!({"describe": true}));
        let description = self.pool.request(request).await?;
        if description.is_error
            && let RewardScore::Unscored(reason) = description.verdict
        {
            return Err(ScoringError::FunctionNotLoaded {
                program: self.name.clone(),
                reason,
                end_of_log: self.pool.end_of_log(),
            });
        }
        let is_true = |name: &str| description.metrics.contains(&(name.to_owned(), 1.0));
        if is_true("lacks_prompt") {
            tracing::warn!("{}: its function {LACKS_PROMPT}", self.name);
        }

        // A function for batches may compare their completions, so it gets whole steps by default.
        Ok(self.configured_scope.unwrap_or(if is_true("takes_batch") {
            RequestScope::Step
        } else {
            RequestScope::Completion
        }))
    }

    pub(super) fn scores_whole_steps(&self) -> bool {
        self.scope.get() == Some(&RequestScope::Step)
    }
}

pub(crate) fn start_timeout(seconds: Option<f64>) -> Duration {
    seconds.map_or(START_TIMEOUT, Duration::from_secs_f64)
}

fn folder_for_sources(program: &str) -> Option<TempDir> {
    // The code may contain keys.
    let folder = tempfile::Builder::new()
        .prefix("tina-reward-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir();
    if let Err(error) = &folder {
        tracing::warn!(
            "{program}: its code can't be copied to a temporary folder ({error}), so don't edit it during the run"
        );
    }
    folder.ok()
}

fn python_spec(
    config: &RunConfig,
    snapshot: &ProgramSnapshot,
    python: &Python,
    name: String,
    log: Option<PathBuf>,
    pinned_sources: Option<&Path>,
) -> ProgramSpec {
    let mut keys = python::keys(python);
    keys["question_field"] = json!(config.data.question_field);
    keys["steps"] = json!(config.run.steps);
    keys["kept_sources"] = json!(snapshot.kept_in());
    keys["pinned_sources"] = json!(pinned_sources.and_then(Path::to_str));

    ProgramSpec {
        name,
        command: python::command(&python.interpreter, &[], &keys),
        files: ProgramFiles::unguarded(config),
        wrapped: Some(format!(
            "the function {} of {}, called by {},",
            python.function, python.path, python.interpreter
        )),
        announces_start: true,
        slots: python.slots,
        timeout: Duration::from_secs_f64(python.timeout_s),
        start_timeout: start_timeout(python.start_timeout_s),
        log,
        inherited: None,
        variables: Vec::new(),
    }
}
