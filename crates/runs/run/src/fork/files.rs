//! Hands a parent's checkpoints and adapters on to its fork. Their files are never changed in place, so
//! hard links give the fork its own copies without using any space.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use tina_base::atomic_file::replace_file;
use tina_model_files::{ADAPTER_CONFIG, ADAPTER_WEIGHTS};
use tina_proto::{checkpoint_name::CheckpointNames, v1::EvalRecord};

use super::ForkSource;
use crate::{
    adapters,
    atomic::{link_or_copy, remove_folder},
    folder::{ADAPTERS, CHECKPOINTS, CORRECTIONS_FILE, FolderError},
    links,
    provenance::{PROVENANCE_FILE, with_run_id},
    status::best_kept_step,
};

pub(super) fn checkpoint_steps(run_dir: &Path, run_id: &str) -> Vec<u64> {
    let names = CheckpointNames::new(run_id);
    steps_in(&run_dir.join(CHECKPOINTS), |name| names.step(name))
}

pub(super) fn adapter_files(source: &ForkSource, parent_id: &str) -> [PathBuf; 2] {
    let adapter = Path::new(ADAPTERS).join(adapters::name(source.step));
    let checkpoint = Path::new(CHECKPOINTS).join(CheckpointNames::new(parent_id).name(source.step));
    [
        adapter.join(ADAPTER_WEIGHTS),
        checkpoint.join("adapter.safetensors"),
    ]
    .map(|file| source.folder.join(file))
}

/// Returns the steps that the entries of `folder` are named after, in order.
fn steps_in(folder: &Path, step_of: impl Fn(&str) -> Option<u64>) -> Vec<u64> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let steps = entries.filter_map(|entry| step_of(entry.file_name().to_str()?));
    let mut steps: Vec<u64> = steps.collect();
    steps.sort_unstable();
    steps
}

pub(super) fn inherit_checkpoints(
    source: &ForkSource,
    parent_id: &str,
    folder: &Path,
    run_id: &str,
) -> Result<(), FolderError> {
    let parent_names = CheckpointNames::new(parent_id);
    let own_names = CheckpointNames::new(run_id);
    let steps = checkpoint_steps(&source.folder, parent_id);

    for step in steps.into_iter().filter(|step| *step <= source.step) {
        let from = source
            .folder
            .join(CHECKPOINTS)
            .join(parent_names.name(step));
        let to = folder.join(CHECKPOINTS).join(own_names.name(step));
        unless_deleted(&to, link_files(&from, &to))?;
    }
    Ok(())
}

/// Corrections are the user's data, and the parent may be deleted. Those in `folder` stay as they are.
pub(super) fn inherit_corrections(source: &ForkSource, folder: &Path) -> Result<(), FolderError> {
    let own = folder.join(CORRECTIONS_FILE);
    let parents = source.folder.join(CORRECTIONS_FILE);
    if own.exists() || !parents.exists() {
        return Ok(());
    }
    let copied = fs::read(parents).and_then(|corrections| replace_file(&own, corrections));
    copied.map_err(|error| FolderError::file(&own, &error))
}

fn link_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        link_or_copy(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}

/// `evals` are the inherited evaluations, which decide the `best` adapter.
pub(super) fn inherit_adapters(
    source: &ForkSource,
    folder: &Path,
    run_id: &str,
    evals: &[EvalRecord],
) -> Result<(), FolderError> {
    let parent_adapters = source.folder.join(ADAPTERS);
    let own_adapters = folder.join(ADAPTERS);
    let step_of = |name: &str| name.parse::<u64>().ok();
    let in_folder = |adapters: &Path, step| -> PathBuf { adapters.join(adapters::name(step)) };

    for step in steps_in(&parent_adapters, step_of) {
        if step <= source.step {
            let to = in_folder(&own_adapters, step);
            let linked = link_adapter(&in_folder(&parent_adapters, step), &to, run_id);
            unless_deleted(&to, linked)?;
        }
    }

    let Some(&latest) = steps_in(&own_adapters, step_of).last() else {
        return Ok(());
    };
    let best = best_kept_step(evals, &own_adapters, &[latest]).unwrap_or(latest);
    for (link, step) in [("latest", latest), ("best", best)] {
        links::point(&own_adapters, link, &adapters::name(step))
            .map_err(|error| FolderError::file(&own_adapters, &error))?;
    }
    Ok(())
}

fn link_adapter(from: &Path, to: &Path, run_id: &str) -> io::Result<()> {
    fs::create_dir_all(to)?;
    link_or_copy(&from.join(ADAPTER_WEIGHTS), &to.join(ADAPTER_WEIGHTS))?;
    // Users edit this file, which must then not change in the other run.
    fs::copy(from.join(ADAPTER_CONFIG), to.join(ADAPTER_CONFIG))?;

    let provenance = from.join(PROVENANCE_FILE);
    if provenance.exists() {
        let json = with_run_id(&fs::read(provenance)?, run_id)?;
        fs::write(to.join(PROVENANCE_FILE), json)?;
    }
    Ok(())
}

/// A parent that is training may delete a folder while it is handed on. The fork then does without it.
fn unless_deleted(to: &Path, linked: io::Result<()>) -> Result<(), FolderError> {
    let outcome = match linked {
        Err(error) if error.kind() == io::ErrorKind::NotFound => remove_folder(to),
        linked => linked,
    };
    outcome.map_err(|error| FolderError::file(to, &error))
}
