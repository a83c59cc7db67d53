//! Remembers the folder in which a run's programs ran. Their relative paths, imports and data files are
//! then the same for a command that is given in another folder.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use tina_config::RunConfig;

use crate::{
    folder::{FolderError, RunFolder, WORKING_FOLDER_FILE},
    upgrade,
};

#[derive(Serialize, Deserialize)]
struct Record {
    working_folder: PathBuf,
    /// The run's own folder at that time.
    run_folder: PathBuf,
}

/// Stores the working folder of a start, if the config has programs.
pub fn record(folder: &RunFolder, config: &RunConfig) -> Result<(), FolderError> {
    if !config.has_programs() {
        return Ok(());
    }
    let Ok(working_folder) = config.working_folder.join(".").canonicalize() else {
        return Ok(());
    };
    let record = Record {
        working_folder,
        run_folder: folder.path().to_owned(),
    };
    // JSON can't hold a path that isn't UTF-8.
    let json = serde_json::to_string(&record).unwrap_or_default();
    folder.replace(WORKING_FOLDER_FILE, &json)
}

/// Returns the working folder of the run in `run_dir`, unless that is the current folder or lacks the
/// run's programs. `stored` is the config that the run last started with.
pub fn find(run_dir: &Path, stored: &RunConfig) -> Option<PathBuf> {
    if !stored.has_programs() {
        return None;
    }
    let text = fs::read_to_string(run_dir.join(WORKING_FOLDER_FILE)).unwrap_or_default();
    let record: Option<Record> = serde_json::from_str(&text).ok();
    let depth = match &record {
        Some(record) => record.depth(),
        None => upgrade::working_folder::depth(stored),
    };

    // A project that was moved or copied along with its runs has its own programs.
    let run_dir = run_dir.canonicalize().ok()?;
    let project = depth.and_then(|depth| run_dir.ancestors().nth(depth));
    let project = project.filter(|folder| stored.relative_programs_in(folder) > Some(0));
    let recorded = record.map(|record| record.working_folder);
    let recorded =
        recorded.filter(|folder| folder.is_dir() && stored.relative_programs_in(folder).is_some());

    let folder = project.map(Path::to_owned).or(recorded)?;
    let current = env::current_dir().and_then(|folder| folder.canonicalize());
    (current.ok().as_ref() != Some(&folder)).then_some(folder)
}

impl Record {
    /// Returns how far below the working folder the run was.
    fn depth(&self) -> Option<usize> {
        let inner = self.run_folder.strip_prefix(&self.working_folder).ok()?;
        Some(inner.components().count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(keys: &str) -> RunConfig {
        let text = format!("run.name = 'r'\nmodel.source = 'hf:a/b'\n{keys}");
        RunConfig::from_toml(&text).unwrap()
    }

    #[test]
    fn a_copy_of_a_project_runs_its_own_module() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let [original, copy] = ["original", "copy"].map(|name| root.join(name));
        let record = Record {
            working_folder: original.clone(),
            run_folder: original.join("runs/r"),
        };
        let run_dir = copy.join("runs/r");
        fs::create_dir_all(&run_dir).unwrap();
        fs::create_dir_all(&original).unwrap();
        let json = serde_json::to_string(&record).unwrap();
        fs::write(run_dir.join(WORKING_FOLDER_FILE), json).unwrap();

        let stored = config("environment.command = ['python3', '-m', 'game']");
        assert_eq!(find(&run_dir, &stored), Some(original));
        fs::write(copy.join("game.py"), "").unwrap();
        assert_eq!(find(&run_dir, &stored), Some(copy));
    }
}
