//! Asks `list_imports.py` which of the user's modules a program imports, and which data files it reads.

use std::{
    io::{self, Read as _, Seek as _},
    path::{Path, PathBuf},
    process::Stdio,
    thread,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tina_config::RunConfig;
use tina_reward::RewardKind;

use super::{PINNED_SOURCES, REWARD_SOURCE, command_of};
use crate::{advantage, programs::process_in};

const PATH_VALUES: [&str; 2] = ["path_values", include_str!("path_values.py")];
const DATA_FILES: [&str; 2] = ["data_files", include_str!("data_files.py")];
const LIST_IMPORTS: [&str; 2] = ["list_imports", include_str!("list_imports.py")];
/// A framework that is installed as editable has thousands of files to parse.
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Python code that a config names.
#[derive(Debug, Serialize)]
pub(crate) struct EntryPoint {
    /// The config key that names it.
    pub(crate) key: String,
    #[serde(skip)]
    pub(crate) interpreter: String,
    /// The file, relative to the working folder. It is empty if `module` is set.
    pub(crate) path: String,
    /// The argument of `python -m`.
    module: Option<String>,
    /// The function that Tina calls. A command runs its whole file.
    function: Option<String>,
    kwargs: Value,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Imports {
    /// The SHA-256 of the entry point's file, as it was parsed.
    pub(crate) file_digest: Option<String>,
    /// A digest of the part of that file which the function can reach.
    pub(crate) used_digest: Option<String>,
    pub(crate) modules: Vec<Module>,
    pub(crate) data: Vec<DataFiles>,
}

/// A data file, or all those that a program chooses from.
#[derive(Debug, Deserialize)]
pub(crate) struct DataFiles {
    /// Such as `words.txt` or `rules/*.json`.
    pub(crate) name: String,
    pub(crate) paths: Vec<PathBuf>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Module {
    /// Such as `grading/rules.py`.
    pub(crate) name: String,
    pub(crate) path: PathBuf,
}

impl EntryPoint {
    pub(crate) fn all(config: &RunConfig) -> Vec<Self> {
        let mut all = Vec::new();
        for (at, reward) in config.reward.iter().enumerate() {
            match &reward.kind {
                RewardKind::Python(python) => all.push(Self {
                    interpreter: python.interpreter.clone(),
                    function: Some(python.function.clone()),
                    kwargs: json!(python.kwargs.0),
                    ..Self::file(&format!("reward.{at}.path"), &python.path)
                }),
                RewardKind::External(program) => {
                    let key = format!("reward.{at}.command");
                    all.extend(Self::in_command(&key, &program.command));
                }
                _ => {}
            }
        }

        let environment = &config.environment.command;
        all.extend(Self::in_command("environment.command", environment));
        if let Some(path) = &config.algorithm.advantage_path {
            all.push(Self {
                function: Some("compute_advantages".to_owned()),
                ..Self::file(advantage::KEY, path)
            });
        }
        all
    }

    fn file(key: &str, path: &str) -> Self {
        Self {
            key: key.to_owned(),
            interpreter: "python3".to_owned(),
            path: path.to_owned(),
            module: None,
            function: None,
            kwargs: json!({}),
        }
    }

    /// Finds the script of a command such as `uv run game.py`, or the module of `python -m game`.
    fn in_command(key: &str, command: &[String]) -> Option<Self> {
        let is_python = |word: &String| {
            let name = Path::new(word).file_name().unwrap_or_default();
            name.to_string_lossy().starts_with("python") && !word.ends_with(".py")
        };
        let at = command
            .iter()
            .position(|word| word.ends_with(".py") || word == "-m")?;

        let mut entry = Self::file(key, &command[at]);
        if command[at] == "-m" {
            command[..at].iter().find(|word| is_python(word))?;
            entry.path.clear();
            entry.module = Some(command.get(at + 1)?.clone());
        }
        if is_python(&command[0]) {
            entry.interpreter.clone_from(&command[0]);
        }
        Some(entry)
    }
}

/// Returns a result for each of `entries`, or `None` for one that can't be parsed. They must have the same
/// interpreter. This function blocks.
pub(crate) fn find(entries: &[EntryPoint], folder: &Path) -> io::Result<Vec<Option<Imports>>> {
    let Some(first) = entries.first() else {
        return Ok(Vec::new());
    };
    let modules = [
        PINNED_SOURCES,
        REWARD_SOURCE,
        PATH_VALUES,
        DATA_FILES,
        LIST_IMPORTS,
    ];
    let words = command_of(&first.interpreter, &modules, &json!(entries));

    // A pipe would fill up while this waits for the process.
    let mut output = tempfile::tempfile()?;
    let mut child = process_in(folder, &first.interpreter)
        .args(&words[1..])
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(Stdio::null())
        .spawn()?;
    let started = Instant::now();
    while child.try_wait()?.is_none() {
        if started.elapsed() > TIMEOUT {
            child.kill()?;
            child.wait()?;
            return Err(io::ErrorKind::TimedOut.into());
        }
        thread::sleep(POLL_INTERVAL);
    }

    let mut text = String::new();
    output.rewind()?;
    output.read_to_string(&mut text)?;
    let result = text.lines().next_back().unwrap_or_default();
    serde_json::from_str(result).map_err(|_| io::Error::other("it exited without a result"))
}
