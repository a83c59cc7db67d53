//! Repeats the command line of this process, for messages that tell the user what to run next.

use tina_base::shell;

/// Returns the name by which this program was invoked.
pub(crate) fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "tina".to_owned())
}

/// Returns the command line that resumes this run.
pub(crate) fn resume_command() -> String {
    format!("{} --resume", same_command())
}

/// Returns this command line without `--resume`, `--resume-or-start` and `--overwrite`.
pub(crate) fn same_command() -> String {
    command_line(std::env::args().skip(1))
}

/// Like [`same_command`], but also without `option` and its value.
pub(crate) fn command_without(option: &str) -> String {
    let mut given = std::env::args().skip(1);
    let mut kept = Vec::new();
    while let Some(argument) = given.next() {
        if argument == option {
            given.next();
        } else if !argument.starts_with(&format!("{option}=")) {
            kept.push(argument);
        }
    }
    command_line(kept.into_iter())
}

fn command_line(given: impl Iterator<Item = String>) -> String {
    let begins = ["--resume", "--resume-or-start", "--overwrite"];
    let kept = given.filter(|arg| !begins.contains(&&**arg));
    let arguments: Vec<String> = kept.map(|arg| shell::argument(&arg)).collect();
    format!("{} {}", program(), arguments.join(" "))
}
