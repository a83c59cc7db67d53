//! The child process of the PyTorch backend. It computes only the model, with transformers.
//! `crates/engine/model/src/torch/` makes a backend of its calls.
//!
//! - [`installed`] says whether the packages are there, without importing them.
//! - [`Process`] starts the programs in `runner/`, which are part of the binary, and calls them.
//!   `runner/calls.py` lists the calls.

mod process;

use std::process::{Command, Stdio};

pub use process::{Handle, Process, Reply};
use tina_base::device::{PYTHON_VARIABLE, python};

/// The environment variable that lets the Python code of a model run, if it is 1. It isn't a config
/// key, because a coordinator must not decide which code runs on a worker's machine.
pub const TRUST_VARIABLE: &str = "TINA_TRUST_REMOTE_CODE";
/// The program that describes a model. A cached description is valid only as long as this is the same.
pub const DESCRIPTION_SOURCE: &str = include_str!("runner/loading.py");
const PACKAGES: [&str; 3] = ["torch", "transformers", "peft"];

#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the PyTorch backend is not installed ({0}): run `pip install torch transformers peft`, or set \
         {PYTHON_VARIABLE} to a Python that has them"
    )]
    NotInstalled(String),
    #[error("PyTorch: {0}")]
    Failed(String),
    #[error(
        "PyTorch is out of memory ({0}). Stop other programs that use the device, or use a smaller model, \
         shorter completions (sampling.max_tokens) or a smaller batch (rollout.slots)"
    )]
    OutOfMemory(String),
    #[error("the PyTorch process has ended: {0}")]
    Ended(String),
}

/// Returns the versions of the packages, such as `torch 2.16.0, transformers 5.27.1, peft 0.22.0`.
pub fn installed() -> Result<String, Error> {
    let mut command = Command::new(python());
    command
        .args(["-c", include_str!("runner/installed.py")])
        .args(PACKAGES);
    let output = command.stdin(Stdio::null()).output();
    let output =
        output.map_err(|error| Error::NotInstalled(format!("Python can't be started: {error}")))?;
    let versions: Vec<(String, Option<String>)> = serde_json::from_slice(&output.stdout)
        .map_err(|_| Error::NotInstalled("it needs Python 3.10 or later".to_owned()))?;
    let mut found = Vec::new();
    for (package, version) in versions {
        let version = version
            .ok_or_else(|| Error::NotInstalled(format!("Python has no package {package}")))?;
        found.push(format!("{package} {version}"));
    }
    Ok(found.join(", "))
}
