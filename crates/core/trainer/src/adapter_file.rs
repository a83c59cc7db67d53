//! An adapter's file, which is serialized at most once, and only when it is needed.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use tina_base::digest::{Digest, sha256};
use tina_model::Adapter;

use crate::TrainError;

/// An adapter with its file in PEFT's format. Clones share their memory, so another thread can
/// serialize it while training goes on.
#[derive(Clone, Debug)]
pub struct AdapterFile {
    adapter: Adapter,
    bytes: Arc<Mutex<Option<Arc<Vec<u8>>>>>,
    digest: Arc<OnceLock<Digest>>,
}

impl AdapterFile {
    pub(crate) fn new(adapter: Adapter) -> Self {
        Self {
            adapter,
            bytes: Arc::default(),
            digest: Arc::default(),
        }
    }

    /// `adapter` must have been read from `bytes`.
    pub(crate) fn from_bytes(adapter: Adapter, bytes: Arc<Vec<u8>>) -> Self {
        Self {
            bytes: Arc::new(Mutex::new(Some(bytes))),
            ..Self::new(adapter)
        }
    }

    pub(crate) fn adapter(&self) -> &Adapter {
        &self.adapter
    }

    /// Returns the file. This blocks while it is being serialized.
    pub fn into_bytes(self) -> Result<Arc<Vec<u8>>, TrainError> {
        let mut cached = self.cached_bytes();
        if let Some(bytes) = &*cached {
            return Ok(Arc::clone(bytes));
        }
        let bytes = Arc::new(self.adapter.to_safetensors()?);
        Ok(Arc::clone(cached.insert(bytes)))
    }

    /// Returns the file's size in bytes, without serializing it.
    pub fn size(&self) -> Result<usize, TrainError> {
        match &*self.cached_bytes() {
            Some(bytes) => Ok(bytes.len()),
            None => Ok(self.adapter.file_len()?),
        }
    }

    /// Returns the file's SHA-256, without serializing it.
    pub(crate) fn digest(&self) -> Result<Digest, TrainError> {
        if let Some(digest) = self.cached_digest() {
            return Ok(digest);
        }
        let bytes = self.cached_bytes().clone();
        let digest = match bytes {
            Some(bytes) => sha256(&bytes),
            None => self.adapter.file_digest()?,
        };
        Ok(*self.digest.get_or_init(|| digest))
    }

    pub(crate) fn cached_digest(&self) -> Option<Digest> {
        self.digest.get().copied()
    }

    fn cached_bytes(&self) -> MutexGuard<'_, Option<Arc<Vec<u8>>>> {
        self.bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
