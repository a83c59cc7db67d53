//! Finds the files of a Python interpreter, and has it compile the runner.

use std::{path::PathBuf, process::Stdio, time::Duration};

use serde::Deserialize;
use serde_json::json;
use tokio::{io::AsyncWriteExt as _, process::Command, time::timeout};

const INSPECT: &str = include_str!("runner/inspect_interpreter.py");
/// Each module imports only earlier ones.
const MODULES: [(&str, &str); 9] = [
    ("channel", include_str!("runner/channel.py")),
    ("values", include_str!("runner/values.py")),
    ("limits", include_str!("runner/limits.py")),
    ("syntax", include_str!("runner/syntax.py")),
    ("program", include_str!("runner/program.py")),
    ("solution", include_str!("runner/solution.py")),
    ("remote", include_str!("runner/remote.py")),
    ("suite", include_str!("runner/suite.py")),
    ("main", include_str!("runner/main.py")),
];
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Deserialize)]
pub(crate) struct Interpreter {
    /// The real program, behind any shim or virtual environment.
    pub(crate) executable: PathBuf,
    /// The folders of the standard library and of the installed packages.
    pub(crate) module_path: Vec<PathBuf>,
    /// The folders in which the installation may have shared libraries.
    pub(crate) libraries: Vec<PathBuf>,
    /// The compiled modules of the runner. Compiling them would be a third of each start.
    #[serde(skip)]
    pub(crate) runner: Vec<u8>,
}

impl Interpreter {
    pub(crate) async fn find(command: &str) -> Result<Self, String> {
        let failed =
            |reason: String| format!("the Python interpreter {command} can't be used: {reason}");
        let output = timeout(TIMEOUT, inspect(command)).await;
        let output = output.map_err(|_| failed("it doesn't respond".to_owned()))?;
        let output = output.map_err(|error| failed(error.to_string()))?;
        let Some(end) = output.stdout.iter().position(|byte| *byte == b'\n') else {
            return Err(failed(
                String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            ));
        };
        let about: Self = serde_json::from_slice(&output.stdout[..end])
            .map_err(|error| failed(error.to_string()))?;
        Ok(Self {
            runner: output.stdout[end + 1..].to_vec(),
            ..about
        })
    }
}

async fn inspect(command: &str) -> std::io::Result<std::process::Output> {
    let mut child = Command::new(command)
        .args(["-I", "-c", INSPECT])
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
