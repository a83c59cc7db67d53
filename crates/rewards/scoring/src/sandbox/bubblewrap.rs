//! Builds the command that isolates an interpreter with bubblewrap.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{process::Command, time::timeout};

use crate::sandbox::interpreter::Interpreter;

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
const DEVICES: [&str; 4] = ["/dev/null", "/dev/zero", "/dev/random", "/dev/urandom"];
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

        mount_interpreter(&mut command, interpreter);
        for device in DEVICES {
            command.args(["--dev-bind", device, device]);
        }
        // The loader reads this link to resolve `$ORIGIN`, through which a relocatable Python finds
        // its library. The real /proc would show the machine, and containers forbid mounting it.
        command
            .arg("--symlink")
            .arg(&interpreter.executable)
            .arg("/proc/self/exe");
        command
            .args(["--remount-ro", "/", "--chdir", "/tmp"])
            .arg(&interpreter.executable);
        command
    }
}

fn mount_interpreter(command: &mut Command, interpreter: &Interpreter) {
    let own = interpreter.files.iter().chain(&interpreter.module_path);
    let mut paths: Vec<&Path> = own
        .chain([&interpreter.executable])
        .map(AsRef::as_ref)
        .collect();
    paths.extend(SYSTEM_PATHS.map(Path::new));
    paths.sort();
    paths.dedup_by(|inner, outer| inner.starts_with(outer));

    // The folders on the way to an installation below /tmp must be read-only too. Otherwise the
    // code could rename one, and put its own modules in their place.
    let mut parents: Vec<&Path> = paths
        .iter()
        .filter_map(|path| parent_in_tmp(path))
        .collect();
    parents.dedup();
    for parent in &parents {
        command.arg("--tmpfs").arg(parent);
    }
    for path in &paths {
        command.arg("--ro-bind-try").args([path, path]);
    }
    for parent in &parents {
        command.arg("--remount-ro").arg(parent);
    }
}

/// Returns the entry of /tmp that contains a path.
fn parent_in_tmp(path: &Path) -> Option<&Path> {
    let mut parents = path.ancestors().skip(1);
    parents.find(|parent| parent.parent() == Some(Path::new("/tmp")))
}

/// Whether the last line of a sandbox's error output is bubblewrap's own, from before it has tried
/// to start the interpreter.
pub(crate) fn is_refusal(error: &str) -> bool {
    error.starts_with("bwrap:") && !error.contains("execvp")
}
