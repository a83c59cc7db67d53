//! The adapters of a run's policy versions.

use std::{fs, io, path::PathBuf, sync::Arc};

use tina_base::{Version, digest::sha256};
use tina_model::{Adapter, LoraConfig, ModelConfig, ModelError};
use tina_net::adapters::AdapterStore;
use tina_run::adapters::{AdapterChange, AdapterDir};

/// The seed for the LoRA A matrices of the base model's adapter. B is zero, so A doesn't affect the
/// outputs, but a fixed seed gives the same digest and therefore the same samples in every
/// evaluation.
const BASE_SEED: u64 = 0;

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
    #[error("the adapter {0} has changed since the evaluation started; restore the original file")]
    Changed(Version),
}

/// An adapter's weights. There may be many large adapters, so files stay on disk until they are
/// needed.
#[derive(Clone, Debug)]
pub enum Weights {
    Bytes(Arc<[u8]>),
    /// The path of `adapter_model.safetensors`.
    File(PathBuf),
}

impl Weights {
    pub fn read(&self) -> Result<Arc<[u8]>, WeightsError> {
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

/// Creates a no-op adapter with the run's LoRA shape.
pub fn base_adapter(lora: &LoraConfig, model: &ModelConfig) -> Result<Arc<[u8]>, ModelError> {
    let adapter = Adapter::init(lora, model, BASE_SEED)?;
    Ok(adapter.to_safetensors()?.into())
}

/// The adapters of the run's policy versions. Workers fetch them from memory for weight sync, and a
/// training run also saves them to disk.
pub(super) struct Policies {
    memory: Arc<AdapterStore>,
    /// The directory in which trained adapters are saved, or `None` in an evaluation, which
    /// produces no new adapters.
    folder: Option<AdapterDir>,
    /// The adapters of a standalone evaluation.
    fixed: Vec<FixedPolicy>,
    /// The version whose adapter is pinned in memory.
    current: Option<Version>,
}

impl Policies {
    pub(super) fn for_training(memory: Arc<AdapterStore>, folder: AdapterDir) -> Self {
        Self {
            memory,
            folder: Some(folder),
            fixed: Vec::new(),
            current: None,
        }
    }

    pub(super) fn for_evaluation(memory: Arc<AdapterStore>, fixed: FixedPolicies) -> Self {
        Self {
            memory,
            folder: None,
            fixed: fixed.0,
            current: None,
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
        Ok(true)
    }

    /// Saves a trained adapter to disk. The initial adapter (step 0) is not saved.
    pub(super) fn save(&self, version: Version) {
        if version.step > 0
            && let Some(folder) = &self.folder
            && let Some(bytes) = self.memory.get(&version.digest)
        {
            folder.change(AdapterChange::Save(version.step, bytes));
        }
    }

    /// Applies a change to the adapter directory. Does nothing in an evaluation.
    pub(super) fn change(&self, change: AdapterChange) {
        if let Some(folder) = &self.folder {
            folder.change(change);
        }
    }

    pub(super) async fn close(&mut self) {
        if let Some(folder) = self.folder.take() {
            folder.close().await;
        }
    }
}
