//! The adapter that a run starts from (`lora.init_from`, or a fork's), for measurements before training.

use std::{path::PathBuf, sync::Arc};

use tina_base::digest::{Digest, sha256};
use tina_config::{FrozenPolicy, RunConfig};
use tina_model::{AdapterFolder, Device, LoraConfig, ModelConfig};

use crate::start::given_adapters::UnusableAdapter;

#[derive(Clone, Debug)]
enum AdapterSource {
    InitFrom(PathBuf),
    Parent(Arc<Vec<u8>>),
}

#[derive(Clone, Debug)]
pub(crate) struct InitialAdapter {
    source: AdapterSource,
    lora: LoraConfig,
    /// The digest of the adapter as the learner serializes it, which is that of its policy version.
    pub(super) digest: Digest,
}

impl InitialAdapter {
    /// Returns `None` if the run measures the base model. `recorded` is the digest of version 0 if
    /// the run has already started. The folder may then be gone, or hold a later adapter.
    pub(crate) fn find(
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

    pub(crate) fn from_parent(config: &RunConfig, weights: Vec<u8>) -> Self {
        Self {
            digest: sha256(&weights),
            source: AdapterSource::Parent(weights.into()),
            lora: LoraConfig::from(&config.lora),
        }
    }

    pub(super) fn description(&self) -> &'static str {
        match self.source {
            AdapterSource::InitFrom(_) => "the adapter of lora.init_from",
            AdapterSource::Parent(_) => "the adapter that the fork starts from",
        }
    }

    pub(super) fn read(&self, model: &ModelConfig) -> Result<Arc<Vec<u8>>, UnusableAdapter> {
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
