//! Replaces a file so that readers see either its old or its new content, also after a power failure.

use std::{
    fs::{self, File},
    hash::{BuildHasher as _, RandomState},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    time::Duration,
};

/// A temporary file that was changed more recently may still have a writer.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Default)]
pub struct ReplaceOptions<'a> {
    /// Only the owner can read the file, even while it is written.
    pub private: bool,
    /// Where the file is written, on the same file system. The default is its own folder.
    pub temporary_folder: Option<&'a Path>,
}

/// Creates or replaces a file. Several processes may do so at once, and the last one wins.
pub fn replace_file(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    replace_file_with(path, ReplaceOptions::default(), |file| {
        file.write_all(content.as_ref())
    })
}

/// Like [`replace_file`], but `write` streams the content into an empty file, which it can also read.
pub fn replace_file_with(
    path: &Path,
    options: ReplaceOptions<'_>,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    // Process IDs aren't unique among machines that share a folder.
    let random = RandomState::new().hash_one(std::process::id());
    let folder = options.temporary_folder.unwrap_or(folder_of(path));
    let temporary = folder.join(format!(".{random:016x}.new"));
    let mut file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(if options.private { 0o600 } else { 0o666 })
        .open(&temporary)?;

    let replaced = write(&mut file).and_then(|()| move_into_place(&temporary, path));
    if replaced.is_err() {
        // An incomplete file is useless, and it takes space on a full disk.
        let _ = fs::remove_file(&temporary);
    }
    replaced
}

/// Replaces `path` with a file that is already written, such as a download or a database.
pub fn move_into_place(finished: &Path, path: &Path) -> io::Result<()> {
    sync(finished)?;
    fs::rename(finished, path)?;

    // Some network file systems can't sync a folder, and a writable folder may not be readable.
    let impossible = [
        ErrorKind::InvalidInput,
        ErrorKind::Unsupported,
        ErrorKind::PermissionDenied,
    ];
    match sync(folder_of(path)) {
        Err(error) if impossible.contains(&error.kind()) => Ok(()),
        synced => synced,
    }
}

/// Removes the temporary files that killed processes have left in a folder. Errors are ignored,
/// because such files only take space.
#[allow(
    clippy::disallowed_methods,
    reason = "files have the wall clock's time"
)]
pub fn remove_abandoned(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_temporary)
            && let Ok(modified) = entry.metadata().and_then(|about| about.modified())
            && modified.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn is_temporary(name: &str) -> bool {
    let random = name
        .strip_prefix('.')
        .and_then(|rest| rest.strip_suffix(".new"));
    random.is_some_and(|digits| digits.len() == 16 && u64::from_str_radix(digits, 16).is_ok())
}

/// Waits until a file's content, or a folder's list of entries, is on disk.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Returns the folder that contains `path`, which is `.` for a bare name.
pub fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn a_failed_write_leaves_only_the_old_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        replace_file(&path, "old").unwrap();

        let failed = replace_file_with(&path, ReplaceOptions::default(), |file| {
            file.write_all(b"ne")?;
            Err(ErrorKind::StorageFull.into())
        });
        assert_eq!(failed.unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn only_old_temporary_files_are_abandoned() {
        let folder = tempfile::tempdir().unwrap();
        let count = || fs::read_dir(folder.path()).unwrap().count();
        let unrelated = File::create(folder.path().join(".notes.new")).unwrap();
        unrelated.set_modified(std::time::UNIX_EPOCH).unwrap();

        let path = folder.path().join("a");
        let replaced = replace_file_with(&path, ReplaceOptions::default(), |file| {
            remove_abandoned(folder.path());
            assert_eq!(count(), 2);
            file.set_modified(std::time::UNIX_EPOCH)?;
            remove_abandoned(folder.path());
            Ok(())
        });
        assert_eq!(replaced.unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(count(), 1);
    }

    #[test]
    fn a_second_writer_neither_changes_nor_exposes_a_private_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let options = ReplaceOptions {
            private: true,
            ..ReplaceOptions::default()
        };

        let replaced = replace_file_with(&path, options, |file| {
            assert_eq!(file.metadata()?.mode() & 0o077, 0);
            file.write_all(b"sec")?;
            replace_file(&path, "a longer public text")?;
            file.write_all(b"ret")
        });
        replaced.unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"secret");
        assert_eq!(path.metadata().unwrap().mode() & 0o077, 0);
    }
}
