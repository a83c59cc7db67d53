//! Notices when the file of a reward program or of the environment is edited while a run goes on.

use std::sync::Arc;

use tina_base::threads::run_blocking;
use tokio::sync::Mutex;

use super::digests::{HashedFile, ProgramDigests, digest, entry_name, modified};

/// The files that haven't been reported as changed yet. Clones share them.
#[derive(Clone, Debug)]
pub struct ProgramWatch(Arc<Mutex<Vec<HashedFile>>>);

impl ProgramWatch {
    pub fn new(digests: &ProgramDigests) -> Self {
        Self(Arc::new(Mutex::new(digests.code.clone())))
    }

    /// Returns one warning for each file, when its content first differs from what it was.
    pub async fn take_warnings(&self) -> Vec<String> {
        // A file system that hangs mustn't get another thread with each step.
        let Ok(mut files) = self.0.clone().try_lock_owned() else {
            return Vec::new();
        };
        if files.is_empty() {
            return Vec::new();
        }

        let comparing = run_blocking(move || {
            let changed = files.extract_if(.., has_changed);
            changed.map(|file| warning(&file)).collect()
        });
        comparing.await.unwrap_or_default()
    }
}

/// The file is hashed again only if its time has changed.
fn has_changed(file: &mut HashedFile) -> bool {
    // An editor may remove the file for a moment while it saves it.
    let Some(modified) = modified(&file.path) else {
        return false;
    };
    if file.modified.replace(modified) == Some(modified) {
        return false;
    }
    digest(&file.path).is_some_and(|digest| digest != file.digest)
}

fn warning(file: &HashedFile) -> String {
    // Tina loads Python functions itself, but can't control what a command reads.
    let effect = if file.key.ends_with("command") {
        "Processes that start from now on run the new code, and the others the old. To have one version"
    } else {
        "The run keeps the code that it has loaded. To use the new code"
    };
    format!(
        "the program file {} has changed. {effect}, run `tina control reload`",
        entry_name(&file.key, &file.path)
    )
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File},
        time::SystemTime,
    };

    use tina_config::RunConfig;

    use super::*;

    #[tokio::test]
    async fn an_edit_is_reported_once_and_a_touch_not_at_all() {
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
        let watch = ProgramWatch::new(&ProgramDigests::compute(&config));

        write("a.py", "old", 2);
        write("log", "a line", 2);
        assert_eq!(watch.take_warnings().await, [""; 0]);

        write("a.py", "new", 3);
        write("b.sh", "new", 3);
        let [python, external] = watch.take_warnings().await.try_into().unwrap();
        assert!(
            python.contains("a.py (reward.0.path) has changed. The run keeps"),
            "{python}"
        );
        assert!(
            external.contains("b.sh (reward.1.command) has changed. Processes"),
            "{external}"
        );

        write("a.py", "newer", 4);
        assert_eq!(watch.take_warnings().await, [""; 0]);
    }
}
