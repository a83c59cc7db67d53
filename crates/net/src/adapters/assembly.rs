//! Reassembles an adapter from its chunks, and validates them.

use tina_base::digest::{Sha256, hex};
use tina_proto::{
    v1::{AdapterChunk, PolicyVersion},
    version::BadDigest,
};

use super::TransportError;

/// Collects the bytes of one adapter in order. Memory grows with the received data, and never
/// beyond the limit.
#[derive(Debug)]
pub(super) struct Assembly {
    version: PolicyVersion,
    limit: u64,
    total: Option<u64>,
    bytes: Vec<u8>,
    /// The hash of `bytes`. It is updated with each chunk, so that hashing overlaps with the
    /// transfer.
    hash: Sha256,
}

impl Assembly {
    pub(super) fn new(version: PolicyVersion, limit: u64) -> Result<Self, BadDigest> {
        version.checked_digest()?;
        Ok(Self {
            version,
            limit,
            total: None,
            bytes: Vec::new(),
            hash: Sha256::default(),
        })
    }

    pub(super) fn version(&self) -> &PolicyVersion {
        &self.version
    }

    pub(super) fn held(&self) -> u64 {
        self.bytes.len() as u64
    }

    pub(super) fn is_complete(&self) -> bool {
        self.total == Some(self.held())
    }

    pub(super) fn push(&mut self, chunk: AdapterChunk) -> Result<(), TransportError> {
        let total = self
            .fits(&chunk)
            .map_err(|reason| TransportError::BadChunk {
                version: self.version.short().to_string(),
                reason,
            })?;
        self.total = Some(total);
        self.hash.update(&chunk.data);
        self.bytes.extend_from_slice(&chunk.data);
        Ok(())
    }

    /// Checks that the chunk is the next chunk of this adapter, and returns the adapter's total
    /// size.
    fn fits(&self, chunk: &AdapterChunk) -> Result<u64, String> {
        let (held, limit) = (self.held(), self.limit);
        let named = chunk.version.as_ref();
        if named.is_some_and(|named| named.digest != self.version.digest) {
            return Err("received a chunk of another version".to_owned());
        }
        let total = self.total.unwrap_or(chunk.total);
        if chunk.total != total {
            return Err(format!(
                "the adapter's declared size changed from {total} to {} bytes during the transfer",
                chunk.total
            ));
        }
        if total == 0 || total > limit {
            return Err(format!(
                "the size is {total} bytes, but must be 1 to {limit}"
            ));
        }
        if chunk.offset != held {
            return Err(format!(
                "received a chunk at offset {}, but expected offset {held}",
                chunk.offset
            ));
        }
        if chunk.data.len() as u64 > total - held {
            return Err(format!("received more than the declared {total} bytes"));
        }
        Ok(total)
    }

    /// Returns the bytes if their digest matches the policy version.
    pub(super) fn finish(self) -> Result<Vec<u8>, TransportError> {
        let found = self.hash.finish();
        if found[..] != self.version.digest[..] {
            return Err(TransportError::WrongContent {
                version: self.version.short().to_string(),
                found: hex(&found),
            });
        }
        Ok(self.bytes)
    }
}
