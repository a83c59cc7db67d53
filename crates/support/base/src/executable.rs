//! Starts Tina's own binary again, for a role of a run, a member of a sweep or a subcommand.

use std::{env, io, os::unix::process::CommandExt as _, path::PathBuf, process::Command};

/// Linux keeps this link valid after the file has been replaced or deleted.
const RUNNING_BINARY: &str = "/proc/self/exe";

/// Returns a command for the binary that this process runs, even if a rebuild or an upgrade has
/// replaced it since. The new binary wouldn't do, because a run refuses other builds.
pub fn own_command() -> io::Result<Command> {
    let path = env::current_exe()?;
    let former = path
        .to_str()
        .and_then(|path| path.strip_suffix(" (deleted)"));
    let Some(former) = former.map(PathBuf::from) else {
        return Ok(Command::new(path));
    };

    let mut command = Command::new(RUNNING_BINARY);
    command.arg0(former);
    Ok(command)
}
