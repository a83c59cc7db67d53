//! Checkpoints hold everything that a learner needs to resume bit for bit.
//!
//! A checkpoint is a folder `STEP-RUN` (RUN: start of the run id's digest) with these files:
//! - `adapter.safetensors` (PEFT's names) and `optimizer.safetensors` (the moments)
//! - `state.json`, and `step_result.pb`: the result of the step that made it, when there is one
//! - `reference.safetensors`: the adapter of the KL penalty's reference model, when there is one
//! - `SHA256SUMS`, which `sha256sum -c` reads as well
//!
//! A checkpoint is written atomically: to a temporary folder, which is then synced and renamed.
//! `retention` decides which ones are kept.

mod lock;
mod retention;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use prost::Message as _;
use serde::{Deserialize, Serialize};
use tina_base::digest::{hex, sha256};
use tina_proto::{
    checkpoint_name::CheckpointNames,
    v1::{PolicyVersion, StepResult},
};
use tracing::warn;

use self::lock::lock;
pub use self::retention::Retention;

const FORMAT: u32 = 1;
const TEMPORARY: &str = ".writing-";
const ADAPTER: &str = "adapter.safetensors";
const OPTIMIZER: &str = "optimizer.safetensors";
const REFERENCE: &str = "reference.safetensors";
const STATE: &str = "state.json";
const RESULT: &str = "step_result.pb";
const SUMS: &str = "SHA256SUMS";

#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("checkpoint {}: {source}{}", path.display(), remedy(source))]
    Io { path: PathBuf, source: io::Error },
    /// The file's content differs from what was written.
    #[error("checkpoint {}: {source}", path.display())]
    Damaged { path: PathBuf, source: Damage },
}

/// Why a checkpoint's file can't be used.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    #[error("its content does not match the digest in SHA256SUMS")]
    Digest,
    #[error("checkpoint format {0} is not supported by this version of Tina")]
    Format(u32),
    #[error(transparent)]
    State(serde_json::Error),
    #[error(transparent)]
    StepResult(prost::DecodeError),
}

/// Returns advice to append to the message of an I/O error.
fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "; free some space, then continue with --resume"
        }
        io::ErrorKind::NotFound => "",
        _ => "; if you started the learner yourself, choose another folder with --state-dir",
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> CheckpointError + '_ {
    move |source| CheckpointError::Io {
        path: path.to_path_buf(),
        source,
    }
}

/// A learner's state between two steps.
#[derive(Clone, Debug, PartialEq)]
pub struct Checkpoint {
    pub model_digest: String,
    pub version: PolicyVersion,
    /// The policy version before the last training step, or `None` at version 0.
    pub parent: Option<PolicyVersion>,
    pub updates: u64,
    /// The adapter as safetensors.
    pub adapter: Arc<Vec<u8>>,
    /// The optimizer state (Adam's moments) in safetensors format.
    pub optimizer: Vec<u8>,
    /// The adapter of the KL penalty's reference model as safetensors, if that model has one.
    pub reference: Option<Arc<Vec<u8>>>,
    /// The result of the training step that produced `version`.
    pub result: Option<StepResult>,
}

#[derive(Serialize, Deserialize)]
struct CheckpointState {
    format: u32,
    run_id: String,
    model_digest: String,
    step: u64,
    adapter_digest: String,
    parent_step: Option<u64>,
    parent_digest: Option<String>,
    updates: u64,
    has_result: bool,
    #[serde(default)]
    has_reference: bool,
}

/// The checkpoints of one run in one folder.
#[derive(Clone, Debug)]
pub struct CheckpointStore {
    folder: PathBuf,
    run_id: String,
    names: CheckpointNames,
}

impl CheckpointStore {
    /// Creates a store in `folder`, which is created when the first checkpoint is written.
    /// Checkpoints of other runs in the same folder are neither read nor removed.
    pub fn new(folder: impl Into<PathBuf>, run_id: &str) -> Self {
        Self {
            folder: folder.into(),
            run_id: run_id.to_owned(),
            names: CheckpointNames::new(run_id),
        }
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn save(&self, checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
        tina_base::private_folder::create(&self.folder).map_err(io_error(&self.folder))?;
        let _lock = lock(&self.folder);
        self.sweep()?;
        let name = self.names.name(checkpoint.version.step);
        let temporary = self.folder.join(format!("{TEMPORARY}{name}"));
        fs::create_dir(&temporary).map_err(io_error(&temporary))?;
        if let Err(error) = self.write_files(&temporary, checkpoint) {
            // An incomplete checkpoint is useless, and it takes space on a full disk.
            let _ = fs::remove_dir_all(&temporary);
            return Err(error);
        }

        let target = self.folder.join(&name);
        if target.exists() {
            // A checkpoint for this step already exists, because the step was repeated. A folder
            // can't be renamed over another, so move the old checkpoint away first.
            let old = self.folder.join(format!("{TEMPORARY}{name}.old"));
            fs::rename(&target, &old).map_err(io_error(&target))?;
        }
        fs::rename(&temporary, &target).map_err(io_error(&temporary))?;
        sync(&self.folder)?;
        self.sweep()
    }

    /// Deletes the checkpoints after `step`, which belong to steps that the journal doesn't have.
    pub fn remove_after(&self, step: u64) -> Result<(), CheckpointError> {
        let _lock = lock(&self.folder);
        let mut later = self.steps()?;
        later.retain(|own| *own > step);
        self.remove(&later)
    }

    /// Deletes the checkpoint of `step`, if there is one.
    pub fn remove_step(&self, step: u64) -> Result<(), CheckpointError> {
        let _lock = lock(&self.folder);
        let mut found = self.steps()?;
        found.retain(|own| *own == step);
        self.remove(&found)
    }

    /// Deletes the checkpoints up to `step` that `retention` doesn't keep.
    pub fn thin(&self, step: u64, retention: Retention) -> Result<(), CheckpointError> {
        let _lock = lock(&self.folder);
        let mut steps = self.steps()?;
        steps.retain(|own| *own <= step);
        self.remove(&retention.stale(steps))
    }

    /// Returns the checkpoint of `step`, if there is an intact one.
    pub fn at(&self, step: u64) -> Option<Checkpoint> {
        read(&self.folder.join(self.names.name(step))).ok()
    }

    /// Returns the newest intact checkpoint from which the run can resume, given that `resume` is
    /// the last version that the coordinator recorded. The checkpoint may be at that version, one
    /// step ahead of it, or behind it.
    ///
    /// Corrupt checkpoints are skipped, and their errors are appended to `damages`.
    pub fn newest(
        &self,
        resume: &PolicyVersion,
        damages: &mut Vec<String>,
    ) -> Result<Option<Checkpoint>, CheckpointError> {
        self.newest_until(resume.step.saturating_add(1), resume, damages)
    }

    /// Like [`CheckpointStore::newest`], but ignores the checkpoints after `last_step`.
    pub fn newest_until(
        &self,
        last_step: u64,
        resume: &PolicyVersion,
        damages: &mut Vec<String>,
    ) -> Result<Option<Checkpoint>, CheckpointError> {
        for (step, path) in self.list()?.into_iter().rev() {
            if step > last_step {
                continue;
            }
            let checkpoint = match read(&path) {
                Ok(checkpoint) => checkpoint,
                Err(error) => {
                    warn!("{error}; falling back to the previous checkpoint");
                    damages.push(error.to_string());
                    continue;
                }
            };

            let agrees = if step > resume.step {
                checkpoint.parent.as_ref() == Some(resume)
            } else {
                step < resume.step || checkpoint.version == *resume
            };
            if agrees {
                return Ok(Some(checkpoint));
            }
            warn!(
                "checkpoint {} has version {}, which is not in the history of the run's version \
                 {}; skipping it",
                path.display(),
                checkpoint.version.short(),
                resume.short()
            );
        }
        Ok(None)
    }

    /// The run's checkpoints, sorted by step.
    fn list(&self) -> Result<Vec<(u64, PathBuf)>, CheckpointError> {
        let entries = match fs::read_dir(&self.folder) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(io_error(&self.folder)(error)),
        };
        let mut found = Vec::new();
        for entry in entries {
            let entry = entry.map_err(io_error(&self.folder))?;
            let name = entry.file_name();
            if let Some(step) = name.to_str().and_then(|name| self.names.step(name)) {
                found.push((step, entry.path()));
            }
        }
        found.sort();
        Ok(found)
    }

    fn steps(&self) -> Result<Vec<u64>, CheckpointError> {
        Ok(self.list()?.into_iter().map(|(step, _)| step).collect())
    }

    /// Removes the temporary folders that interrupted writes of this run left behind.
    fn sweep(&self) -> Result<(), CheckpointError> {
        for entry in fs::read_dir(&self.folder).map_err(io_error(&self.folder))? {
            let path = entry.map_err(io_error(&self.folder))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let temporary = name.trim_end_matches(".old").strip_prefix(TEMPORARY);
            if temporary.is_some_and(|name| self.names.step(name).is_some()) {
                fs::remove_dir_all(&path).map_err(io_error(&path))?;
            }
        }
        Ok(())
    }

    /// Each checkpoint is renamed first, so that neither a crash nor an upload finds half of it.
    fn remove(&self, steps: &[u64]) -> Result<(), CheckpointError> {
        for step in steps {
            let name = self.names.name(*step);
            let path = self.folder.join(&name);
            let old = self.folder.join(format!("{TEMPORARY}{name}.old"));
            fs::rename(&path, &old).map_err(io_error(&path))?;
            fs::remove_dir_all(&old).map_err(io_error(&old))?;
        }
        Ok(())
    }

    fn write_files(&self, folder: &Path, checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
        let state = CheckpointState {
            format: FORMAT,
            run_id: self.run_id.clone(),
            model_digest: checkpoint.model_digest.clone(),
            step: checkpoint.version.step,
            adapter_digest: checkpoint.version.digest_hex(),
            parent_step: checkpoint.parent.as_ref().map(|parent| parent.step),
            parent_digest: checkpoint.parent.as_ref().map(PolicyVersion::digest_hex),
            updates: checkpoint.updates,
            has_result: checkpoint.result.is_some(),
            has_reference: checkpoint.reference.is_some(),
        };
        let json = serde_json::to_string_pretty(&state)
            .map_err(|error| io_error(folder)(error.into()))?
            + "\n";

        let result = checkpoint.result.as_ref().map(StepResult::encode_to_vec);
        let mut files: Vec<(&str, &[u8])> =
            vec![(OPTIMIZER, &checkpoint.optimizer), (STATE, json.as_bytes())];
        files.extend(result.as_deref().map(|result| (RESULT, result)));
        let reference = checkpoint.reference.as_deref().map(Vec::as_slice);
        files.extend(reference.map(|reference| (REFERENCE, reference)));

        // The version already has the adapter's digest.
        let mut sums = sum(ADAPTER, &checkpoint.version.digest);
        sums.extend(files.iter().map(|(name, bytes)| sum(name, &sha256(bytes))));
        files.push((ADAPTER, &checkpoint.adapter));
        files.push((SUMS, sums.as_bytes()));

        for (name, bytes) in files {
            let path = folder.join(name);
            fs::write(&path, bytes).map_err(io_error(&path))?;
            sync(&path)?;
        }
        sync(folder)
    }
}

/// A file's line in `SHA256SUMS`.
fn sum(name: &str, digest: &[u8]) -> String {
    format!("{}  {name}\n", hex(digest))
}

/// Reads a checkpoint, and verifies each file against `SHA256SUMS`.
fn read(folder: &Path) -> Result<Checkpoint, CheckpointError> {
    let sums = read_file(folder, SUMS)?;
    let state_json = read_verified(folder, STATE, &sums)?;
    let state: CheckpointState = serde_json::from_slice(&state_json)
        .map_err(|error| damaged(folder, STATE, Damage::State(error)))?;
    if state.format != FORMAT {
        return Err(damaged(folder, STATE, Damage::Format(state.format)));
    }

    let result = if state.has_result {
        let bytes = read_verified(folder, RESULT, &sums)?;
        let decoded = StepResult::decode(bytes.as_slice());
        Some(decoded.map_err(|error| damaged(folder, RESULT, Damage::StepResult(error)))?)
    } else {
        None
    };
    let reference = if state.has_reference {
        Some(read_verified(folder, REFERENCE, &sums)?.into())
    } else {
        None
    };

    let adapter = read_verified(folder, ADAPTER, &sums)?;
    let parent_digest = state.parent_digest.as_deref().and_then(unhex);
    let parent = state.parent_step.zip(parent_digest);
    Ok(Checkpoint {
        model_digest: state.model_digest,
        version: PolicyVersion::from_bytes(state.step, &adapter),
        parent: parent.map(|(step, digest)| PolicyVersion { step, digest }),
        updates: state.updates,
        optimizer: read_verified(folder, OPTIMIZER, &sums)?,
        adapter: adapter.into(),
        reference,
        result,
    })
}

/// Reads a file of a checkpoint, and checks it against `sums`, the content of `SHA256SUMS`.
fn read_verified(folder: &Path, name: &str, sums: &[u8]) -> Result<Vec<u8>, CheckpointError> {
    let bytes = read_file(folder, name)?;
    let expected = sum(name, &sha256(&bytes));
    let listed = String::from_utf8_lossy(sums);
    if listed.lines().any(|line| line == expected.trim_end()) {
        return Ok(bytes);
    }
    Err(damaged(folder, name, Damage::Digest))
}

fn read_file(folder: &Path, name: &str) -> Result<Vec<u8>, CheckpointError> {
    let path = folder.join(name);
    fs::read(&path).map_err(io_error(&path))
}

fn damaged(folder: &Path, name: &str, source: Damage) -> CheckpointError {
    CheckpointError::Damaged {
        path: folder.join(name),
        source,
    }
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let pairs = text.as_bytes().chunks(2);
    pairs
        .map(|pair| u8::try_from(digit(pair[0])? << 4 | digit(*pair.get(1)?)?).ok())
        .collect()
}

/// Flushes a file's content or a folder's entries to disk (fsync).
fn sync(path: &Path) -> Result<(), CheckpointError> {
    fs::File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(io_error(path))
}

#[cfg(test)]
mod tests;
