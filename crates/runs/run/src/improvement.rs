//! What `tina improve` keeps in a run's folder: its adapters, `adapters/improved-N/`, and its
//! progress while it runs.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use serde_json::{Map, Value, json};
use tina_base::{
    atomic_file::replace_file,
    digest::{hex, sha256},
};

use crate::{
    atomic::replace_folder,
    folder::{ADAPTERS, CORRECTIONS_FILE, IMPROVEMENT_REPORT_FILE},
    links::{self, LINKS, point},
};

const PREFIX: &str = "improved-";
const PROGRESS_FILE: &str = ".improving";
/// The field of the stored report that says which adapter and corrections it is about.
const BASIS: &str = "basis";

/// The file in which `tina improve` records where the `best` and `latest` symlinks pointed before,
/// one target per line, so that the change can be undone.
const REPLACED: &str = "replaced.txt";

/// Saves these files as adapter `improved-N`, points `best` and `latest` to it, and returns its
/// name. Names are never reused, so that an undone improvement can still be selected.
pub fn adopt_improvement(folder: &Path, files: &[(&str, &[u8])]) -> io::Result<String> {
    links::restore(folder)?;
    let mut names = (1..).map(|number| format!("{PREFIX}{number}"));
    let name = names
        .find(|name| !folder.join(name).exists())
        .unwrap_or_default();
    let mut replaced = String::new();
    for link in LINKS {
        replaced += &format!("{}\n", links::target(folder, link)?);
    }
    let files = [files, &[(REPLACED, replaced.as_bytes())]].concat();
    replace_folder(&folder.join(&name), &files)?;
    for link in LINKS {
        point(folder, link, &name)?;
    }
    Ok(name)
}

/// Undoes the last `tina improve` by pointing the `best` and `latest` symlinks back to their
/// previous adapters. Returns the name of the restored best adapter.
pub fn undo_improvement(folder: &Path) -> io::Result<String> {
    links::restore(folder)?;
    let replaced = match fs::read_to_string(folder.join("best").join(REPLACED)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(io::Error::other(
                "there is nothing to undo: the best adapter is one of the run's own steps",
            ));
        }
        replaced => replaced?,
    };
    let names: Vec<&str> = replaced.lines().collect();
    if let Some(gone) = names.iter().find(|name| !folder.join(name).is_dir()) {
        return Err(io::Error::other(format!(
            "the improvement can't be undone, because the previous adapter {gone} has been deleted"
        )));
    }
    // The undo information is found through `best`, so update that link last.
    for (link, name) in LINKS.iter().zip(&names).rev() {
        point(folder, link, name)?;
    }
    Ok(names.first().copied().unwrap_or_default().to_owned())
}

/// Returns the name of the improved adapter that is the run's `best`, if there is one. `folder` is
/// the run's adapter directory.
pub fn current_improvement(folder: &Path) -> Option<String> {
    links::target(folder, "best")
        .ok()
        .filter(|name| is_improvement(name))
}

/// Returns whether this is the name of an adapter that `tina improve` has made.
pub fn is_improvement(name: &str) -> bool {
    name.starts_with(PREFIX)
}

/// Keeps the JSON report of `tina improve`, so that the dashboard can show it later.
pub fn save_report(run_dir: &Path, json: &str) -> io::Result<()> {
    let mut report: Map<String, Value> = serde_json::from_str(json)?;
    report.insert(BASIS.to_owned(), basis(run_dir));
    let report = Value::Object(report);
    replace_file(
        &run_dir.join(IMPROVEMENT_REPORT_FILE),
        format!("{report}\n"),
    )
}

/// Returns the last report, unless the corrections have changed since, or `best` has moved, as it does
/// when the run is resumed.
pub fn last_report(run_dir: &Path) -> Option<Value> {
    let json = fs::read(run_dir.join(IMPROVEMENT_REPORT_FILE)).ok()?;
    let mut report: Map<String, Value> = serde_json::from_slice(&json).ok()?;
    let is_current = report.remove(BASIS)? == basis(run_dir);
    is_current.then_some(Value::Object(report))
}

fn basis(run_dir: &Path) -> Value {
    let best = links::target(&run_dir.join(ADAPTERS), "best").ok();
    let corrections = fs::read(run_dir.join(CORRECTIONS_FILE)).unwrap_or_default();
    let digest = hex(&sha256(&corrections));
    json!({"best": best, "corrections": digest})
}

/// Publishes the progress of `tina improve` to other processes, such as the dashboard's server.
/// The file is locked while the command runs, so that the leftover of a killed one isn't shown.
#[derive(Debug)]
pub struct ImproveProgress {
    file: File,
    path: PathBuf,
}

impl ImproveProgress {
    /// Starts publishing. The caller must hold the run folder's lock.
    pub fn start(run_dir: &Path) -> io::Result<Self> {
        let path = run_dir.join(PROGRESS_FILE);
        let file = File::create(&path)?;
        file.lock()?;
        Ok(Self { file, path })
    }

    /// Replaces the published line. Errors are ignored, because they must not stop training.
    pub fn set(&self, line: &str) {
        // Readers stop at the newline, so the rest of an earlier, longer line can stay.
        let _ = self.file.write_all_at(format!("{line}\n").as_bytes(), 0);
    }

    /// Returns the line that a running `tina improve` has published, or `None` if none is running.
    pub fn read(run_dir: &Path) -> Option<String> {
        let mut file = File::open(run_dir.join(PROGRESS_FILE)).ok()?;
        if !matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            return None;
        }
        let mut text = String::new();
        file.read_to_string(&mut text).ok()?;
        text.lines().next().map(str::to_owned)
    }
}

impl Drop for ImproveProgress {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path); // A file that stays is unlocked, and so is ignored.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_only_shown_while_its_writer_lives() {
        let folder = tempfile::tempdir().unwrap();
        let progress = ImproveProgress::start(folder.path()).unwrap();
        progress.set("a long first line");
        progress.set("step 2");
        assert_eq!(ImproveProgress::read(folder.path()).unwrap(), "step 2");
        drop(progress);
        assert_eq!(ImproveProgress::read(folder.path()), None);

        fs::write(folder.path().join(PROGRESS_FILE), "killed at step 3\n").unwrap();
        assert_eq!(ImproveProgress::read(folder.path()), None);
    }

    #[test]
    fn a_report_is_only_shown_until_the_corrections_change() {
        let folder = tempfile::tempdir().unwrap();
        let report = json!({"adapter": null, "message": "unchanged"});
        save_report(folder.path(), &report.to_string()).unwrap();
        assert_eq!(last_report(folder.path()), Some(report));

        fs::write(folder.path().join(CORRECTIONS_FILE), "{}").unwrap();
        assert_eq!(last_report(folder.path()), None);
    }
}
