//! The symbolic links `best` and `latest` in a run's adapter directory.
//!
//! Tools such as `scp -r` and `zip` turn a link into a copy of its target. Such a copy still counts
//! as a link to the adapter with the same weights, and is made a link again when it has to move.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use tina_model_files::ADAPTER_WEIGHTS;

/// `tina serve` uses `latest` by default, and `tina export` uses `best`.
pub(crate) const LINKS: [&str; 2] = ["best", "latest"];

/// Returns the name of the adapter that `link` stands for.
pub(crate) fn target(folder: &Path, link: &str) -> io::Result<String> {
    let path = folder.join(link);
    let name = |path: PathBuf| path.to_string_lossy().into_owned();
    if !is_copy(&path) {
        return fs::read_link(path).map(name);
    }
    let weights = fs::read(path.join(ADAPTER_WEIGHTS))?;
    let mut others: Vec<String> = fs::read_dir(folder)?
        .map(|entry| Ok(name(entry?.file_name().into())))
        .collect::<io::Result<_>>()?;
    others.retain(|other| !LINKS.contains(&other.as_str()) && !other.starts_with('.'));
    // Several steps may have the same weights. The newest comes last in this order.
    others.sort();
    let is_same = |other: &String| {
        fs::read(folder.join(other).join(ADAPTER_WEIGHTS)).is_ok_and(|own| own == weights)
    };
    others.into_iter().rfind(is_same).ok_or_else(|| {
        io::Error::other(format!(
            "{} should be a symbolic link, but is a directory with an adapter of its own; move it \
             elsewhere, and link another adapter in its place with `ln -s`",
            path.display()
        ))
    })
}

/// Turns copies of adapters back into links. This must be done before any adapter is deleted.
pub(crate) fn restore(folder: &Path) -> io::Result<()> {
    for link in LINKS {
        if is_copy(&folder.join(link)) {
            let name = target(folder, link)?;
            fs::remove_dir_all(folder.join(link))?;
            point(folder, link, &name)?;
        }
    }
    Ok(())
}

fn is_copy(link: &Path) -> bool {
    link.symlink_metadata().is_ok_and(|about| about.is_dir())
}

/// Atomically points the symlink `link` to the adapter with this name.
pub(crate) fn point(folder: &Path, link: &str, name: &str) -> io::Result<()> {
    let fresh = folder.join(format!(".{link}.new"));
    if fresh.symlink_metadata().is_ok() {
        fs::remove_file(&fresh)?;
    }
    std::os::unix::fs::symlink(name, &fresh)?;
    fs::rename(&fresh, folder.join(link))
}
