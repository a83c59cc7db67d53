//! Append-only JSON Lines files that stay usable if the process is killed.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use serde::de::DeserializeOwned;

#[derive(Debug)]
pub(crate) struct LineFile {
    path: PathBuf,
    file: File,
}

impl LineFile {
    /// Opens or creates the file with an exclusive lock, and returns the lines that parse.
    pub(crate) fn open<T: DeserializeOwned>(path: &Path) -> Result<(Self, Vec<T>), String> {
        let failed = |error: io::Error| format!("{}: {error}", path.display());
        let file = File::options().create(true).append(true).open(path);
        let file = file.map_err(failed)?;
        if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
            return Err(format!("{} is in use by another process", path.display()));
        }
        let bytes = fs::read(path).map_err(failed)?;
        // An editor or a killed process may have left the last line without a newline.
        if bytes.last().is_some_and(|last| *last != b'\n') {
            (&file).write_all(b"\n").map_err(failed)?;
        }
        let lines = bytes.split(|byte| *byte == b'\n');
        let lines = lines.filter_map(|line| serde_json::from_slice(line).ok());
        let path = path.to_owned();
        Ok((Self { path, file }, lines.collect()))
    }

    pub(crate) fn append(&self, line: &serde_json::Value) -> Result<(), String> {
        let written = (&self.file).write_all(format!("{line}\n").as_bytes());
        written.map_err(|error| format!("{}: {error}", self.path.display()))
    }
}
