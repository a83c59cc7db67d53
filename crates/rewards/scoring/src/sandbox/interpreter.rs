//! Finds the files of a Python interpreter, and has it compile the runner.

use std::{path::PathBuf, process::Stdio, time::Duration};

use serde::Deserialize;
use serde_json::json;
use tokio::{io::AsyncWriteExt as _, process::Command, time::timeout};

use super::error::{InspectError, InterpreterError};

const INSPECT: &str = include_str!("runner/inspect_interpreter.py");
/// Isolated mode would also hide the user's site packages, so only the working folder is removed.
const WITHOUT_WORKING_FOLDER: &str = "import sys; del sys.path[0]\n";
const MODULES: &[(&str, &str)] = &[
    ("analysis", include_str!("runner/analysis.py")),
    ("channel", include_str!("runner/channel.py")),
    ("containers", include_str!("runner/containers.py")),
    ("effects", include_str!("runner/effects.py")),
    ("folder", include_str!("runner/folder.py")),
    ("frames", include_str!("runner/frames.py")),
    ("functions", include_str!("runner/functions.py")),
    ("library", include_str!("runner/library.py")),
    ("limits", include_str!("runner/limits.py")),
    ("main", include_str!("runner/main.py")),
    ("names", include_str!("runner/names.py")),
    ("objects", include_str!("runner/objects.py")),
    ("peer", include_str!("runner/peer.py")),
    ("program", include_str!("runner/program.py")),
    ("proxies", include_str!("runner/proxies.py")),
    ("remote", include_str!("runner/remote.py")),
    ("results", include_str!("runner/results.py")),
    ("solution", include_str!("runner/solution.py")),
    ("stdio", include_str!("runner/stdio.py")),
    ("suite", include_str!("runner/suite.py")),
    ("syntax", include_str!("runner/syntax.py")),
    ("values", include_str!("runner/values.py")),
    ("with_pytest", include_str!("runner/with_pytest.py")),
    ("with_unittest", include_str!("runner/with_unittest.py")),
];
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Deserialize)]
pub(crate) struct Interpreter {
    /// The real program, behind any shim or virtual environment.
    pub(crate) executable: PathBuf,
    /// The folders of the standard library and of the installed packages.
    pub(crate) module_path: Vec<PathBuf>,
    /// The absolute folders of `LD_LIBRARY_PATH`.
    pub(crate) library_path: Vec<PathBuf>,
    /// The shared libraries and time zones that the installation may need.
    pub(crate) files: Vec<PathBuf>,
    /// The compiled modules of the runner, so that no sandbox has to compile them.
    #[serde(skip)]
    pub(crate) runner: Vec<u8>,
}

impl Interpreter {
    pub(crate) async fn find(command: &str) -> Result<Self, InterpreterError> {
        Self::describe(command)
            .await
            .map_err(|source| InterpreterError {
                command: command.to_owned(),
                source,
            })
    }

    async fn describe(command: &str) -> Result<Self, InspectError> {
        let output = timeout(TIMEOUT, inspect(command)).await;
        let output = output.map_err(|_| InspectError::Silent)??;
        let Some(end) = output.stdout.iter().position(|byte| *byte == b'\n') else {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return Err(InspectError::NoOutput { stderr });
        };

        let about: Self = serde_json::from_slice(&output.stdout[..end])?;
        Ok(Self {
            runner: output.stdout[end + 1..].to_vec(),
            ..about
        })
    }
}

async fn inspect(command: &str) -> std::io::Result<std::process::Output> {
    let mut child = Command::new(command)
        .args(["-E", "-c", &format!("{WITHOUT_WORKING_FOLDER}{INSPECT}")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the interpreter has already ended, its error output says why.
        let _ = stdin.write_all(json!(MODULES).to_string().as_bytes()).await;
    }
    child.wait_with_output().await
}
