//! The adapter that a run starts from (`lora.init_from`), for measurements before training.

use std::{path::PathBuf, sync::Arc};

use tina_base::digest::{Digest, sha256};
use tina_config::{FrozenPolicy, RunConfig};
use tina_model::{AdapterFolder, Device, LoraConfig, ModelConfig, ModelError};

use crate::driver::CoordinatorError;

#[derive(Clone, Debug)]
pub struct InitialAdapter {
    folder: PathBuf,
    lora: LoraConfig,
    /// The digest of the adapter as the learner serializes it, which is that of policy version 0.
    pub(super) digest: Digest,
}

impl InitialAdapter {
    /// Returns `None` if the run measures the base model. `recorded` is the digest of version 0 if
    /// the run has already started. The folder may then be gone, or hold a later adapter.
    pub fn find(
        config: &RunConfig,
        model: &ModelConfig,
        recorded: Option<Digest>,
    ) -> Result<Option<Self>, CoordinatorError> {
        let (Some(folder), FrozenPolicy::Initial) =
            (&config.lora.init_from, config.data.pass_rate_policy)
        else {
            return Ok(None);
        };
        let mut adapter = Self {
            folder: folder.into(),
            lora: LoraConfig::from(&config.lora),
            digest: recorded.unwrap_or_default(),
        };
        if recorded.is_none() {
            adapter.digest = sha256(&adapter.read(model)?);
        }
        Ok(Some(adapter))
    }

    pub(super) fn read(&self, model: &ModelConfig) -> Result<Arc<[u8]>, CoordinatorError> {
        let read = || -> Result<Vec<u8>, ModelError> {
            let folder = AdapterFolder::open(&self.folder)?;
            let adapter = folder.load_for(&self.lora, model, &Device::Cpu)?;
            adapter.to_safetensors()
        };
        read().map(Into::into).map_err(|error| {
            let message = format!("{}: {error}", self.folder.display());
            CoordinatorError::for_key("lora.init_from", &message)
        })
    }

    /// Describes everything about the adapter that affects its completions.
    pub(super) fn fingerprint(&self) -> String {
        let digest = tina_base::digest::hex(&self.digest);
        format!("{digest} scaled by {}", self.lora.scale())
    }
}
