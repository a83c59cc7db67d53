//! The symbolic links `best` and `latest` in a run's adapter directory.
//!
//! Copying a run often loses them. `scp -r` and `zip` leave a copy of the target, Python's `zipfile` an
//! empty directory, Git without links a file with the target's name, and Node's `fs.cp` an absolute link
//! into the original run. Whatever still identifies an adapter counts as a link to it, and is made one
//! again when it has to move. Anything else counts as a missing link.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use tina_model_files::ADAPTER_WEIGHTS;

/// `tina serve` uses `latest` by default, and `tina export` uses `best`.
pub(crate) const LINKS: [&str; 2] = ["best", "latest"];

/// A larger file is more than the remains of a link.
const MAX_LINK_BYTES: u64 = 4096;

/// Returns the name of the adapter that `link` stands for.
pub(crate) fn target(folder: &Path, link: &str) -> io::Result<String> {
    find_target(folder, link)?.ok_or_else(|| {
        let message = format!(
            "the symbolic link {} is missing; `tina up --resume` restores it",
            folder.join(link).display()
        );
        io::Error::new(io::ErrorKind::NotFound, message)
    })
}

/// Returns `None` if nothing says where the link pointed.
fn find_target(folder: &Path, link: &str) -> io::Result<Option<String>> {
    let path = folder.join(link);
    let about = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        about => about?,
    };
    if about.is_symlink() {
        let target = fs::read_link(path)?;
        let name = own_adapter(folder, &target).unwrap_or_else(|| text(target));
        return Ok(Some(name));
    }
    if about.is_file() && about.len() <= MAX_LINK_BYTES {
        let content = fs::read(path)?;
        let name = String::from_utf8_lossy(&content).trim().to_owned();
        return Ok(adapter_names(folder)?.contains(&name).then_some(name));
    }
    if about.is_dir() && fs::read_dir(&path)?.next().is_none() {
        return Ok(None);
    }

    // Several steps may have the same weights, and the newest is the likeliest.
    let mut names = adapter_names(folder)?.into_iter();
    let original = names.rfind(|name| have_same_weights(&folder.join(name), &path));
    original.map(Some).ok_or_else(|| {
        io::Error::other(format!(
            "{} should be a symbolic link, but is no copy of an adapter of this run; move it \
             elsewhere, and link another adapter in its place with `ln -s`",
            path.display()
        ))
    })
}

fn text(path: PathBuf) -> String {
    path.to_string_lossy().into_owned()
}

/// Returns the adapter that an absolute link meant, before the run was copied or moved.
fn own_adapter(folder: &Path, target: &Path) -> Option<String> {
    let name = target.file_name()?;
    let own = folder.join(name);
    let is_meant = target.is_absolute()
        && own.symlink_metadata().ok()?.is_dir()
        && (!target.exists() || have_same_weights(&own, target));
    is_meant.then(|| text(name.into()))
}

/// Returns the sorted names of the adapters.
fn adapter_names(folder: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        names.push(text(entry?.file_name().into()));
    }
    names.retain(|name| !LINKS.contains(&name.as_str()) && !name.starts_with('.'));
    names.sort();
    Ok(names)
}

fn have_same_weights(one: &Path, other: &Path) -> bool {
    let weights = |adapter: &Path| fs::read(adapter.join(ADAPTER_WEIGHTS)).ok();
    weights(one).is_some_and(|own| Some(own) == weights(other))
}

/// Turns what a copy has left of the links back into links, or removes it if it names no adapter. This
/// must be done before any adapter is deleted.
pub(crate) fn restore(folder: &Path) -> io::Result<()> {
    for link in LINKS {
        let path = folder.join(link);
        let target = find_target(folder, link)?;
        if fs::read_link(&path).ok().map(text) == target && path.is_symlink() {
            continue;
        }
        remove(&path)?;
        if let Some(name) = target {
            point(folder, link, &name)?;
        }
    }
    Ok(())
}

fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(about) if about.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// Atomically points the symlink `link` to the adapter with this name.
pub(crate) fn point(folder: &Path, link: &str, name: &str) -> io::Result<()> {
    let fresh = folder.join(format!(".{link}.new"));
    remove(&fresh)?;
    std::os::unix::fs::symlink(name, &fresh)?;
    fs::rename(&fresh, folder.join(link))
}
