//! Computes a model's digest. The digests of large models are cached, so that only the first command
//! that opens one reads all of its weights for that.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path, sync::Arc};

use aws_lc_rs::digest::{Context, SHA256, digest as hash};
use rayon::prelude::*;
use tina_base::{atomic_file::replace_file, cache_folder};

use crate::weights::mapped::MappedFile;

/// Smaller models are hashed each time, which takes a few milliseconds.
const MIN_CACHED_BYTES: usize = 16 << 20;
/// The coarsest resolution of file times, that of FAT, in seconds.
const TIME_RESOLUTION: i64 = 2;

/// Computes [`OpenedModel::digest`](super::OpenedModel::digest).
pub fn digest(config: &str, files: &[Arc<MappedFile>]) -> String {
    let bytes: usize = files.iter().map(|file| file.len()).sum();
    match cache_folder() {
        Ok(cache) if bytes >= MIN_CACHED_BYTES => {
            let now = chrono::Utc::now().timestamp();
            with_cache(&cache.join("digests"), now, config, files)
        }
        _ => compute(config, files),
    }
}

/// `now` is the Unix time in seconds.
fn with_cache(folder: &Path, now: i64, config: &str, files: &[Arc<MappedFile>]) -> String {
    let entry = folder.join(cache_key(config, files));
    let cached = fs::read_to_string(&entry).unwrap_or_default();
    if cached.len() == 2 * SHA256.output_len() && cached.bytes().all(|c| c.is_ascii_hexdigit()) {
        return cached;
    }
    let digest = compute(config, files);
    // A file that was written just now can be written again without getting another time.
    let has_settled = |file: &Arc<MappedFile>| file.metadata().ctime() + TIME_RESOLUTION < now;
    if files.iter().all(has_settled)
        && let Err(error) = store(folder, &entry, &digest)
    {
        tracing::debug!(%error, "can't cache the model's digest");
    }
    digest
}

/// Identifies the files' contents as Git's index does. Unlike the modification time, the change time
/// can't be set, so it also reveals `cp -p` and `rsync -t`.
fn cache_key(config: &str, files: &[Arc<MappedFile>]) -> String {
    let mut key = Context::new(&SHA256);
    key.update(config.as_bytes());
    for file in files {
        let about = file.metadata();
        let place = [about.dev(), about.ino(), about.size()];
        let times = [
            about.mtime(),
            about.mtime_nsec(),
            about.ctime(),
            about.ctime_nsec(),
        ];
        key.update(format!("{place:?}{times:?}").as_bytes());
    }
    to_hex(key)
}

fn store(folder: &Path, entry: &Path, digest: &str) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    replace_file(entry, digest)
}

fn compute(config: &str, files: &[Arc<MappedFile>]) -> String {
    let mut whole = Context::new(&SHA256);
    whole.update(&(config.len() as u64).to_le_bytes());
    whole.update(config.as_bytes());
    for file in files {
        whole.update(&(file.len() as u64).to_le_bytes());
        let blocks = file.par_chunks(1 << 24);
        let blocks: Vec<_> = blocks.map(|block| hash(&SHA256, block)).collect();
        blocks.iter().for_each(|block| whole.update(block.as_ref()));
        file.release(0..file.len());
    }
    to_hex(whole)
}

pub(crate) fn to_hex(hash: Context) -> String {
    let hex = |byte: &u8| format!("{byte:02x}");
    hash.finish().as_ref().iter().map(hex).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_cached_digest_is_used_until_the_file_changes_in_any_way() {
        let folder = tempfile::tempdir().unwrap();
        let (cache, weights) = (folder.path().join("cache"), folder.path().join("weights"));
        let open = || [Arc::new(MappedFile::open(&weights).unwrap())];
        fs::write(&weights, "first").unwrap();
        let first = weights.metadata().unwrap();
        let (now, later) = (first.ctime(), first.ctime() + 60);

        with_cache(&cache, now, "{}", &open());
        assert!(!cache.exists(), "a file that is being written was cached");
        assert_eq!(
            with_cache(&cache, later, "{}", &open()),
            compute("{}", &open())
        );
        let entry = fs::read_dir(&cache).unwrap().next().unwrap().unwrap();
        let marker = "a".repeat(64);
        fs::write(entry.path(), &marker).unwrap();
        assert_eq!(with_cache(&cache, later, "{}", &open()), marker);
        assert_ne!(with_cache(&cache, later, "{ }", &open()), marker);

        // This keeps the inode, the size and the modification time, as `cp -p` may.
        let changed = |about: &fs::Metadata| (about.ctime(), about.ctime_nsec());
        while changed(&weights.metadata().unwrap()) == changed(&first) {
            let mut file = fs::File::create(&weights).unwrap();
            file.write_all(b"other").unwrap();
            file.set_modified(first.modified().unwrap()).unwrap();
        }
        assert_eq!(
            with_cache(&cache, later, "{}", &open()),
            compute("{}", &open())
        );
    }
}
