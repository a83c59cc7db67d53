//! A snapshot is a directory of hard links, so it stays consistent however long its upload takes.

use std::{fs, io, path::Path};

use tina_run::{
    atomic::{link_or_copy, remove_folder},
    folder::{
        ADAPTERS, CHAT_TEMPLATE_FILE, CHECKPOINTS, CONFIG_FILE, DATASET_SUMMARY_FILE,
        EXAMPLES_FILE, FolderError, JOURNAL_FILE, PASS_RATES, TEACHER_ADAPTER, TENSORBOARD,
        TOKENIZER_FILE,
    },
    journal,
};

use crate::{RunStoreError, corrections};

/// Takes an immutable snapshot of the run directory, made of hard links and a copy of the journal.
/// Returns the number of steps in the snapshot.
pub(crate) fn take_snapshot(folder: &Path, stage: &Path) -> Result<u64, RunStoreError> {
    // Hard-link the checkpoints and other files before copying the journal (the run's database).
    // The learner can only resume from a checkpoint that is at most one step ahead of the journal.
    link_run_files(folder, stage).map_err(|source| FolderError::file(stage, &source))?;
    let steps = journal::copy(&folder.join(JOURNAL_FILE), &stage.join(JOURNAL_FILE))?;
    Ok(steps)
}

fn link_run_files(folder: &Path, stage: &Path) -> io::Result<()> {
    remove_folder(stage)?;
    fs::create_dir(stage)?;
    for part in [
        CHECKPOINTS,
        ADAPTERS,
        TENSORBOARD,
        PASS_RATES,
        TEACHER_ADAPTER,
    ] {
        link_all(&folder.join(part), &stage.join(part))?;
    }
    corrections::add_to_snapshot(folder, stage)?;
    for file in [CONFIG_FILE, TOKENIZER_FILE, DATASET_SUMMARY_FILE] {
        link(&folder.join(file), &stage.join(file))?;
    }
    for file in [CHAT_TEMPLATE_FILE, EXAMPLES_FILE] {
        if folder.join(file).exists() {
            link(&folder.join(file), &stage.join(file))?;
        }
    }
    Ok(())
}

/// Hard-links the contents of a directory. An entry that is deleted concurrently is skipped
/// entirely.
fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return Ok(());
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with('.') {
            continue; // Hidden entries are still being written.
        }
        match link(&entry.path(), &to.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let _ = fs::remove_dir_all(to.join(&name)); // The directory may not exist.
            }
            linked => linked?,
        }
    }
    Ok(())
}

/// Hard-links a file, or a directory recursively. Falls back to copying if the file system doesn't
/// support hard links.
fn link(from: &Path, to: &Path) -> io::Result<()> {
    let kind = from.symlink_metadata()?.file_type();
    if kind.is_symlink() {
        return std::os::unix::fs::symlink(fs::read_link(from)?, to);
    }
    if kind.is_dir() {
        fs::create_dir(to)?;
        let mut entries = fs::read_dir(from)?;
        return entries.try_for_each(|entry| {
            let entry = entry?;
            link(&entry.path(), &to.join(entry.file_name()))
        });
    }
    link_or_copy(from, to)
}
