//! Computes the digest that tells builds apart. It is made from the sources and not from the commit,
//! so that it also notices uncommitted edits, and works without git, as in the Docker image.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The crates of the product that are not in `crates/`.
const TOP_LEVEL_CRATES: [&str; 5] = ["cli", "coordinator", "learner", "proto", "rollout-worker"];
/// The kinds of file that hold code. Editors' backups and bytecode don't count.
const EXTENSIONS: [&str; 4] = ["rs", "ptx", "py", "sql"];

/// Returns the files of the workspace at `root` that decide what a process computes.
pub(crate) fn source_files(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut crates = Vec::new();
    for subject in entries(&root.join("crates"))? {
        if subject.is_dir() {
            crates.extend(entries(&subject)?);
        }
    }
    crates.extend(TOP_LEVEL_CRATES.map(|name| root.join(name)));

    let mut files = vec![root.join("Cargo.lock")];
    for folder in crates {
        add_code(folder.join("src"), &mut files)?;
    }
    Ok(files)
}

pub(crate) fn source_digest(root: &Path) -> io::Result<String> {
    let mut hasher = crc32fast::Hasher::new();
    for file in source_files(root)? {
        hasher.update(&fs::read(file)?);
    }
    Ok(format!("{:08x}", hasher.finalize()))
}

fn add_code(path: PathBuf, files: &mut Vec<PathBuf>) -> io::Result<()> {
    let extension = path.extension().unwrap_or_default();
    if path.is_dir() {
        for entry in entries(&path)? {
            add_code(entry, files)?;
        }
    } else if EXTENSIONS.iter().any(|known| extension == *known) {
        files.push(path);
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
