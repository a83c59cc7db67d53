//! Builds the command that isolates an interpreter with bubblewrap.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{process::Command, time::timeout};

use crate::interpreter::Interpreter;

const PROGRAM: &str = "bwrap";
/// The size of the only writable folder, which is in memory.
const TMP_BYTES: &str = "67108864";
/// The system's shared libraries. The rest of `/usr` is left out, because containers often keep
/// the user's project there.
const SYSTEM_PATHS: [&str; 7] = [
    "/lib",
    "/lib64",
    "/usr/lib",
    "/usr/lib64",
    "/usr/share/zoneinfo",
    "/etc/alternatives",
    "/etc/ld.so.cache",
];
const DEVICES: [&str; 3] = ["/dev/null", "/dev/zero", "/dev/urandom"];
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Bubblewrap {
    /// With a full path, the standard library starts a program without forking the coordinator.
    program: PathBuf,
    /// Older versions can't limit the size of a folder, so their sandboxes have no writable one.
    can_limit_folders: bool,
}

impl Bubblewrap {
    pub(crate) async fn find() -> Option<Self> {
        let folders = std::env::var_os("PATH")?;
        let mut candidates = std::env::split_paths(&folders).map(|folder| folder.join(PROGRAM));
        let program = candidates.find(|path| path.is_file())?;
        let mut command = Command::new(&program);
        let help = timeout(TIMEOUT, command.arg("--help").kill_on_drop(true).output());
        let help = help.await.ok()?.ok()?;
        Some(Self {
            program,
            can_limit_folders: String::from_utf8_lossy(&help.stdout).contains("--size"),
        })
    }

    /// Returns the command up to the interpreter's own arguments. The interpreter is process 1 of
    /// its namespace, so the code can't signal it, and all other processes end with it.
    pub(crate) fn command(&self, interpreter: &Interpreter) -> Command {
        let mut command = Command::new(&self.program);
        command.args([
            "--unshare-user",
            "--unshare-pid",
            "--unshare-net",
            "--unshare-ipc",
            "--unshare-uts",
        ]);
        command.args(["--uid", "65534", "--gid", "65534", "--cap-drop", "ALL"]);
        command.args(["--die-with-parent", "--new-session", "--as-pid-1"]);
        // This comes first, because the interpreter may be installed below /tmp.
        if self.can_limit_folders {
            command.args(["--size", TMP_BYTES, "--tmpfs", "/tmp"]);
        } else {
            command.args(["--dir", "/tmp"]);
        }
        let own = interpreter.libraries.iter().chain(&interpreter.module_path);
        let mut paths: Vec<&Path> = own
            .chain([&interpreter.executable])
            .map(AsRef::as_ref)
            .collect();
        paths.extend(SYSTEM_PATHS.map(Path::new));
        paths.sort();
        paths.dedup_by(|inner, outer| inner.starts_with(outer));
        for path in paths {
            command.arg("--ro-bind-try").args([path, path]);
        }
        for device in DEVICES {
            command.args(["--dev-bind", device, device]);
        }
        command
            .args(["--remount-ro", "/", "--chdir", "/tmp"])
            .arg(&interpreter.executable);
        command
    }
}
