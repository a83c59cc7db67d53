//! Tina's Python code for `python` rewards. A run, `tina init` and `tina check` load a file with the
//! same modules:
//!
//! - `call_function.py` imports the file, and calls its function for a run.
//! - `reward_signature.py` tells how a callable wants to be called, and `reward_source.py` reads the
//!   file's syntax tree.
//! - `list_imports.py` finds the user's modules for `imports`, and `pinned_sources.py` gives every process
//!   the same version of them.
//! - `data_files.py` finds the files that those read, by the paths that `path_values.py` works out.
//! - `list_rewards.py` describes the file for [`inspection`].

pub(crate) mod imports;
pub mod inspection;

use serde_json::{Value, json};
use tina_reply::turn::{PLAIN_REPLY, REPLY_TOKENS};
use tina_reward::{Python, RequestScope};

const BOOTSTRAP: &str = include_str!("python/bootstrap_rewards.py");
pub(crate) const PINNED_SOURCES: [&str; 2] =
    ["pinned_sources", include_str!("python/pinned_sources.py")];
const REWARD_SOURCE: [&str; 2] = ["reward_source", include_str!("python/reward_source.py")];
/// The names and sources of the modules, in the order of their imports.
const MODULES: [[&str; 2]; 4] = [
    PINNED_SOURCES,
    REWARD_SOURCE,
    [
        "reward_signature",
        include_str!("python/reward_signature.py"),
    ],
    ["call_function", include_str!("python/call_function.py")],
];

/// The advice for a function that would give every completion its lowest score, and raise nothing.
pub(crate) const LACKS_PROMPT: &str = "looks for the start of the model's turn, as in early versions of verl, \
    but solution_str is only the completion. If it expects the prompt before it, set with_prompt = true";

/// Returns the command that runs the last of Tina's modules and `more_modules` with `argument`.
pub(crate) fn command(
    interpreter: &str,
    more_modules: &[[&str; 2]],
    argument: &Value,
) -> Vec<String> {
    command_of(interpreter, &[&MODULES, more_modules].concat(), argument)
}

/// Returns the command that runs the last of `modules` with `argument`.
pub(crate) fn command_of(
    interpreter: &str,
    modules: &[[&str; 2]],
    argument: &Value,
) -> Vec<String> {
    let modules = modules.iter().flatten().copied();
    let words = [interpreter, "-u", "-c", BOOTSTRAP].into_iter();
    let mut command: Vec<String> = words.chain(modules).map(str::to_owned).collect();
    command.push(argument.to_string());
    command
}

/// Returns the keys with which `call_function.py` loads a reward's function.
pub(crate) fn keys(python: &Python) -> Value {
    json!({
        "path": python.path,
        "function": python.function,
        "kwargs": python.kwargs.0,
        "with_prompt": python.with_prompt,
        "ground_truth_after": python.ground_truth_after,
        "per": python.per.map(RequestScope::as_str),
        "conversational": python.conversational,
        "turn_markers": turn_markers(),
    })
}

fn turn_markers() -> Vec<&'static str> {
    REPLY_TOKENS.into_iter().chain([PLAIN_REPLY]).collect()
}
