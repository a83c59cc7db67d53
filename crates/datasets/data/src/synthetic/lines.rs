//! Append-only JSON Lines files that stay usable if the process is killed.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
};

use serde::de::DeserializeOwned;

use super::FileError;

#[derive(Debug)]
pub(crate) struct LineFile {
    path: PathBuf,
    file: File,
}

impl LineFile {
    /// Opens or creates the file with an exclusive lock, and returns the lines that parse.
    pub(crate) fn open<T: DeserializeOwned>(path: &Path) -> Result<(Self, Vec<T>), FileError> {
        let failed = FileError::io(path);
        let file = File::options().create(true).append(true).open(path);
        let file = file.map_err(&failed)?;
        if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
            return Err(FileError::InUse(path.to_owned()));
        }
        let bytes = fs::read(path).map_err(&failed)?;
        // An editor or a killed process may have left the last line without a newline.
        if bytes.last().is_some_and(|last| *last != b'\n') {
            (&file).write_all(b"\n").map_err(&failed)?;
        }
        let lines = bytes.split(|byte| *byte == b'\n');
        let lines = lines.filter_map(|line| serde_json::from_slice(line).ok());
        Ok((
            Self {
                path: path.to_owned(),
                file,
            },
            lines.collect(),
        ))
    }

    pub(crate) fn append(&self, line: &serde_json::Value) -> Result<(), FileError> {
        let written = (&self.file).write_all(format!("{line}\n").as_bytes());
        written.map_err(FileError::io(&self.path))
    }
}
