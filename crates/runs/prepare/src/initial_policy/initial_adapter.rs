//! The adapter that a run starts from (`lora.init_from`, or a fork's), for measurements before training.

use std::{path::PathBuf, sync::Arc};

use tina_base::digest::{Digest, sha256};
use tina_config::{FrozenPolicy, RunConfig};
use tina_model::{Adapter, AdapterFolder, Device, LoraConfig, ModelConfig, ModelError};

use crate::given_adapters::UnusableAdapter;

/// The seed for the LoRA A matrices of the base model's adapter. B is zero, so A doesn't affect the
/// outputs, but a fixed seed gives the same digest and therefore the same samples in every
/// evaluation.
const BASE_SEED: u64 = 0;

#[derive(Clone, Debug)]
enum AdapterSource {
    InitFrom(PathBuf),
    Parent(Arc<Vec<u8>>),
}

#[derive(Clone, Debug)]
pub struct InitialAdapter {
    source: AdapterSource,
    lora: LoraConfig,
    /// The digest of the adapter as the learner serializes it, which is that of its policy version.
    pub digest: Digest,
}

impl InitialAdapter {
    /// Returns `None` if the run measures the base model. `recorded` is the digest of version 0 if
    /// the run has already started. The folder may then be gone, or hold a later adapter.
    pub fn find(
        config: &RunConfig,
        model: &ModelConfig,
        recorded: Option<Digest>,
    ) -> Result<Option<Self>, UnusableAdapter> {
        let (Some(folder), FrozenPolicy::Initial) =
            (&config.lora.init_from, config.data.pass_rate_policy)
        else {
            return Ok(None);
        };
        let mut adapter = Self {
            source: AdapterSource::InitFrom(folder.into()),
            lora: LoraConfig::from(&config.lora),
            digest: recorded.unwrap_or_default(),
        };
        if recorded.is_none() {
            adapter.digest = sha256(&adapter.read(model)?);
        }
        Ok(Some(adapter))
    }

    pub fn from_parent(config: &RunConfig, weights: Vec<u8>) -> Self {
        Self {
            digest: sha256(&weights),
            source: AdapterSource::Parent(weights.into()),
            lora: LoraConfig::from(&config.lora),
        }
    }

    pub fn description(&self) -> &'static str {
        match self.source {
            AdapterSource::InitFrom(_) => "the adapter of lora.init_from",
            AdapterSource::Parent(_) => "the adapter that the fork starts from",
        }
    }

    pub fn read(&self, model: &ModelConfig) -> Result<Arc<Vec<u8>>, UnusableAdapter> {
        let path = match &self.source {
            AdapterSource::InitFrom(path) => path,
            AdapterSource::Parent(weights) => return Ok(weights.clone()),
        };
        AdapterFolder::open(path)
            .and_then(|folder| folder.load_for(&self.lora, model, &Device::Cpu))
            .and_then(|adapter| adapter.to_safetensors())
            .map(Into::into)
            .map_err(|error| UnusableAdapter::new("lora.init_from", path, error))
    }

    /// Describes everything about the adapter that affects its completions.
    pub(super) fn fingerprint(&self) -> String {
        let digest = tina_base::digest::hex(&self.digest);
        format!("{digest} scaled by {}", self.lora.scale())
    }
}

/// Creates a no-op adapter with the run's LoRA shape.
pub fn base_adapter(lora: &LoraConfig, model: &ModelConfig) -> Result<Arc<Vec<u8>>, ModelError> {
    let adapter = Adapter::init(lora, model, BASE_SEED)?;
    Ok(adapter.to_safetensors()?.into())
}
