//! Reassembles an adapter from its chunks, and validates them.

use tina_base::digest::{Sha256, hex};
use tina_proto::{
    v1::{AdapterChunk, PolicyVersion},
    version::BadDigest,
};

use super::{ChunkError, TransportError};

/// The buffer grows by this factor, up to the declared size. Doubling would copy most bytes again,
/// and trusting the declared size would let one small chunk allocate gigabytes.
const GROWTH: usize = 32;

/// Collects the bytes of one adapter in order. Memory grows with the received data, and never
/// beyond the limit.
#[derive(Debug)]
pub(super) struct Assembly {
    version: PolicyVersion,
    limit: u64,
    total: Option<u64>,
    bytes: Vec<u8>,
    /// The hash of `bytes`. It is updated with each chunk, so that hashing overlaps with the
    /// transfer. It is `None` if the sender's own check is relied on.
    hash: Option<Sha256>,
}

impl Assembly {
    pub(super) fn new(version: PolicyVersion, limit: u64) -> Result<Self, BadDigest> {
        version.checked_digest()?;
        Ok(Self {
            version,
            limit,
            total: None,
            bytes: Vec::new(),
            hash: Some(Sha256::default()),
        })
    }

    /// Collects the bytes in the memory of `buffer`. It must be called before the first chunk.
    pub(super) fn use_buffer(&mut self, mut buffer: Vec<u8>) {
        debug_assert!(self.bytes.is_empty(), "received bytes would be lost");
        buffer.clear();
        self.bytes = buffer;
    }

    pub(super) fn skip_digest_check(&mut self) {
        self.hash = None;
    }

    pub(super) fn checks_digest(&self) -> bool {
        self.hash.is_some()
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
            .map_err(|source| TransportError::BadChunk {
                version: self.version.short().to_string(),
                source,
            })?;
        self.total = Some(total);
        if let Some(hash) = &mut self.hash {
            hash.update(&chunk.data);
        }

        let needed = self.bytes.len() + chunk.data.len();
        if needed > self.bytes.capacity() {
            let capacity = capacity_for(needed, total as usize);
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        self.bytes.extend_from_slice(&chunk.data);
        Ok(())
    }

    /// Checks that the chunk is the next chunk of this adapter, and returns the adapter's total
    /// size.
    fn fits(&self, chunk: &AdapterChunk) -> Result<u64, ChunkError> {
        let named = chunk.version.as_ref();
        if named.is_some_and(|named| named.digest != self.version.digest) {
            return Err(ChunkError::OtherVersion);
        }

        let total = self.total.unwrap_or(chunk.total);
        if chunk.total != total {
            return Err(ChunkError::SizeChanged {
                from: total,
                to: chunk.total,
            });
        }
        if total == 0 || total > self.limit {
            return Err(ChunkError::Size {
                total,
                limit: self.limit,
            });
        }

        let held = self.held();
        if chunk.offset != held {
            return Err(ChunkError::Offset {
                found: chunk.offset,
                expected: held,
            });
        }
        if chunk.data.len() as u64 > total - held {
            return Err(ChunkError::TooLong { total });
        }
        Ok(total)
    }

    /// Returns the bytes, unless their digest was computed and doesn't match the policy version.
    pub(super) fn finish(self) -> Result<Vec<u8>, TransportError> {
        if let Some(found) = self.hash.map(Sha256::finish)
            && found[..] != self.version.digest[..]
        {
            return Err(TransportError::WrongContent {
                version: self.version.short().to_string(),
                found: hex(&found),
            });
        }
        Ok(self.bytes)
    }
}

/// Returns the smallest of `total`, `total / GROWTH` and so on that has room for `needed` bytes.
/// Counting down from the total keeps the last copy small.
fn capacity_for(needed: usize, total: usize) -> usize {
    let mut capacity = total;
    while capacity / GROWTH >= needed.max(1) {
        capacity /= GROWTH;
    }
    capacity
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapters::CHUNK_BYTES;

    #[test]
    fn the_buffer_follows_the_received_bytes_and_copies_few_of_them() {
        for total in [1, CHUNK_BYTES + 1, 20_000_000, 148_000_000, 4_000_000_000] {
            let (mut capacity, mut copied) = (0, 0);
            for held in (0..total).step_by(CHUNK_BYTES) {
                let needed = total.min(held + CHUNK_BYTES);
                if needed > capacity {
                    capacity = capacity_for(needed, total);
                    copied += held;
                    assert!((needed..needed * GROWTH).contains(&capacity));
                }
            }
            assert_eq!(capacity, total);
            assert!(copied <= total / (GROWTH - 1), "{copied} of {total}");
        }
    }
}
