//! Saves successive snapshots of a run's folder to the remote store.

use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::UpdateVersion;
use tina_base::digest::{hex, sha256};

use crate::{Manifest, PARALLEL, Result, Store, StoreError, at, manifest::ManifestFile};

/// How often a conditional write of the manifest is tried while another process keeps replacing it.
const ATTEMPTS: usize = 8;

/// A file's inode, modification time (seconds and nanoseconds) and size.
type Stamp = (u64, i64, i64, u64);

/// Describes the run's snapshot that the remote store held when this process started.
#[derive(Clone, Debug, PartialEq)]
pub enum PreviousSnapshot {
    /// The store was unreachable.
    Unknown,
    Nothing,
    /// The store had a snapshot, which this process resumes or replaces. The string is the name of
    /// the coordinator that saved it.
    SavedBy(String),
}

impl From<&Option<Manifest>> for PreviousSnapshot {
    fn from(state: &Option<Manifest>) -> Self {
        let writer = state.as_ref().map(|state| state.writer.clone());
        writer.map_or(Self::Nothing, Self::SavedBy)
    }
}

#[derive(Debug)]
pub struct SnapshotWriter {
    pub store: Arc<Store>,
    /// This process's unique name.
    writer: String,
    pub(crate) before: PreviousSnapshot,
    /// The id of the stored run that this run was started to overwrite, if there is one.
    pub overwritten_run: Option<String>,
    /// The blobs of the previous snapshot's files, so that unchanged files aren't read again.
    known: HashMap<Stamp, Vec<String>>,
    has_saved: bool,
}

/// Returns the size of the chunks in which a file is uploaded. A database gets small chunks,
/// because only a few of them change between snapshots. A LoRA adapter isn't split, so that its
/// blob's digest equals the digest of its policy version.
fn part_size(path: &Path) -> u64 {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    match &*name {
        name if name.ends_with(".db") => 1 << 20,
        name if name.starts_with("adapter") => u64::MAX,
        _ => 64 << 20,
    }
}

impl SnapshotWriter {
    /// Creates a snapshot writer. `writer` is the name that is recorded in each manifest, and must
    /// be unique to this process.
    pub fn new(store: Arc<Store>, writer: String, before: PreviousSnapshot) -> Self {
        Self {
            store,
            writer,
            before,
            overwritten_run: None,
            known: HashMap::new(),
            has_saved: false,
        }
    }

    pub fn has_saved(&self) -> bool {
        self.has_saved
    }

    /// Saves `folder` as the snapshot of `run_id` after `step`. The folder must not change
    /// meanwhile. Only new blobs are uploaded, and blobs that the snapshot doesn't refer to are
    /// deleted afterwards.
    ///
    /// # Errors
    /// After an error the previous snapshot is still intact.
    pub async fn save(&mut self, folder: &Path, run_id: &str, step: u64) -> Result<()> {
        let empty = Manifest::new(run_id, step, &self.writer);
        let has_taken_over = self.take_over(&empty).await?;
        self.save_files(folder, empty.clone()).await?;
        if has_taken_over {
            // The previous coordinator may still have been deleting blobs after its last snapshot.
            let held = self.store.blobs().await?;
            if !self
                .known
                .values()
                .flatten()
                .all(|part| held.contains(part))
            {
                self.save_files(folder, empty).await?;
            }
        }
        Ok(())
    }

    /// Puts this process's name into another process's manifest. From then on the other one can't
    /// save, and so deletes no more blobs. Returns whether there was such a manifest.
    async fn take_over(&self, state: &Manifest) -> Result<bool> {
        if self.has_saved {
            return Ok(false);
        }
        for _ in 0..ATTEMPTS {
            let Some((mut found, version)) = self.replaceable(state).await? else {
                return Ok(false);
            };
            if found.writer == self.writer {
                return Ok(true);
            }
            found.writer.clone_from(&self.writer);
            if self.store.replace_manifest(&found, Some(version)).await? {
                return Ok(true);
            }
        }
        Err(self.contended())
    }

    /// Adds the folder's files to the empty manifest `state`, and commits it.
    async fn save_files(&mut self, folder: &Path, mut state: Manifest) -> Result<()> {
        let held = self.store.blobs().await?;
        let mut known = HashMap::new();
        for path in files(folder)? {
            let name = path.strip_prefix(folder).unwrap_or(&path);
            let name = name.to_string_lossy().into_owned();
            let metadata = path.symlink_metadata().map_err(at(&path))?;
            if metadata.is_symlink() {
                let to = fs::read_link(&path).map_err(at(&path))?;
                state.links.insert(name, to.to_string_lossy().into_owned());
                continue;
            }
            let size = metadata.len();
            let stamp = (
                metadata.ino(),
                metadata.mtime(),
                metadata.mtime_nsec(),
                size,
            );
            let before = self.known.remove(&stamp);
            let parts = match before.filter(|parts| parts.iter().all(|part| held.contains(part))) {
                Some(parts) => parts,
                None => self.upload(&path, size, &held).await?,
            };
            known.insert(stamp, parts.clone());
            state.files.push(ManifestFile {
                path: name,
                size,
                parts,
            });
        }
        self.replace(&state).await?;
        self.known = known;
        self.has_saved = true;
        let parts = state.files.iter().flat_map(|file| &file.parts);
        let named: HashSet<&String> = parts.collect();
        let stale = held.iter().filter(|blob| !named.contains(blob));
        self.store.remove(stale).await;
        Ok(())
    }

    /// Uploads the chunks of a file that the store lacks, and returns the digests of all its
    /// chunks.
    async fn upload(&self, path: &Path, size: u64, held: &HashSet<String>) -> Result<Vec<String>> {
        let part = part_size(path);
        let starts = (0..size).step_by(usize::try_from(part).unwrap_or(usize::MAX));
        let parts = stream::iter(starts).map(|start| async move {
            let (from, length) = (path.to_owned(), part.min(size - start));
            let read = self.store.work(move || read(&from, start, length));
            let (digest, bytes) = read.await?.map_err(at(path))?;
            if !held.contains(&digest) {
                self.store.put(&self.store.blob(&digest), bytes).await?;
            }
            Ok(digest)
        });
        parts.buffered(PARALLEL).try_collect().await
    }

    /// Commits the manifest as the latest snapshot, unless another process has saved one in the
    /// meantime.
    async fn replace(&self, state: &Manifest) -> Result<()> {
        for _ in 0..ATTEMPTS {
            let version = self.replaceable(state).await?.map(|(_, version)| version);
            if self.store.replace_manifest(state, version).await? {
                return Ok(());
            }
        }
        Err(self.contended())
    }

    /// Returns the stored manifest. Fails if it is another process's that `state` must not replace.
    async fn replaceable(&self, state: &Manifest) -> Result<Option<(Manifest, UpdateVersion)>> {
        let Some((found, version)) = self.store.latest_version().await? else {
            return Ok(None);
        };
        let is_predecessor = match &self.before {
            PreviousSnapshot::Unknown if found.run_id == state.run_id => found.step <= state.step,
            PreviousSnapshot::Unknown => self.overwritten_run.as_ref() == Some(&found.run_id),
            PreviousSnapshot::Nothing => false,
            PreviousSnapshot::SavedBy(writer) => found.writer == *writer,
        };
        if found.writer == self.writer || is_predecessor && !self.has_saved {
            return Ok(Some((found, version)));
        }
        Err(StoreError::Taken {
            place: self.store.place.clone(),
            writer: found.writer,
        })
    }

    fn contended(&self) -> StoreError {
        let message = "run.json keeps changing; stop the other coordinator of this run";
        self.store.damaged(message.to_owned())
    }
}

/// All files and links below a folder, sorted.
pub(crate) fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).map_err(at(folder))? {
        let path = entry.map_err(at(folder))?.path();
        if path.is_dir() && !path.is_symlink() {
            found.extend(files(&path)?)
        } else {
            found.push(path)
        }
    }
    found.sort();
    Ok(found)
}

/// Reads `length` bytes of a file at offset `start`, and returns their digest and the bytes.
fn read(path: &Path, start: u64, length: u64) -> io::Result<(String, Vec<u8>)> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = vec![0; length as usize];
    file.read_exact(&mut bytes)?;
    Ok((hex(&sha256(&bytes)), bytes))
}
