//! Replaces directories atomically, even if the process crashes midway.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use tina_base::atomic_file::sync;

/// Writes a directory with these files and syncs it to disk. A directory can't be renamed over
/// another, so the old one is moved aside first. If the process crashes at that point,
/// [`recover_folders`] restores it.
pub fn replace_folder(path: &Path, files: &[(&str, &[u8])]) -> io::Result<()> {
    let (new, old) = (hidden_sibling(path, ".new"), hidden_sibling(path, OLD));
    let write = || {
        remove_folder(&new)?;
        fs::create_dir_all(&new)?;
        for (name, bytes) in files {
            fs::write(new.join(name), bytes)?;
            sync(&new.join(name))?;
        }
        sync(&new)?;
        remove_folder(&old)?;
        if path.exists() {
            fs::rename(path, &old)?;
        }
        fs::rename(&new, path)?;
        path.parent().map_or(Ok(()), sync)
    };
    // An incomplete folder is useless, and it takes space on a full disk.
    write().inspect_err(|_| drop(remove_folder(&new)))?;
    remove_folder(&old)
}

/// Restores the directories in `parent` that a crashed [`replace_folder`] had moved aside.
pub fn recover_folders(parent: &Path) -> io::Result<()> {
    for entry in fs::read_dir(parent)? {
        let old = entry?.path();
        let name = old.file_name().and_then(|name| name.to_str());
        let Some(name) = name.and_then(|name| name.strip_prefix('.')?.strip_suffix(OLD)) else {
            continue;
        };
        let path = parent.join(name);
        if path.exists() {
            remove_folder(&old)?;
        } else {
            fs::rename(&old, &path)?;
        }
    }
    Ok(())
}

/// The suffix of a folder that is being replaced.
const OLD: &str = ".old";

/// Returns the hidden sibling path `.NAME` with this suffix.
fn hidden_sibling(path: &Path, suffix: &str) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}{suffix}"))
}

/// Hard-links a file, or copies it if the file system can't.
pub fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))
}

/// Removes a folder, if there is one.
pub fn remove_folder(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_replaced_as_a_whole_and_comes_back_after_a_death() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("a");
        let names = || -> Vec<_> {
            let entries = fs::read_dir(parent.path()).unwrap();
            entries.map(|entry| entry.unwrap().file_name()).collect()
        };
        replace_folder(&path, &[("one", b"1"), ("two", b"2")]).unwrap();
        replace_folder(&path, &[("one", b"3")]).unwrap();
        assert_eq!(fs::read(path.join("one")).unwrap(), b"3");
        assert!(!path.join("two").exists());
        assert_eq!(names(), ["a"]);

        // A process may die before the new folder is in place, or before the old one is removed.
        fs::rename(&path, parent.path().join(".a.old")).unwrap();
        recover_folders(parent.path()).unwrap();
        assert_eq!(names(), ["a"]);
        fs::create_dir(parent.path().join(".a.old")).unwrap();
        recover_folders(parent.path()).unwrap();
        assert_eq!(fs::read(path.join("one")).unwrap(), b"3");
        assert_eq!(names(), ["a"]);
    }
}
