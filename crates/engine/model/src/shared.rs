//! Lets the components that run in one process (such as a learner and a rollout worker) share one
//! copy of a model and its newest adapter.

use std::sync::{Arc, Mutex, Weak};

use tina_base::device::DeviceName;
use tina_model_files::{BatchSizes, Dtype, OpenedModel, Result};

use crate::{Adapter, Decoder, Device, LoadOptions, cuda::Coverage, lock};

/// The models that this process has loaded, keyed by digest, context, device and dtype.
static LOADED: Mutex<Vec<(String, Weak<Decoder>)>> = Mutex::new(Vec::new());

/// A policy version that a learner has prepared on this model.
#[derive(Clone, Debug)]
pub struct SharedAdapter {
    /// The hash of the adapter's file.
    pub digest: Vec<u8>,
    pub adapter: Adapter,
    /// The tokens that verify weight sync, and their log-probs. A worker needn't compute those
    /// again, because it would use the same memory.
    pub probe: Vec<u32>,
    pub probe_logprobs: Vec<f32>,
}

impl Decoder {
    /// Loads a model for sampling and training on `device`. If another
    /// component of this process, such as the learner, has already loaded it on that device, the
    /// existing copy is returned.
    ///
    /// # Errors
    /// See [`Device::open`], [`Decoder::load_verified`] and [`Decoder::check_for_run`].
    pub fn load_shared(
        model: &OpenedModel,
        device: DeviceName,
        dtype: Dtype,
        sizes: &BatchSizes,
    ) -> Result<Arc<Self>> {
        let config = &model.text.config;
        let context = (config.max_positions, &config.rope_scaling);
        let key = format!("{} {context:?} {device} {dtype:?}", model.digest);
        // The lock is held while loading, so a concurrent caller waits and then gets the same copy.
        let mut loaded = lock(&LOADED);
        loaded.retain(|(_, decoder)| decoder.strong_count() > 0);
        let mut known = loaded.iter().filter(|(known, _)| *known == key);
        if let Some(decoder) = known.find_map(|(_, decoder)| decoder.upgrade()) {
            return Ok(decoder);
        }
        let options = LoadOptions {
            dtype,
            ..LoadOptions::for_training(Device::open(device)?)
        };
        let coverage = match sizes.training {
            Some(training) if training.top_k.is_some() => Coverage::WithTopK,
            _ => Coverage::Common,
        };
        let decoder = Arc::new(Self::load_with_self_test(model, &options, coverage)?);
        // The check precedes sharing, so that nobody measures the free memory while it runs.
        decoder.check_for_run(model, sizes)?;
        loaded.push((key, Arc::downgrade(&decoder)));
        Ok(decoder)
    }

    /// Makes an adapter available to the other components of this process, such as a rollout worker,
    /// and replaces the previously shared adapter.
    ///
    /// On a CPU, sampling then saves up to `bytes` of activations, which training passes with this
    /// adapter reuse. Only prompts marked [`for_training`](crate::PendingPrefill::for_training) and
    /// their completions are saved.
    pub fn share_adapter(&self, shared: SharedAdapter, bytes: usize) {
        self.backend.reuse_activations(&shared.adapter, bytes);
        *lock(&self.newest_adapter) = Some(shared);
    }

    /// Returns the adapter whose file hash is `digest`, if another component of this process has
    /// shared it with [`Decoder::share_adapter`].
    pub fn shared_adapter(&self, digest: &[u8]) -> Option<SharedAdapter> {
        let newest = lock(&self.newest_adapter).clone();
        newest.filter(|shared| shared.digest == digest)
    }
}
