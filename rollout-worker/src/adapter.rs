//! Prepares an adapter for the engine on another thread. The adapter is parsed, validated and
//! repacked for matmuls, and its log-probs on a fixed test sequence (the probe) are computed to
//! verify the weight sync.
//!
//! The engine keeps sampling meanwhile, and switches to the new adapter between two decoding steps.

use std::sync::{Arc, Mutex, PoisonError};

use tina_model::{Adapter, Decoder, Distribution, ModelError, SharedAdapter};
use tina_net::adapters::TransportError;
use tina_proto::{
    v1::{AdapterLoaded, PolicyVersion},
    version::BadDigest,
};
use tina_sampler::PolicyAdapter;
use tokio::{task::JoinError, time::Instant};

use crate::check::RunPlan;

/// A colocated worker times its probe at least once in this many adapters, so that the scheduler
/// doesn't rely for long on one measurement that was disturbed.
const MAX_PROBE_INTERVAL: u64 = 16;

/// Prepares a run's adapters for sampling. The loader may be used on any thread while the engine
/// samples.
#[derive(Clone, Debug)]
pub(crate) struct AdapterLoader {
    pub(crate) decoder: Arc<Decoder>,
    pub(crate) plan: RunPlan,
    probe_timing: Arc<Mutex<ProbeTiming>>,
}

/// The scheduler estimates a worker's speed from the time of its probe.
#[derive(Debug, Default)]
struct ProbeTiming {
    /// The number of adapters that were taken over from the learner.
    adopted: u64,
    /// The time of the last probe that the worker computed itself.
    seconds: f64,
}

/// An adapter that is packed and ready for sampling.
#[derive(Clone, Debug)]
pub(crate) struct ReadyAdapter {
    pub(crate) adapter: PolicyAdapter,
    /// The message to send to the coordinator once the engine uses this adapter. It holds the
    /// log-probs of a fixed test sequence, which the coordinator compares with the learner's to
    /// verify the weight sync.
    pub(crate) acknowledgement: AdapterLoaded,
}

/// Why an adapter can't be sampled with. The worker reports this, and keeps its current adapter.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdapterError {
    #[error(transparent)]
    BadDigest(#[from] BadDigest),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("adapter {}: {source}", version.short())]
    Model {
        version: PolicyVersion,
        source: Box<ModelError>,
    },
    #[error(
        "adapter {}: a log-prob of the probe is {logprob}, but it must be finite (the probe is the test sequence that verifies weight sync)",
        version.short()
    )]
    Probe {
        version: PolicyVersion,
        logprob: f32,
    },
    #[error("adapter {}: {source}", version.short())]
    Thread {
        version: PolicyVersion,
        source: JoinError,
    },
}

impl AdapterError {
    pub(crate) fn model(version: &PolicyVersion, error: ModelError) -> Self {
        Self::Model {
            version: version.clone(),
            source: Box::new(error),
        }
    }
}

impl AdapterLoader {
    pub(crate) fn new(decoder: Arc<Decoder>, plan: RunPlan) -> Self {
        Self {
            decoder,
            plan,
            probe_timing: Arc::default(),
        }
    }

    /// Prepares an adapter from its safetensors file, whose SHA-256 was [verified during a
    /// transfer](tina_net::adapters::GrpcTransport::fetch). It fails if the bytes aren't a valid
    /// adapter for this run, or if [`AdapterLoader::prepare`] fails.
    pub(crate) fn load(
        &self,
        version: PolicyVersion,
        bytes: &[u8],
    ) -> Result<ReadyAdapter, AdapterError> {
        let (lora, decoder) = (&self.plan.lora, &self.decoder);
        let adapter = Adapter::from_safetensors(bytes, lora, decoder.config(), decoder.device())
            .map_err(|error| AdapterError::model(&version, error))?;
        self.prepare(version, adapter)
    }

    /// Takes over the adapter of a learner in this process, with its log-probs for the probe. The
    /// worker still computes the probe now and then, in order to time it.
    pub(crate) fn adopt(
        &self,
        version: PolicyVersion,
        shared: SharedAdapter,
    ) -> Result<ReadyAdapter, AdapterError> {
        let mut timing = self
            .probe_timing
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        timing.adopted += 1;
        let is_due =
            timing.adopted.is_power_of_two() || timing.adopted.is_multiple_of(MAX_PROBE_INTERVAL);
        let mut ready = if !is_due && shared.probe[..] == self.plan.probe[..] {
            ReadyAdapter::new(
                version,
                shared.adapter,
                shared.probe_logprobs,
                timing.seconds,
            )?
        } else {
            self.prepare(version, shared.adapter)?
        };
        timing.seconds = ready.acknowledgement.seconds;
        ready.acknowledgement.is_shared = true;
        Ok(ready)
    }

    /// Computes the adapter's log-probs for the probe, a short fixed sequence that verifies weight
    /// sync. Fails if they are not finite.
    pub(crate) fn prepare(
        &self,
        version: PolicyVersion,
        adapter: Adapter,
    ) -> Result<ReadyAdapter, AdapterError> {
        let start = Instant::now();
        let decoder = &self.decoder;
        let probe_logprobs = decoder
            .sequence_log_probs(&self.plan.probe, Some(&adapter), &Distribution::FULL)
            .map_err(|error| AdapterError::model(&version, error))?;
        let seconds = start.elapsed().as_secs_f64();
        ReadyAdapter::new(version, adapter, probe_logprobs, seconds)
    }
}

impl ReadyAdapter {
    fn new(
        version: PolicyVersion,
        adapter: Adapter,
        probe_logprobs: Vec<f32>,
        seconds: f64,
    ) -> Result<Self, AdapterError> {
        if let Some(&logprob) = probe_logprobs.iter().find(|logprob| !logprob.is_finite()) {
            return Err(AdapterError::Probe { version, logprob });
        }

        let acknowledgement = AdapterLoaded {
            version: Some(version.clone()),
            probe_logprobs,
            seconds,
            ..AdapterLoaded::default()
        };
        let adapter = PolicyAdapter::new(version, adapter)?;
        Ok(Self {
            adapter,
            acknowledgement,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{adapter, decoder, plan};

    #[test]
    fn a_learners_probe_is_taken_over_once_the_worker_has_timed_its_own() {
        let (decoder, plan) = (decoder(), plan());
        let (version, bytes) = adapter(0.1);
        let mut shared = SharedAdapter {
            digest: version.digest.clone(),
            adapter: Adapter::from_safetensors(
                &bytes,
                &plan.lora,
                decoder.config(),
                decoder.device(),
            )
            .unwrap(),
            probe: plan.probe.to_vec(),
            probe_logprobs: vec![-1.0; 3],
        };
        let loader = AdapterLoader::new(decoder, plan);
        let adopt = |shared: &SharedAdapter| {
            loader
                .adopt(version.clone(), shared.clone())
                .unwrap()
                .acknowledgement
        };

        let [first, second, third, fourth] = [&shared; 4].map(adopt);
        assert_ne!(first.probe_logprobs, shared.probe_logprobs);
        assert_eq!(third.probe_logprobs, shared.probe_logprobs);
        assert_eq!(third.seconds, second.seconds);
        assert!(first.is_shared && third.is_shared);
        assert_eq!(fourth.probe_logprobs, first.probe_logprobs);

        shared.probe.pop();
        assert_eq!(adopt(&shared).probe_logprobs, first.probe_logprobs);
    }

    #[test]
    fn bytes_that_are_no_adapter_are_refused_and_each_adapter_has_its_own_probe() {
        let (decoder, plan) = (decoder(), plan());
        let loader = AdapterLoader::new(decoder, plan);
        let named = PolicyVersion::from_bytes(1, b"nonsense");
        let error = loader
            .load(named.clone(), b"nonsense")
            .unwrap_err()
            .to_string();
        assert!(error.contains("safetensors"), "{error}");
        assert!(error.contains(&named.short().to_string()), "{error}");
        let (named, infinite) = adapter(f64::INFINITY);
        let error = loader.load(named, &infinite).unwrap_err().to_string();
        assert!(error.contains("not finite"), "{error}");
        let [one, other] = [0.1, -0.2].map(|shift| {
            let (version, bytes) = adapter(shift);
            let ready = loader.load(version.clone(), &bytes).unwrap();
            assert_eq!(ready.adapter.version(), &version);
            assert!(!ready.acknowledgement.is_shared);
            ready.acknowledgement.probe_logprobs
        });
        assert_eq!((one.len(), other.len()), (3, 3));
        assert_ne!(one, other);
    }
}
