//! Policy versions are content-addressed: `{step, SHA-256 of the adapter's safetensors file}`.

use std::fmt;

use tina_base::{
    Version,
    digest::{DIGEST_BYTES, Digest, hex, sha256},
};

use crate::v1::PolicyVersion;

/// The error for a policy version whose digest doesn't have the length of a SHA-256.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "policy version of step {step}: its digest has {found} bytes, a SHA-256 has {DIGEST_BYTES}"
)]
pub struct BadDigest {
    pub step: u64,
    pub found: usize,
}

/// Writes bytes in JSON as [`hex`].
pub(crate) fn serialize_hex<S: serde::Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&hex(bytes))
}

impl PolicyVersion {
    pub fn new(step: u64, digest: Digest) -> Self {
        Self {
            step,
            digest: digest.to_vec(),
        }
    }

    /// Returns the policy version for `step`, with the digest of the adapter file `bytes`.
    pub fn from_bytes(step: u64, bytes: &[u8]) -> Self {
        Self::new(step, sha256(bytes))
    }

    /// Returns the digest, or an error if it doesn't have the length of a SHA-256.
    pub fn checked_digest(&self) -> Result<Digest, BadDigest> {
        self.digest.as_slice().try_into().map_err(|_| BadDigest {
            step: self.step,
            found: self.digest.len(),
        })
    }

    /// Returns the version as an identifier, or `None` if its digest doesn't have 32 bytes.
    pub fn id(&self) -> Option<Version> {
        Some(Version {
            step: self.step,
            digest: self.checked_digest().ok()?,
        })
    }

    /// The whole digest in lower-case hex.
    pub fn digest_hex(&self) -> String {
        hex(&self.digest)
    }

    /// Displays the step and the first four bytes of the digest: `12:ab12cd34`.
    pub fn short(&self) -> ShortVersion<'_> {
        ShortVersion(self)
    }
}

impl From<Version> for PolicyVersion {
    fn from(version: Version) -> Self {
        Self::new(version.step, version.digest)
    }
}

/// Displays a version as `12:ab12cd34`, or as `12:-` if the digest is missing.
#[derive(Clone, Copy, Debug)]
pub struct ShortVersion<'a>(&'a PolicyVersion);

impl fmt::Display for ShortVersion<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PolicyVersion { step, digest } = self.0;
        match &digest[..digest.len().min(4)] {
            [] => write!(f, "{step}:-"),
            start => write!(f, "{step}:{}", hex(start)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_named_by_step_and_content() {
        let version = PolicyVersion::from_bytes(12, b"abc");
        // FIPS 180-2, appendix B.1.
        assert_eq!(
            version.digest_hex(),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
        assert_eq!(version.short().to_string(), "12:ba7816bf");
        assert_eq!(version.checked_digest(), Ok(sha256(b"abc")));
        assert_eq!(version, PolicyVersion::new(12, sha256(b"abc")));
        assert_ne!(version, PolicyVersion::from_bytes(12, b"abd"));
        assert_ne!(version, PolicyVersion::from_bytes(13, b"abc"));
    }

    #[test]
    fn a_digest_of_the_wrong_length_is_refused() {
        for found in [0, 1, 31, 33] {
            let version = PolicyVersion {
                step: 3,
                digest: vec![7; found],
            };
            assert_eq!(version.checked_digest(), Err(BadDigest { step: 3, found }));
        }
        assert_eq!(PolicyVersion::default().short().to_string(), "0:-");
    }
}
