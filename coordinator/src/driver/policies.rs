//! The adapters of a run's policy versions.

use std::{fs, io, path::PathBuf, sync::Arc, time::Duration};

use tina_base::{Version, digest::sha256};
use tina_config::RunConfig;
use tina_net::adapters::AdapterStore;
use tina_run::adapters::{AdapterChange, AdapterDir, read_intact};

use super::save_schedule::SaveSchedule;

/// An adapter in a standalone evaluation. It is only read from disk when it is evaluated.
#[derive(Clone, Debug)]
pub struct FixedPolicy {
    /// The adapter's index among the evaluated adapters, and its digest.
    pub version: Version,
    pub weights: Weights,
}

/// The adapters of one evaluation. There is at least one, because the scheduler would otherwise wait
/// for a learner.
#[derive(Clone, Debug)]
pub struct FixedPolicies(Vec<FixedPolicy>);

impl FixedPolicies {
    /// Returns `None` if `policies` is empty.
    pub fn new(policies: Vec<FixedPolicy>) -> Option<Self> {
        (!policies.is_empty()).then_some(Self(policies))
    }

    pub(crate) fn single(policy: FixedPolicy) -> Self {
        Self(vec![policy])
    }

    pub(super) fn as_slice(&self) -> &[FixedPolicy] {
        &self.0
    }
}

#[derive(Debug, thiserror::Error)]
pub enum WeightsError {
    #[error("{path}: can't be read: {source}")]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("the adapter {0} has changed since this command started; restore the original file")]
    Changed(Version),
}

/// An adapter's weights. There may be many large adapters, so files stay on disk until they are
/// needed.
#[derive(Clone, Debug)]
pub enum Weights {
    Bytes(Arc<Vec<u8>>),
    /// The path of `adapter_model.safetensors`.
    File(PathBuf),
}

impl Weights {
    pub fn read(&self) -> Result<Arc<Vec<u8>>, WeightsError> {
        match self {
            Self::Bytes(bytes) => Ok(bytes.clone()),
            Self::File(path) => {
                fs::read(path)
                    .map(Into::into)
                    .map_err(|source| WeightsError::Unreadable {
                        path: path.clone(),
                        source,
                    })
            }
        }
    }
}

/// The adapters of the run's policy versions. Workers fetch them from memory for weight sync, and a
/// training run also saves them to disk.
pub(super) struct Policies {
    memory: Arc<AdapterStore>,
    /// The directory in which trained adapters are saved, or `None` in an evaluation, which
    /// produces no new adapters.
    folder: Option<(AdapterDir, SaveSchedule)>,
    /// The adapters of a standalone evaluation.
    fixed: Vec<FixedPolicy>,
    /// The version whose adapter is pinned in memory.
    current: Option<Version>,
    /// The current version, until its adapter has arrived and is scheduled to be saved.
    unsaved: Option<Version>,
}

impl Policies {
    pub(super) fn for_training(
        memory: Arc<AdapterStore>,
        folder: AdapterDir,
        config: &RunConfig,
    ) -> Self {
        Self {
            memory,
            folder: Some((folder, SaveSchedule::new(config))),
            fixed: Vec::new(),
            current: None,
            unsaved: None,
        }
    }

    pub(super) fn for_evaluation(memory: Arc<AdapterStore>, fixed: FixedPolicies) -> Self {
        Self {
            memory,
            folder: None,
            fixed: fixed.0,
            current: None,
            unsaved: None,
        }
    }

    pub(super) fn current(&self) -> Option<Version> {
        self.current
    }

    /// Pins the adapter of a new policy version in memory. In a standalone evaluation, the adapter
    /// is first read from disk. Returns false if `version` is already the current version.
    pub(super) fn adopt(&mut self, version: Version) -> Result<bool, WeightsError> {
        if self.current.replace(version) == Some(version) {
            return Ok(false);
        }
        if let Some(policy) = self.fixed.iter().find(|policy| policy.version == version) {
            let bytes = policy.weights.read()?;
            if sha256(&bytes) != version.digest {
                return Err(WeightsError::Changed(version));
            }
            self.memory.put(version.into(), bytes);
        }
        self.memory.pin(&version.digest);
        self.unsaved = Some(version);
        Ok(true)
    }

    /// Lets the learner fetch the adapter of a recorded version, which is in memory or in the run's folder.
    pub(super) fn offer(&self, version: Version) -> Result<(), WeightsError> {
        if self.memory.get(&version.digest).is_some() {
            return Ok(());
        }
        let folder = self.folder.as_ref();
        let bytes = folder.and_then(|(folder, _)| read_intact(folder.path(), version));
        let bytes = bytes.ok_or(WeightsError::Changed(version))?;
        self.memory.put(version.into(), bytes.into());
        Ok(())
    }

    /// Returns the current version if the learner hasn't delivered its adapter yet.
    pub(super) fn awaited(&self) -> Option<Version> {
        self.unsaved
    }

    /// Once the current adapter has arrived, saves it to disk, now or later. The initial adapter (step 0)
    /// is not saved.
    pub(super) fn save_current(&mut self, now: Duration) {
        let Some(version) = self.unsaved else {
            return;
        };
        let Some(bytes) = self.memory.get(&version.digest) else {
            return;
        };

        self.unsaved = None;
        if version.step > 0
            && let Some((_, schedule)) = &mut self.folder
        {
            schedule.add(version, bytes);
            self.write_if_due(now);
        }
    }

    pub(super) fn set_last_step(&mut self, step: u64) {
        if let Some((_, schedule)) = &mut self.folder {
            schedule.last_step = step;
        }
    }

    pub(super) fn write_if_due(&mut self, now: Duration) {
        if let Some((folder, schedule)) = &mut self.folder
            && let Some(write) = schedule.take_due(now)
        {
            folder.change(write);
        }
    }

    /// Writes the adapter of a recent step, if it is still waiting in memory.
    pub(super) fn write_now(&mut self, step: u64) {
        if let Some((folder, schedule)) = &mut self.folder
            && let Some(write) = schedule.take(step)
        {
            folder.change(write);
        }
    }

    /// Applies a change to the adapter directory. Does nothing in an evaluation.
    pub(super) fn change(&self, change: AdapterChange) {
        if let Some((folder, _)) = &self.folder {
            folder.change(change);
        }
    }

    pub(super) async fn close(&mut self) {
        if let Some((folder, schedule)) = self.folder.take() {
            for write in schedule.into_writes() {
                folder.change(write);
            }
            folder.close().await;
        }
    }
}
