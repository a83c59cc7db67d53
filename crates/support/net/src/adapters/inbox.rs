//! The server side of the Publish call: receives and verifies an uploaded adapter.

use std::{
    collections::VecDeque,
    mem,
    sync::{Mutex, PoisonError},
};

use futures::{Stream, StreamExt as _};
use tokio::{sync::Semaphore, time::timeout};
use tonic::Status;

use super::{Assembly, TransportError, Uploader};
use crate::client::CHUNK_DEADLINE;
use tina_proto::v1::{AdapterChunk, PolicyVersion};

/// The maximum number of concurrent adapter uploads, and also the maximum number of interrupted
/// uploads that are kept for resuming.
const MAX_UPLOADS: usize = 2;

/// Receives published adapters. If a stream breaks, its bytes are kept, so that the sender can
/// resume the upload. Memory is bounded by a few adapters of the largest size.
#[derive(Debug)]
pub(super) struct Inbox {
    limit: u64,
    streams: Semaphore,
    partial: Mutex<VecDeque<Assembly>>,
    /// The memory of an evicted adapter, for the next upload. Faulting in new pages would take as
    /// long as the transfer, while the workers wait for it.
    spare: Mutex<Vec<u8>>,
}

/// The result of a Publish stream.
#[derive(Debug, PartialEq)]
pub(super) enum Publication {
    /// The upload is incomplete: the sender stopped early, or only asked how many bytes the server
    /// already has. `held` is that byte count, which the reply reports.
    Held { version: PolicyVersion, held: u64 },
    /// The whole adapter arrived and was accepted. The caller stores it, then replies with its
    /// size.
    Complete {
        version: PolicyVersion,
        /// The safetensors file.
        bytes: Vec<u8>,
    },
}

/// Guards an upload in progress. If the guard is dropped before the adapter is complete, the
/// partial upload returns to the inbox, even when the call is cancelled because the sender
/// disconnected.
struct Receiving<'a> {
    inbox: &'a Inbox,
    assembly: Option<Assembly>,
}

impl Drop for Receiving<'_> {
    fn drop(&mut self) {
        if let Some(assembly) = self.assembly.take().filter(|assembly| assembly.held() > 0) {
            let mut partial = self.inbox.partial();
            if partial.len() >= MAX_UPLOADS {
                partial.pop_front();
            }
            partial.push_back(assembly);
        }
    }
}

impl From<TransportError> for Status {
    fn from(error: TransportError) -> Self {
        match error {
            TransportError::WrongContent { .. } => Status::data_loss(error.to_string()),
            _ => Status::invalid_argument(error.to_string()),
        }
    }
}

impl Inbox {
    /// Creates an inbox that rejects adapters larger than `limit` bytes.
    pub(super) fn new(limit: u64) -> Self {
        Self {
            limit,
            streams: Semaphore::new(MAX_UPLOADS),
            partial: Mutex::default(),
            spare: Mutex::default(),
        }
    }

    /// Keeps the memory of `bytes` for the next upload.
    pub(super) fn recycle(&self, bytes: Vec<u8>) {
        *self.spare() = bytes;
    }

    fn spare(&self) -> std::sync::MutexGuard<'_, Vec<u8>> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn partial(&self) -> std::sync::MutexGuard<'_, VecDeque<Assembly>> {
        self.partial.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, digest: &[u8]) -> Option<Assembly> {
        let mut partial = self.partial();
        let at = partial
            .iter()
            .position(|assembly| assembly.version().digest == digest)?;
        partial.remove(at)
    }

    /// Receives one adapter upload. The `stored` callback returns an adapter's size if the server
    /// already has that adapter. A local upload isn't hashed.
    pub(super) async fn receive(
        &self,
        mut stream: impl Stream<Item = Result<AdapterChunk, Status>> + Unpin,
        stored: impl FnOnce(&PolicyVersion) -> Option<u64>,
        uploader: Uploader,
    ) -> Result<Publication, Status> {
        let _place = self.streams.try_acquire().map_err(|_| {
            Status::resource_exhausted("too many adapters are being published at once; retry later")
        })?;
        let first = next(&mut stream)
            .await?
            .ok_or_else(|| Status::invalid_argument("the adapter upload has no chunks"))?;
        let version = first
            .version
            .clone()
            .ok_or_else(|| Status::invalid_argument("the first chunk has no policy version"))?;
        if let Some(held) = stored(&version) {
            return Ok(Publication::Held { version, held });
        }
        let fresh = Assembly::new(version.clone(), self.limit).map_err(TransportError::from)?;
        let probe = first.data.is_empty();
        // If the first chunk has data at offset 0, the sender is starting over, so the partial
        // upload is dropped.
        let partial = self.take(&version.digest);
        let is_local = uploader == Uploader::LocalChild;
        let partial = partial.filter(|partial| is_local || partial.checks_digest());
        let resumes = probe || first.offset > 0;
        let kept = if resumes { partial } else { None };
        let mut receiving = Receiving {
            inbox: self,
            assembly: Some(kept.unwrap_or(fresh)),
        };
        let mut upcoming = if probe {
            next(&mut stream).await?
        } else {
            Some(first)
        };
        while let Some(assembly) = &mut receiving.assembly {
            let Some(chunk) = upcoming.take() else {
                let held = assembly.held();
                return Ok(Publication::Held { version, held });
            };
            if is_local {
                assembly.skip_digest_check();
            }
            if assembly.held() == 0 {
                assembly.use_buffer(mem::take(&mut self.spare()));
            }
            if let Err(error) = assembly.push(chunk) {
                receiving.assembly = None;
                return Err(error.into());
            }
            if assembly.is_complete() {
                break;
            }
            upcoming = next(&mut stream).await?;
        }
        let whole = receiving.assembly.take();
        let whole = whole.ok_or_else(|| Status::internal("the partial adapter upload was lost"))?;
        Ok(Publication::Complete {
            version,
            bytes: whole.finish()?,
        })
    }
}

async fn next(
    stream: &mut (impl Stream<Item = Result<AdapterChunk, Status>> + Unpin),
) -> Result<Option<AdapterChunk>, Status> {
    timeout(CHUNK_DEADLINE, stream.next())
        .await
        .map_err(|_| Status::deadline_exceeded("timed out waiting for an adapter chunk"))?
        .transpose()
}
