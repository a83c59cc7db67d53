//! Notices when the file of a reward program or of the environment is edited while a run goes on.

use std::{path::PathBuf, sync::Arc};

use tina_base::{
    digest::{hex, sha256},
    threads::run_blocking,
};
use tina_config::RunConfig;
use tokio::sync::Mutex;

use super::snapshot::{CodeFile, ProgramSnapshot, modified, read};

/// The files that haven't been reported as changed yet. Clones share them.
#[derive(Clone, Debug)]
pub struct ProgramWatch(Arc<Mutex<WatchedFiles>>);

#[derive(Debug)]
struct WatchedFiles {
    code: Vec<CodeFile>,
    data: Vec<CodeFile>,
}

impl ProgramWatch {
    pub fn new(snapshot: &ProgramSnapshot) -> Self {
        Self(Arc::new(Mutex::new(WatchedFiles {
            code: snapshot.code.clone(),
            data: snapshot.data.clone(),
        })))
    }

    /// Returns one warning for each file, when its content first differs from what it was.
    pub async fn take_warnings(&self) -> Vec<String> {
        // A file system that hangs mustn't get another thread with each step.
        let Ok(mut files) = self.0.clone().try_lock_owned() else {
            return Vec::new();
        };
        if files.code.is_empty() && files.data.is_empty() {
            return Vec::new();
        }

        let comparing = run_blocking(move || {
            let code = files.code.extract_if(.., |file| has_changed(file));
            let mut warnings = Vec::from_iter(code.map(|file| warning(&file)));
            let data = files.data.extract_if(.., |file| has_changed(file));
            warnings.extend(data.map(|file| data_warning(&file)));
            warnings
        });
        comparing.await.unwrap_or_default()
    }
}

/// Where a program runs, and which of its files must not change while it does.
#[derive(Clone, Debug, Default)]
pub struct ProgramFiles {
    pub(crate) working_folder: PathBuf,
    guarded: Arc<[CodeFile]>,
}

impl ProgramFiles {
    /// `key` is the config key of the program's command.
    pub fn new(config: &RunConfig, snapshot: &ProgramSnapshot, key: &str) -> Self {
        let own = snapshot.code.iter().filter(|file| file.key == key);
        Self {
            working_folder: config.working_folder.clone(),
            guarded: own.cloned().collect(),
        }
    }

    pub fn unguarded(config: &RunConfig) -> Self {
        Self::new(config, &ProgramSnapshot::default(), "")
    }

    /// Names a file that differs from the snapshot.
    pub(super) async fn first_edited(&self) -> Option<String> {
        if self.guarded.is_empty() {
            return None;
        }
        let files = self.guarded.clone();
        let comparing = run_blocking(move || {
            let edited = files.iter().find(|file| has_changed(file))?;
            Some(edited.entry.clone())
        });
        comparing.await.ok()?
    }
}

/// The file is hashed again only if its time has changed.
fn has_changed(file: &CodeFile) -> bool {
    // An editor may remove the file for a moment while it saves it.
    let Some(modified) = modified(&file.path) else {
        return false;
    };
    if file.modified == Some(modified) {
        return false;
    }
    read(&file.path).is_some_and(|content| hex(&sha256(&content)) != file.digest)
}

fn warning(file: &CodeFile) -> String {
    // Tina loads Python functions itself, but can't control what a command reads.
    let effect = if file.key.ends_with("command") {
        "Its processes aren't restarted, but get the new code if they first import it from now on. To have one version"
    } else {
        "The run keeps the code that it has loaded. To use the new code"
    };
    format!(
        "the program file {} has changed. {effect}, run `tina control reload`",
        file.entry
    )
}

fn data_warning(file: &CodeFile) -> String {
    format!(
        "the data file {} has changed, and the program's processes may have either version. To score with the \
         new one, and to choose `best` by it, run `tina control reload`",
        file.entry
    )
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File},
        time::SystemTime,
    };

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
        let watch = ProgramWatch::new(&ProgramSnapshot::take(&config));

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
            external.contains("b.sh (reward.1.command) has changed. Its processes"),
            "{external}"
        );

        write("a.py", "newer", 4);
        assert_eq!(watch.take_warnings().await, [""; 0]);
    }
}
