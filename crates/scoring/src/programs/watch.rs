//! Notices when the file of a reward program or of the environment is edited while a run goes on.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use tina_config::{RunConfig, is_script};

use super::digests::digest;

/// The files that haven't been reported as changed yet.
#[derive(Debug)]
pub struct ProgramWatch(Vec<WatchedFile>);

#[derive(Debug)]
struct WatchedFile {
    /// The config key that names the file.
    key: String,
    path: PathBuf,
    digest: String,
    /// The file is hashed again only if this changes.
    modified: Option<SystemTime>,
}

impl ProgramWatch {
    pub fn new(config: &RunConfig) -> Self {
        let mut files = Vec::new();
        for (key, path) in config.program_files() {
            // A command may also name a file that the program itself writes, such as its log.
            if !is_code(&path) {
                continue;
            }
            let modified = fs::metadata(&path).and_then(|file| file.modified()).ok();
            if let Some(digest) = digest(&path) {
                files.push(WatchedFile {
                    key,
                    path,
                    digest,
                    modified,
                });
            }
        }
        Self(files)
    }

    /// Returns one warning for each file, when its content first differs from what it was.
    pub fn take_warnings(&mut self) -> Vec<String> {
        let changed = self.0.extract_if(.., WatchedFile::has_changed);
        changed.map(|file| file.warning()).collect()
    }
}

impl WatchedFile {
    fn has_changed(&mut self) -> bool {
        // An editor may remove the file for a moment while it saves it.
        let Ok(modified) = fs::metadata(&self.path).and_then(|file| file.modified()) else {
            return false;
        };
        if self.modified.replace(modified) == Some(modified) {
            return false;
        }
        digest(&self.path).is_some_and(|digest| digest != self.digest)
    }

    fn warning(&self) -> String {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        // Tina loads Python functions itself, but can't control what a command reads.
        let effect = if self.key.ends_with("command") {
            "Processes that start from now on run the new code, and the others the old. To have one version"
        } else {
            "The run keeps the code that it started with. To use the new code"
        };
        format!(
            "the program file {name} ({}) has changed. {effect}, stop the run and resume it",
            self.key
        )
    }
}

fn is_code(path: &Path) -> bool {
    let is_executable = |file: fs::Metadata| file.permissions().mode() & 0o111 != 0;
    is_script(path) || fs::metadata(path).is_ok_and(is_executable)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn an_edit_is_reported_once_and_a_touch_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str, seconds: u64| {
            let path = folder.path().join(name);
            fs::write(&path, text).unwrap();
            let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
            File::open(path).unwrap().set_modified(time).unwrap();
        };
        write("a.py", "old", 1);
        write("b.sh", "old", 1);
        write("log", "", 1);
        let text = format!(
            "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
             reward = [{{kind = 'python', path = '{0}/a.py'}}, {{kind = 'external', command = ['sh', '{0}/b.sh', '{0}/log']}}]",
            folder.path().display()
        );
        let config = RunConfig::parse(&text, "test", folder.path(), &[], |_, _| ()).unwrap();
        let mut watch = ProgramWatch::new(&config);

        write("a.py", "old", 2);
        write("log", "a line", 2);
        assert_eq!(watch.take_warnings(), [""; 0]);

        write("a.py", "new", 3);
        write("b.sh", "new", 3);
        let [python, external] = watch.take_warnings().try_into().unwrap();
        assert!(
            python.contains("a.py (reward.0.path) has changed. The run keeps"),
            "{python}"
        );
        assert!(
            external.contains("b.sh (reward.1.command) has changed. Processes"),
            "{external}"
        );

        write("a.py", "newer", 4);
        assert_eq!(watch.take_warnings(), [""; 0]);
    }
}
