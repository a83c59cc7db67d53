//! The Hugging Face cache, shared with `huggingface_hub`. `blobs/` stores contents by ETag,
//! `snapshots/` has each commit's files as links to blobs, `refs/` maps revisions to commits, and
//! `.no_exist/` records files that a commit doesn't have. Pending references are Tina's own. They are
//! kept under `.locks/`, which `huggingface_hub` doesn't scan.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    hash::{BuildHasher as _, RandomState},
    io::{self, Read, Seek, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use aws_lc_rs::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use tina_base::atomic_file::{ReplaceOptions, move_into_place, replace_file_with};
use tracing::info;

use crate::hub::{Error, Result, client::FileMetadata, environment::Environment, is_commit};

/// A partial download counts as abandoned if its file hasn't been written to for this long. An
/// active download writes more often, even when it is rate limited.
const ABANDONED: Duration = Duration::from_secs(600);
/// The size in bytes above which the Hub stores a file in Git LFS instead of plain Git.
const MAX_IN_GIT: u64 = 10 << 20;
const PENDING_REFS: &str = "tina-pending-refs";

/// The directory of one repository in the Hugging Face cache.
pub(crate) struct Cache {
    pub(crate) root: PathBuf,
    /// The name of the repository's directory in the cache, for example `models--ORG--NAME`.
    name: String,
}

/// A commit that a revision has resolved to, and whose files may not be cached yet.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingRef {
    revision: String,
    pub(crate) commit: String,
    /// The text that `refs/` had at that time.
    replaces: Option<String>,
}

impl PendingRef {
    /// Returns `None` also if another program has left a damaged reference.
    pub(crate) fn earlier_commit(&self) -> Option<&str> {
        self.replaces.as_deref().filter(|text| is_commit(text))
    }
}

impl Cache {
    pub(crate) fn new(environment: &Environment, kind: &str, repo: &str) -> Result<Self> {
        let unset = "none of HF_HUB_CACHE, HF_HOME and HOME is set; set HF_HOME";
        let root = environment.cache.clone();
        Ok(Self {
            root: root.ok_or_else(|| Error::new("cache", unset))?,
            name: format!("{kind}--{}", repo.replace('/', "--")),
        })
    }

    fn at(&self, folder: &str) -> PathBuf {
        self.root.join(&self.name).join(folder)
    }

    /// The path at which a commit's file is cached. The file may not exist yet.
    pub(crate) fn file(&self, commit: &str, name: &str) -> PathBuf {
        self.at("snapshots").join(commit).join(name)
    }

    /// Lists the cached files of a commit, with their folders.
    pub(crate) fn file_names(&self, commit: &str) -> Vec<String> {
        let mut names = Vec::new();
        let mut folders = vec![String::new()];
        while let Some(folder) = folders.pop() {
            for entry in entries(&self.file(commit, &folder)) {
                let name = format!("{folder}{}", entry.file_name().to_string_lossy());
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    folders.push(name + "/");
                } else if entry.path().exists() {
                    names.push(name);
                }
            }
        }
        names.sort();
        names
    }

    pub(crate) fn has_blob(&self, etag: &str) -> bool {
        self.at("blobs").join(etag).exists()
    }

    /// The commit that `refs/` has for a revision.
    pub(crate) fn commit(&self, revision: &str) -> Option<String> {
        let text = fs::read_to_string(self.at("refs").join(revision)).ok()?;
        Some(text.trim().to_owned())
    }

    fn locks(&self) -> PathBuf {
        self.root.join(".locks").join(&self.name)
    }

    fn pending_path(&self, revision: &str) -> PathBuf {
        let name = revision.replace('/', "%2F") + ".json";
        self.locks().join(PENDING_REFS).join(name)
    }

    pub(crate) fn pending_ref(&self, revision: &str) -> Option<PendingRef> {
        self.read_pending_ref(&self.pending_path(revision))
    }

    pub(crate) fn pending_refs(&self) -> Vec<PendingRef> {
        let files = entries(&self.locks().join(PENDING_REFS));
        files
            .filter_map(|file| self.read_pending_ref(&file.path()))
            .collect()
    }

    /// A pending reference is void once another program has moved the revision.
    fn read_pending_ref(&self, path: &Path) -> Option<PendingRef> {
        let pending: PendingRef = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        let is_valid = self.pending_path(&pending.revision) == path;
        (is_valid && self.commit(&pending.revision) == pending.replaces).then_some(pending)
    }

    /// Notes that a revision has resolved to `commit`. Nothing is written if that is known already,
    /// because the cache may be read-only.
    pub(crate) fn save_pending_ref(&self, revision: &str, commit: &str) -> Result<()> {
        let path = self.pending_path(revision);
        let pending = PendingRef {
            revision: revision.to_owned(),
            commit: commit.to_owned(),
            replaces: self.commit(revision),
        };
        if pending.replaces.as_deref() == Some(commit) {
            remove(&[path]);
            return Ok(());
        }
        if self.pending_ref(revision).as_ref() == Some(&pending) {
            return Ok(());
        }
        write_atomically(
            &path,
            &serde_json::json!(pending).to_string(),
            &self.locks(),
        )
    }

    /// Moves the revision in `refs/`, unless it has resolved to yet another commit meanwhile.
    pub(crate) fn apply_pending_ref(&self, pending: &PendingRef) -> Result<()> {
        if self.pending_ref(&pending.revision).as_ref() != Some(pending) {
            return Ok(());
        }
        // `huggingface_hub` would take a temporary file in `refs/` for a reference.
        let path = self.at("refs").join(&pending.revision);
        write_atomically(&path, &pending.commit, &self.root.join(&self.name))?;
        remove(&[self.pending_path(&pending.revision)]);
        Ok(())
    }

    /// Whether the cache has recorded that the file `name` doesn't exist in `commit`.
    pub(crate) fn is_absent(&self, commit: &str, name: &str) -> bool {
        self.at(".no_exist").join(commit).join(name).exists()
    }

    /// Records in the cache that the file `name` doesn't exist in `commit`. Write errors are
    /// ignored, because they only cause another request to the Hub later.
    pub(crate) fn mark_absent(&self, commit: &str, name: &str) {
        let path = self.at(".no_exist").join(commit).join(name);
        let _ = with_folder(&path).map(|()| fs::write(&path, ""));
    }

    /// Downloads and verifies a blob, unless it is cached. The file passed to `download` already
    /// contains the bytes of any earlier partial download.
    ///
    /// A file lock makes other processes wait. Locks don't work across machines on every file
    /// system, so correctness doesn't depend on the lock: each process writes to its own file.
    pub(crate) fn fill(
        &self,
        found: &FileMetadata,
        download: impl FnOnce(&mut File) -> Result<()>,
    ) -> Result<()> {
        let lock = self.locks().join(format!("{}.lock", found.etag));
        let held = with_folder(&lock).and_then(|()| File::create(&lock).map_err(Error::io(&lock)));
        let held = held.map_err(|mut error| {
            error.message += "; set HF_HOME to a writable folder";
            error
        })?;
        if let Err(TryLockError::WouldBlock) = held.try_lock() {
            info!(path = %lock.display(), "waiting for another process to download this file");
            held.lock().map_err(Error::io(&lock))?;
        }
        self.fill_unlocked(found, download)
    }

    fn fill_unlocked(
        &self,
        found: &FileMetadata,
        download: impl FnOnce(&mut File) -> Result<()>,
    ) -> Result<()> {
        let blob = self.at("blobs").join(&found.etag);
        if blob.exists() {
            return Ok(());
        }
        with_folder(&blob)?;
        // `huggingface_hub` reports a repository without this folder as corrupted.
        let snapshots = self.at("snapshots");
        fs::create_dir_all(&snapshots).map_err(Error::io(&snapshots))?;

        let unfinished = self.unfinished(&found.etag);
        let random = RandomState::new().hash_one(std::process::id());
        let own = blob.with_file_name(format!("{}.{random:016x}.incomplete", found.etag));
        let done = begin(&own, &unfinished).and_then(|mut file| {
            let is_resumed = file.metadata().map_err(Error::io(&own))?.len() > 0;
            download(&mut file)?;
            // A mirror's ETag may look like a hash without being one, so it is verified only if the
            // download was resumed.
            if found.is_hub_etag || is_resumed {
                // The earlier partial download may be corrupt, so remove it on a mismatch.
                check(&mut file, &own, &found.etag).inspect_err(|_| remove(&unfinished))?;
            }
            move_into_place(&own, &blob).map_err(Error::io(&blob))
        });
        if done.is_err() && !blob.exists() {
            return done;
        }
        // The blob is complete, written either by this process or by a faster one.
        remove(&self.unfinished(&found.etag));
        Ok(())
    }

    /// Lists the partial downloads of a blob, whether abandoned or still in progress.
    fn unfinished(&self, etag: &str) -> Vec<PathBuf> {
        let paths = entries(&self.at("blobs")).map(|file| file.path());
        let is_of_it = |path: &PathBuf| {
            let name = path.file_name().and_then(|name| name.to_str());
            let rest = name.and_then(|name| name.strip_prefix(etag));
            rest.is_some_and(|rest| rest.starts_with('.') && rest.ends_with(".incomplete"))
        };
        paths.filter(is_of_it).collect()
    }

    /// Links a blob into a commit's snapshot under the file's name.
    pub(crate) fn link(&self, commit: &str, name: &str, etag: &str) -> Result<()> {
        let path = self.file(commit, name);
        with_folder(&path)?;
        let up = "../".repeat(2 + name.matches('/').count());
        match std::os::unix::fs::symlink(format!("{up}blobs/{etag}"), &path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                // On file systems without symlinks, move the blob instead, as `huggingface_hub`
                // does.
                fs::rename(self.at("blobs").join(etag), &path).map_err(|_| Error::io(&path)(error))
            }
            _ => Ok(()),
        }
    }
}

/// Creates a download file that only this process writes to, and fills it with the longest existing
/// partial download. That is valid because every partial download is a prefix of the complete file.
fn begin(path: &Path, unfinished: &[PathBuf]) -> Result<File> {
    let length = |path: &PathBuf| fs::metadata(path).map_or(0, |metadata| metadata.len());
    if let Some(longest) = unfinished.iter().max_by_key(|path| length(path)) {
        // If the rename or copy fails, the download starts from scratch.
        let _ = if is_abandoned(longest) {
            fs::rename(longest, path)
        } else {
            fs::copy(longest, path).map(|_| ())
        };
    }
    for path in unfinished.iter().filter(|path| is_abandoned(path)) {
        let _ = fs::remove_file(path);
    }
    let mut options = OpenOptions::new();
    let file = options.read(true).append(true).create(true).open(path);
    file.map_err(Error::io(path))
}

fn remove(paths: &[PathBuf]) {
    for path in paths {
        // Another process may have removed the file already.
        let _ = fs::remove_file(path);
    }
}

/// Whether a partial download hasn't been modified for so long that no process can still be writing
/// to it.
#[allow(
    clippy::disallowed_methods,
    reason = "files have the wall clock's time"
)]
fn is_abandoned(path: &Path) -> bool {
    let written = fs::metadata(path).and_then(|metadata| metadata.modified());
    written.is_ok_and(|written| written.elapsed().is_ok_and(|since| since > ABANDONED))
}

/// Verifies a file against its ETag, and removes the file on a mismatch.
fn check(file: &mut File, path: &Path, etag: &str) -> Result<()> {
    // An ETag may also be a Git SHA-1, or an arbitrary string from a mirror. Those aren't verified.
    if etag.len() != 64 || !etag.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    let found = sha256(file).map_err(Error::io(path))?;
    if found == etag || git_sha256(file).map_err(Error::io(path))?.as_deref() == Some(etag) {
        return Ok(());
    }
    fs::remove_file(path).map_err(Error::io(path))?;
    let message = format!(
        "the downloaded file has SHA-256 {found}, which doesn't match its ETag. It was removed; \
         try again"
    );
    Err(Error::new(path.display(), message))
}

/// Computes the Git object id of a small file in a SHA-256 repository. Returns `None` for large
/// files, which aren't stored in Git.
fn git_sha256(file: &mut File) -> io::Result<Option<String>> {
    let size = file.metadata()?.len();
    if size > MAX_IN_GIT {
        return Ok(None);
    }
    let mut hash = Context::new(&SHA256);
    hash.update(format!("blob {size}\0").as_bytes());
    finish(hash, file).map(Some)
}

/// Replaces a file in one step, so that neither a crash nor a full disk leaves it empty. The
/// temporary file is created in the folder `scratch`.
fn write_atomically(path: &Path, text: &str, scratch: &Path) -> Result<()> {
    with_folder(path)?;
    let options = ReplaceOptions {
        temporary_folder: Some(scratch),
        ..ReplaceOptions::default()
    };
    replace_file_with(path, options, |file| file.write_all(text.as_bytes()))
        .map_err(Error::io(path))
}

fn entries(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

fn with_folder(path: &Path) -> Result<()> {
    let folder = path.parent().unwrap_or(path);
    fs::create_dir_all(folder).map_err(Error::io(folder))
}

pub(crate) fn sha256(file: &mut File) -> io::Result<String> {
    finish(Context::new(&SHA256), file)
}

/// Feeds the whole file into the hash and returns the digest in hex.
fn finish(mut hash: Context, file: &mut File) -> io::Result<String> {
    file.rewind()?;
    let mut buffer = vec![0; 1 << 20];
    while let count @ 1.. = file.read(&mut buffer)? {
        hash.update(&buffer[..count]);
    }
    let digest = hash.finish();
    let digits = digest.as_ref().iter().map(|byte| format!("{byte:02x}"));
    Ok(digits.collect())
}

#[cfg(test)]
mod tests;
