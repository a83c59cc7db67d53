//! Computes the digest that tells builds apart. It is made from the sources and not from the commit,
//! so that it also notices uncommitted edits, and works without git, as in the Docker image.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The crates of the product that are not in `crates/`.
const TOP_LEVEL_CRATES: [&str; 5] = ["cli", "coordinator", "learner", "proto", "rollout-worker"];
/// The kinds of file that are compiled or included. Editors' backups and bytecode don't count.
const EXTENSIONS: [&str; 4] = ["rs", "ptx", "py", "sql"];

/// Returns the folders of the workspace at `root` that decide what a process computes.
pub(crate) fn sources(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut crates = entries(&root.join("crates"))?;
    crates.extend(TOP_LEVEL_CRATES.map(|name| root.join(name)));

    let mut sources: Vec<_> = crates.iter().map(|folder| folder.join("src")).collect();
    sources.retain(|folder| folder.is_dir());
    Ok(sources)
}

pub(crate) fn source_digest(root: &Path) -> io::Result<String> {
    let mut hasher = crc32fast::Hasher::new();
    for folder in sources(root)? {
        add_folder(&folder, &mut hasher)?;
    }
    hasher.update(&fs::read(root.join("Cargo.lock"))?);
    Ok(format!("{:08x}", hasher.finalize()))
}

fn add_folder(folder: &Path, hasher: &mut crc32fast::Hasher) -> io::Result<()> {
    for path in entries(folder)? {
        let extension = path.extension().unwrap_or_default();
        if path.is_dir() {
            add_folder(&path, hasher)?;
        } else if EXTENSIONS.iter().any(|known| extension == *known) {
            hasher.update(&fs::read(&path)?);
        }
    }
    Ok(())
}

/// Lists a folder without its hidden entries, in an order that is the same on every machine.
fn entries(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") {
            paths.push(entry.path());
        }
    }
    paths.sort();
    Ok(paths)
}
