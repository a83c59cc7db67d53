//! The manifest of a snapshot, which lists its files and their blobs.

use std::{
    collections::BTreeMap,
    path::{Component, Path},
};

use serde::{Deserialize, Serialize};

/// The version of the manifest format. A manifest with another version is rejected.
const FORMAT: u32 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    format: u32,
    /// The run's unique id.
    pub run_id: String,
    /// The number of completed training steps.
    pub step: u64,
    /// The name of the coordinator that saved the snapshot.
    pub writer: String,
    pub(crate) files: Vec<ManifestFile>,
    /// Maps each symbolic link to its target.
    pub(crate) links: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ManifestFile {
    /// The file's path, relative to the run's folder.
    pub(crate) path: String,
    pub(crate) size: u64,
    /// The blobs that make up the file, in order.
    pub(crate) parts: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("manifest format {0} is not supported by this version of Tina")]
    UnknownFormat(u32),
    #[error("the snapshot's path {0:?} points outside the run's folder")]
    EscapingPath(String),
}

impl Manifest {
    pub(crate) fn new(run_id: &str, step: u64, writer: &str) -> Self {
        Self {
            format: FORMAT,
            run_id: run_id.to_owned(),
            step,
            writer: writer.to_owned(),
            files: Vec::new(),
            links: BTreeMap::new(),
        }
    }

    pub fn bytes(&self) -> u64 {
        let sizes = self.files.iter().map(|file| file.size);
        sizes.fold(0, u64::saturating_add)
    }

    /// Returns the target of the symbolic link at `path`.
    pub fn link(&self, path: &str) -> Option<&str> {
        self.links.get(path).map(String::as_str)
    }

    /// Parses and validates a manifest.
    pub fn read(json: &[u8]) -> Result<Self, ManifestError> {
        let read: Self = serde_json::from_slice(json)?;
        if read.format != FORMAT {
            return Err(ManifestError::UnknownFormat(read.format));
        }
        // Paths must not escape the run's folder.
        let files = read.files.iter().map(|file| &file.path);
        let mut paths = files.chain(read.links.iter().flat_map(|(link, to)| [link, to]));
        if let Some(path) = paths.find(|path| !is_below(path)) {
            return Err(ManifestError::EscapingPath(path.clone()));
        }
        drop(paths);
        Ok(read)
    }
}

fn is_below(path: &str) -> bool {
    let mut parts = Path::new(path).components();
    !path.is_empty() && parts.all(|part| matches!(part, Component::Normal(_)))
}
