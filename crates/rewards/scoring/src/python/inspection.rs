//! Imports a reward file in a child process, to find its functions or to check a config's rewards.

use std::{
    io::{self, Read as _, Seek as _},
    path::Path,
    process::Stdio,
    time::Duration,
};

use serde::Deserialize;
use serde_json::{Value, json};
use tina_config::RunConfig;
use tina_reward::{Python, RewardKind};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    time::timeout,
};

use super::{LACKS_PROMPT, command, keys, turn_markers};
use crate::{programs::process_in, scorer::start_timeout};

const LIST_REWARDS: [&str; 2] = ["list_rewards", include_str!("list_rewards.py")];
/// The default of a `python` reward's `interpreter`.
const INTERPRETER: &str = "python3";

/// The message continues a sentence about the file.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ImportFailure {
    /// The file or the reward's keys are wrong on any machine.
    #[error("can't be used: {0}")]
    Mistake(String),
    #[error("can't be imported, because {interpreter} can't be started: {reason}")]
    NoPython { interpreter: String, reason: String },
    #[error("can't be imported: {message}. Install what it imports for {interpreter}")]
    MissingImport {
        interpreter: String,
        message: String,
    },
    #[error("can't be imported: {0}")]
    Raised(String),
    #[error(
        "wasn't imported within {} s. If it is also a script, put that part under \
         `if __name__ == \"__main__\":`",
        .0.as_secs_f64()
    )]
    TimedOut(Duration),
    #[error("ended Python while it was imported. Its last output was {0:?}")]
    Exited(String),
}

/// A function that `tina init` makes a reward of.
#[derive(Clone, Debug, Deserialize)]
pub struct FoundFunction {
    pub name: String,
    pub is_trl: bool,
    /// Whether it looks for the start of the model's turn in `solution_str`.
    pub expects_prompt: bool,
    /// The names under which it may read columns.
    pub reads: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct LeftOut {
    pub name: String,
    pub reason: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct FileContents {
    pub functions: Vec<FoundFunction>,
    pub left_out: Vec<LeftOut>,
}

/// The output of `list_rewards.py`, and of each reward that it has checked.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Description {
    failure: Option<Failure>,
    #[serde(flatten)]
    contents: FileContents,
    checked: Vec<Description>,
    lacks_prompt: bool,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "kind", content = "message", rename_all = "lowercase")]
enum Failure {
    Mistake(String),
    Import(String),
    Other(String),
}

impl Failure {
    fn with_interpreter(self, interpreter: &str) -> ImportFailure {
        match self {
            Self::Mistake(message) => ImportFailure::Mistake(message),
            Self::Import(message) => ImportFailure::MissingImport {
                interpreter: interpreter.to_owned(),
                message,
            },
            Self::Other(message) => ImportFailure::Raised(message),
        }
    }
}

/// Finds the reward functions of a file, as a reward with the default keys would load them.
pub async fn find_functions(path: &str) -> Result<FileContents, ImportFailure> {
    let defaults = json!({
        "kwargs": {}, "with_prompt": false, "per": null, "turn_markers": turn_markers(),
    });
    let request = json!({"path": path, "defaults": defaults, "rewards": null});
    let description = describe(Path::new(""), INTERPRETER, &request, start_timeout(None)).await?;
    Ok(description.contents)
}

/// What [`check_functions`] has found. Each message names its config key.
#[derive(Debug, Default)]
pub struct Findings {
    pub errors: Vec<String>,
    /// These include what this machine lacks, because the config may be meant for another one.
    pub warnings: Vec<String>,
}

impl Findings {
    fn add(&mut self, at: usize, python: &Python, failure: &ImportFailure) {
        let message = format!("reward.{at}: {} {failure}", python.path);
        match failure {
            ImportFailure::Mistake(_) => self.errors.push(message),
            ImportFailure::NoPython { .. } | ImportFailure::MissingImport { .. } => {
                let remedy = format!("reward.{at}.interpreter selects another Python");
                self.warnings.push(format!("{message} ({remedy})"));
            }
            _ => self.warnings.push(message),
        }
    }
}

/// Loads the function of each `python` reward, without calling it. A file is imported once.
pub async fn check_functions(config: &RunConfig) -> Findings {
    let mut waiting = Vec::new();
    for (at, reward) in config.reward.iter().enumerate() {
        if let RewardKind::Python(python) = &reward.kind {
            waiting.push((at, python));
        }
    }

    let mut findings = Findings::default();
    while let Some(&(first_at, first)) = waiting.first() {
        let (rewards, others): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|(_, python)| {
            python.path == first.path && python.interpreter == first.interpreter
        });
        waiting = others;
        let folder = &config.working_folder;
        // `readiness::check_rewards` reports a missing file.
        if !folder.join(&first.path).is_file() {
            continue;
        }

        let keys: Vec<Value> = rewards.iter().map(|(_, python)| keys(python)).collect();
        let request = json!({"path": first.path, "rewards": keys});
        let limit = start_timeout(first.start_timeout_s);
        let checked = match describe(folder, &first.interpreter, &request, limit).await {
            Ok(description) => description.checked,
            Err(failure) => {
                findings.add(first_at, first, &failure);
                continue;
            }
        };
        for ((at, python), checked) in rewards.into_iter().zip(checked) {
            if let Some(failure) = checked.failure {
                findings.add(at, python, &failure.with_interpreter(&python.interpreter));
            } else if checked.lacks_prompt {
                let warning = format!("reward.{at}: {} {LACKS_PROMPT}", python.function);
                findings.warnings.push(warning);
            }
        }
    }
    findings
}

async fn describe(
    folder: &Path,
    interpreter: &str,
    request: &Value,
    limit: Duration,
) -> Result<Description, ImportFailure> {
    let words = command(interpreter, &[LIST_REWARDS], request);
    let output = timeout(limit, run(folder, interpreter, &words[1..])).await;
    let output = output.map_err(|_| ImportFailure::TimedOut(limit))?;
    let output = output.map_err(|error| ImportFailure::NoPython {
        interpreter: interpreter.to_owned(),
        reason: error.to_string(),
    })?;

    let Ok(mut description) = serde_json::from_str::<Description>(&output.line) else {
        let last = output.log.lines().next_back().unwrap_or_default();
        return Err(ImportFailure::Exited(last.to_owned()));
    };
    match description.failure.take() {
        Some(failure) => Err(failure.with_interpreter(interpreter)),
        None => Ok(description),
    }
}

struct Output {
    line: String,
    /// What the file has printed.
    log: String,
}

/// Waits for one line rather than for the end of the output, which the file's own child processes
/// may keep open. The process stays in this process group, so that Ctrl-C ends it too.
async fn run(folder: &Path, interpreter: &str, arguments: &[String]) -> io::Result<Output> {
    let mut log_file = tempfile::tempfile()?;
    let mut child = Command::from(process_in(folder, interpreter))
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log_file.try_clone()?)
        .kill_on_drop(true)
        .spawn()?;

    let mut line = String::new();
    if let Some(stdout) = child.stdout.take() {
        BufReader::new(stdout).read_line(&mut line).await?;
    }

    let mut log = Vec::new();
    log_file.rewind()?;
    log_file.read_to_end(&mut log)?;
    let log = String::from_utf8_lossy_owned(log);
    Ok(Output { line, log })
}
