//! Which files a state has, and of which blobs.

use std::{
    collections::BTreeMap,
    path::{Component, Path},
};

use serde::{Deserialize, Serialize};

/// The version of this format. A manifest with another number is refused.
const FORMAT: u32 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    format: u32,
    /// The id that the run gave itself.
    pub run_id: String,
    /// How many steps are done.
    pub step: u64,
    /// The name of the coordinator that saved the state.
    pub writer: String,
    pub(crate) files: Vec<Stored>,
    /// Symbolic links, each with what it points to.
    pub(crate) links: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    /// Path in the run's folder.
    pub(crate) path: String,
    pub(crate) size: u64,
    /// The blobs that make up the file, in order.
    pub(crate) parts: Vec<String>,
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

    /// Reads a manifest that came from a store.
    pub fn read(json: &[u8]) -> Result<Self, String> {
        let read: Self = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        if read.format != FORMAT {
            return Err(format!("format {} is not known here", read.format));
        }
        // Paths must not lead out of the run's folder.
        let files = read.files.iter().map(|file| &file.path);
        let mut paths = files.chain(read.links.iter().flat_map(|(link, to)| [link, to]));
        if let Some(path) = paths.find(|path| !is_below(path)) {
            return Err(format!("{path:?} leads out of the run's folder"));
        }
        drop(paths);
        Ok(read)
    }
}

fn is_below(path: &str) -> bool {
    let mut parts = Path::new(path).components();
    !path.is_empty() && parts.all(|part| matches!(part, Component::Normal(_)))
}
