//! The inputs and outputs of an engine.

use std::{sync::Arc, time::Duration};

use tina_base::digest::{Digest, sha256};
use tina_model::{Adapter, Distribution, ModelError};
use tina_proto::{
    v1::{Completion, PolicyVersion, SamplingParams},
    version::BadDigest,
};

use crate::SampleError;

use crate::seed::PROMPT_KEY_BYTES;

/// A prompt and its sampling parameters. All its completions share the prompt's KV cache.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Request {
    /// The id that the caller chose for the request. Events refer to the request by this id.
    pub id: u64,
    /// The token ids of the prompt.
    pub prompt: Vec<u32>,
    /// A key that identifies the prompt for seeding. Each completion's seed combines this key, the
    /// engine's seed, the completion's index and the policy version.
    pub prompt_key: [u8; PROMPT_KEY_BYTES],
    /// The sampling parameters, and the conditions that end a completion.
    pub params: SamplingParams,
    /// The oldest policy version to sample from. `None` accepts any version.
    pub version: Option<PolicyVersion>,
    /// If true, the request accepts only `version`. If false, it also accepts newer policy
    /// versions.
    pub exact: bool,
}

impl Request {
    /// Whether a completion may start or continue with this version.
    pub(crate) fn accepts(&self, version: &PolicyVersion) -> bool {
        self.version.as_ref().is_none_or(|wanted| {
            wanted.digest == version.digest || (!self.exact && wanted.step < version.step)
        })
    }
}

/// The distribution from which tokens are sampled with these parameters.
pub fn sampling_distribution(params: &SamplingParams) -> Distribution {
    Distribution {
        temperature: params.temperature,
        top_p: params.top_p,
        top_k: params.top_k,
        min_p: params.min_p,
    }
}

/// The events that [`Engine::step`](crate::Engine::step) returns.
#[derive(Debug)]
pub enum Event {
    /// A completion has new tokens. Only an engine [with token
    /// events](crate::Engine::with_token_events) reports this.
    Tokens {
        /// The id of the request.
        id: u64,
        /// The index of the completion in its request.
        index: u32,
        /// The tokens since the last event.
        tokens: Vec<u32>,
    },
    Completed {
        request: Arc<Request>,
        completion: Completion,
    },
    /// Sampling failed for some completions of a request.
    Failed {
        request: Arc<Request>,
        indices: Vec<u32>,
        error: SampleError,
    },
    /// The engine has switched to a new adapter, and samples all later tokens with it.
    AdapterLoaded {
        version: PolicyVersion,
        /// How long the engine could not sample during the change.
        pause: Duration,
    },
}

/// An adapter to sample with, and its policy version. Clones share the weights.
#[derive(Clone, Debug)]
pub struct PolicyAdapter {
    version: PolicyVersion,
    digest: Digest,
    weights: Option<Adapter>,
}

impl PolicyAdapter {
    /// Pairs adapter weights with their policy version, which contains the digest of the adapter's
    /// file.
    ///
    /// # Errors
    /// Fails if the version's digest doesn't have the length of a SHA-256.
    pub fn new(version: PolicyVersion, weights: Adapter) -> Result<Self, BadDigest> {
        Ok(Self {
            digest: version.checked_digest()?,
            version,
            weights: Some(weights),
        })
    }

    /// Wraps in-memory weights. The version gets the digest that their safetensors file would have.
    ///
    /// # Errors
    /// Fails if the weights can't be read.
    pub fn from_weights(step: u64, weights: Adapter) -> Result<Self, ModelError> {
        let digest = sha256(&weights.to_safetensors()?);
        Ok(Self {
            version: PolicyVersion::new(step, digest),
            digest,
            weights: Some(weights),
        })
    }

    /// Returns the policy of the base model, which has no adapter. Its version has the digest of an
    /// empty file.
    pub fn base() -> Self {
        Self {
            version: PolicyVersion::from_bytes(0, b""),
            digest: sha256(b""),
            weights: None,
        }
    }

    pub fn version(&self) -> &PolicyVersion {
        &self.version
    }

    /// The adapter's digest, which seeds completions.
    pub(crate) fn digest(&self) -> &Digest {
        &self.digest
    }

    /// The weights, or `None` for the model without an adapter.
    pub fn weights(&self) -> Option<&Adapter> {
        self.weights.as_ref()
    }

    /// Adopts `version` if it has the same digest, which happens when a step leaves the weights
    /// unchanged.
    pub(crate) fn rename(&mut self, version: PolicyVersion) {
        if self.version.digest == version.digest {
            self.version = version;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_version_will_do_unless_the_request_is_exact() {
        let wanted = |step, exact| Request {
            version: Some(PolicyVersion::from_bytes(step, b"asked")),
            exact,
            ..Request::default()
        };
        let other = PolicyVersion::from_bytes(5, b"other");
        assert!(wanted(4, false).accepts(&other) && !wanted(4, true).accepts(&other));
        assert!(!wanted(5, false).accepts(&other) && !wanted(6, false).accepts(&other));
        // A version with the same digest is accepted even if its step differs.
        let same = PolicyVersion::from_bytes(2, b"asked");
        assert!(wanted(4, true).accepts(&same));
        assert!(
            Request::default().accepts(&other),
            "a request without a version accepts any"
        );
    }
}
