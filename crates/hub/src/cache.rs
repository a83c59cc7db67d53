//! The cache that Hugging Face's tools share: `blobs/` has contents by their ETag, `snapshots/` a
//! commit's files as links to them, `refs/` the commit of each revision, `.no_exist/` what a commit
//! is known not to have.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ring::digest::{Context, SHA256};
use tracing::info;

use crate::{Error, Result, client::FileMetadata, environment::Environment};

/// A download that is still going on writes at least this often, even while the Hub makes it wait.
const ABANDONED: Duration = Duration::from_secs(600);
/// The Hub keeps larger files outside Git.
const MAX_IN_GIT: u64 = 10 << 20;

/// One repository's part of the cache.
pub(super) struct Cache {
    pub(super) root: PathBuf,
    /// For example `models--ORG--NAME`.
    name: String,
}

impl Cache {
    pub(super) fn new(environment: &Environment, kind: &str, repo: &str) -> Result<Self> {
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

    /// The path of a commit's file, if the cache has it.
    pub(super) fn file(&self, commit: &str, name: &str) -> PathBuf {
        self.at("snapshots").join(commit).join(name)
    }

    /// The commit that a revision stood for when the Hub was last asked.
    pub(super) fn commit(&self, revision: &str) -> Option<String> {
        let text = fs::read_to_string(self.at("refs").join(revision)).ok()?;
        Some(text.trim().to_owned())
    }

    pub(super) fn save_commit(&self, revision: &str, commit: &str) -> Result<()> {
        // There may be nothing to write, and the cache may be read-only.
        if self.commit(revision).as_deref() == Some(commit) {
            return Ok(());
        }
        let path = self.at("refs").join(revision);
        with_folder(&path).and_then(|()| fs::write(&path, commit).map_err(Error::io(&path)))
    }

    /// Whether a commit is known not to have a file.
    pub(super) fn is_absent(&self, commit: &str, name: &str) -> bool {
        self.at(".no_exist").join(commit).join(name).exists()
    }

    /// Remembers that a commit has no such file. Where that fails, the Hub is asked again.
    pub(super) fn mark_absent(&self, commit: &str, name: &str) {
        let path = self.at(".no_exist").join(commit).join(name);
        let _ = with_folder(&path).map(|()| fs::write(&path, ""));
    }

    /// Has a content written by `download`, unless it is here, and checks it. The file that `download` is given begins
    /// with what an earlier attempt got.
    ///
    /// Other processes wait meanwhile. Not all file systems tell other machines of a lock, so nothing but time depends
    /// on that: each process writes a file of its own.
    pub(super) fn fill(
        &self,
        found: &FileMetadata,
        download: impl FnOnce(&mut File) -> Result<()>,
    ) -> Result<()> {
        let lock = self.root.join(".locks").join(&self.name);
        let lock = lock.join(format!("{}.lock", found.etag));
        let held = with_folder(&lock).and_then(|()| File::create(&lock).map_err(Error::io(&lock)));
        let held = held.map_err(|mut error| {
            error.message += "; set HF_HOME to a folder that can be written to";
            error
        })?;
        if let Err(TryLockError::WouldBlock) = held.try_lock() {
            info!(path = %lock.display(), "another process is fetching it, waiting");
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
        let unfinished = self.unfinished(&found.etag);
        let random = RandomState::new().hash_one(std::process::id());
        let own = blob.with_file_name(format!("{}.{random:016x}.incomplete", found.etag));
        let done = begin(&own, &unfinished).and_then(|mut file| {
            let is_resumed = file.metadata().map_err(Error::io(&own))?.len() > 0;
            download(&mut file)?;
            // The ETag of a mirror need not be the hash of the content. If it looks like a hash, it
            // is checked only if the download continued an earlier attempt.
            if found.is_hub_etag || is_resumed {
                // The content of the earlier attempt may be wrong, so it is removed.
                check(&mut file, &own, &found.etag).inspect_err(|_| remove(&unfinished))?;
            }
            fs::rename(&own, &blob).map_err(Error::io(&blob))
        });
        if done.is_err() && !blob.exists() {
            return done;
        }
        // The whole content is there, from this process or from a faster one.
        remove(&self.unfinished(&found.etag));
        Ok(())
    }

    /// What attempts at a content have left, or are writing now.
    fn unfinished(&self, etag: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(self.at("blobs")).into_iter().flatten();
        let paths = files.flatten().map(|file| file.path());
        let is_of_it = |path: &PathBuf| {
            let name = path.file_name().and_then(|name| name.to_str());
            let rest = name.and_then(|name| name.strip_prefix(etag));
            rest.is_some_and(|rest| rest.starts_with('.') && rest.ends_with(".incomplete"))
        };
        paths.filter(is_of_it).collect()
    }

    /// Gives a content its name in a commit.
    pub(super) fn link(&self, commit: &str, name: &str, etag: &str) -> Result<()> {
        let path = self.file(commit, name);
        with_folder(&path)?;
        let up = "../".repeat(2 + name.matches('/').count());
        match std::os::unix::fs::symlink(format!("{up}blobs/{etag}"), &path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                // Where a file system has no links, Hugging Face's own tools move the content to its name, too.
                fs::rename(self.at("blobs").join(etag), &path).map_err(|_| Error::io(&path)(error))
            }
            _ => Ok(()),
        }
    }
}

/// Creates a file that only this process writes to. It begins with what the longest unfinished
/// download has: all of them are written from the start on.
fn begin(path: &Path, unfinished: &[PathBuf]) -> Result<File> {
    let length = |path: &PathBuf| fs::metadata(path).map_or(0, |metadata| metadata.len());
    if let Some(longest) = unfinished.iter().max_by_key(|path| length(path)) {
        // If neither works, the download begins at the start.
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
        // It may be gone already.
        let _ = fs::remove_file(path);
    }
}

/// Whether no process can still be writing to a file.
#[allow(
    clippy::disallowed_methods,
    reason = "files have the wall clock's time"
)]
fn is_abandoned(path: &Path) -> bool {
    let written = fs::metadata(path).and_then(|metadata| metadata.modified());
    written.is_ok_and(|written| written.elapsed().is_ok_and(|since| since > ABANDONED))
}

/// Removes a file whose content isn't what its ETag says.
fn check(file: &mut File, path: &Path, etag: &str) -> Result<()> {
    // An ETag may also be Git's SHA-1, or any name that a mirror chose. These can't be checked.
    if etag.len() != 64 || !etag.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    let found = sha256(file).map_err(Error::io(path))?;
    if found == etag || git_sha256(file).map_err(Error::io(path))?.as_deref() == Some(etag) {
        return Ok(());
    }
    fs::remove_file(path).map_err(Error::io(path))?;
    let message = format!(
        "what came from the Hub has SHA-256 {found}, expected that of its name; it is removed, try again"
    );
    Err(Error::new(path.display(), message))
}

/// Git's name for a small file in a repository whose hashes are SHA-256. A large file isn't in Git
/// and has none.
fn git_sha256(file: &mut File) -> io::Result<Option<String>> {
    let size = file.metadata()?.len();
    if size > MAX_IN_GIT {
        return Ok(None);
    }
    let mut hash = Context::new(&SHA256);
    hash.update(format!("blob {size}\0").as_bytes());
    finish(hash, file).map(Some)
}

fn with_folder(path: &Path) -> Result<()> {
    let folder = path.parent().unwrap_or(path);
    fs::create_dir_all(folder).map_err(Error::io(folder))
}

pub(super) fn sha256(file: &mut File) -> io::Result<String> {
    finish(Context::new(&SHA256), file)
}

/// The hash, in hex, after the whole file was added.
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
