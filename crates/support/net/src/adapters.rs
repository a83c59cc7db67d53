//! Weight sync: transfers LoRA adapters between processes, and identifies them by content hash.
//!
//! [`GrpcTransport`] works everywhere. It sends chunks over the `Adapters` service, checks sizes
//! before it allocates memory, resumes after a broken stream, and accepts an adapter only if its
//! SHA-256 matches. Only a coordinator and the processes that it starts rely on each other's hash.
//! [`AdapterStore`] is the server side. Between GPUs of one machine, an adapter
//! may be sent over [NCCL](crate::gpu_link) instead.

mod assembly;
mod inbox;
mod store;

use std::{sync::Arc, time::Duration};

use assembly::Assembly;
use futures::{Stream, stream};
pub use store::AdapterStore;
use tina_proto::{
    v1::{AdapterChunk, AdapterRequest, PolicyVersion, adapters_client::AdaptersClient},
    version::BadDigest,
};
use tokio::time::timeout;
use tonic::{Code, Request, Status, metadata::MetadataValue, transport::Channel};
use tracing::{debug, warn};

use crate::{
    backoff::{self, Backoff},
    client::{
        AuthChannel, AuthInterceptor, CALL_DEADLINE, CHUNK_DEADLINE, STREAM_OPEN_DEADLINE,
        adapters_client,
    },
    gpu_link::NcclTransport,
};

/// The number of adapter bytes in one gRPC message.
pub const CHUNK_BYTES: usize = 512 << 10;
/// The largest accepted adapter size in bytes. The limit is twice the size of a rank-128 LoRA
/// adapter on all seven projections of a 7B model.
pub const MAX_ADAPTER_BYTES: u64 = 4 << 30;
/// The number of consecutive attempts without progress after which an adapter transfer fails.
const MAX_ATTEMPTS_WITHOUT_PROGRESS: u32 = 6;

/// Where an upload comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uploader {
    /// A process that the coordinator has started, and that reaches it over loopback. The bytes don't
    /// leave the machine, so they aren't hashed again.
    LocalChild,
    Other,
}

/// The metadata key that marks the uploads of [`Uploader::LocalChild`].
const LOCAL_UPLOAD_KEY: &str = "tina-local-upload";

/// An adapter transfer failed. `version` is the requested policy version.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error(transparent)]
    BadDigest(#[from] BadDigest),
    /// The SHA-256 of the received adapter differs from the digest that identifies its policy
    /// version.
    #[error("adapter {version}: checksum mismatch: the received data has SHA-256 {found}")]
    WrongContent {
        version: String,
        /// The hex digest of the received bytes.
        found: String,
    },
    /// A chunk is inconsistent with the earlier chunks.
    #[error("adapter {version}: {source}")]
    BadChunk { version: String, source: ChunkError },
    /// The peer rejected the request, and a retry would not help.
    #[error("adapter {version}: the peer refused the transfer: {status}")]
    Refused {
        version: String,
        status: Box<Status>,
    },
    /// Several consecutive attempts made no progress.
    #[error("adapter {version}: transfer failed after {attempts} attempts, at byte {held}: {last}")]
    GaveUp {
        version: String,
        /// The number of attempts since the last progress.
        attempts: u32,
        /// The number of bytes transferred so far.
        held: u64,
        last: Interruption,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum ChunkError {
    #[error("received a chunk of another version")]
    OtherVersion,
    #[error("the adapter's declared size changed from {from} to {to} bytes during the transfer")]
    SizeChanged { from: u64, to: u64 },
    #[error("the size is {total} bytes, but must be 1 to {limit}")]
    Size { total: u64, limit: u64 },
    #[error("received a chunk at offset {found}, but expected offset {expected}")]
    Offset { found: u64, expected: u64 },
    #[error("received more than the declared {total} bytes")]
    TooLong { total: u64 },
}

/// Sends and receives adapters in chunks, over the gRPC service `Adapters`.
#[derive(Clone, Debug)]
pub struct GrpcTransport {
    client: AdaptersClient<AuthChannel>,
    limit: u64,
    /// The longest wait between two attempts.
    longest_wait: Duration,
    /// How long a fetch waits for the next chunk before it retries.
    chunk_deadline: Duration,
    uploader: Uploader,
}

/// A temporary failure of a transfer.
#[derive(Debug, thiserror::Error)]
pub enum Interruption {
    #[error("no {what} within {} s", deadline.as_secs_f64())]
    TimedOut {
        what: &'static str,
        deadline: Duration,
    },
    #[error(transparent)]
    Call(Box<Status>),
    #[error("the stream ended early")]
    EndedEarly,
    #[error("the server received only {received} of {total} bytes")]
    Incomplete { received: u64, total: usize },
}

/// The reason why a transfer attempt ended before the whole adapter was transferred.
enum AttemptError {
    /// A temporary failure, such as a broken stream, after which a retry may succeed.
    Transient(Interruption),
    Permanent(TransportError),
}

/// Awaits an RPC that transfers the adapter `version`, with a timeout. `what` describes the
/// expected response, for use in the timeout error.
async fn within<T>(
    deadline: Duration,
    what: &'static str,
    version: &PolicyVersion,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, AttemptError> {
    let silent = |_| AttemptError::Transient(Interruption::TimedOut { what, deadline });
    let answer = timeout(deadline, call).await.map_err(silent)?;
    answer.map_err(|status| match status.code() {
        Code::NotFound
        | Code::Unauthenticated
        | Code::PermissionDenied
        | Code::InvalidArgument
        | Code::OutOfRange
        | Code::FailedPrecondition
        | Code::DataLoss
        | Code::Unimplemented => AttemptError::Permanent(TransportError::Refused {
            version: version.short().to_string(),
            status: Box::new(status),
        }),
        _ => AttemptError::Transient(Interruption::Call(Box::new(status))),
    })
}

/// Counts attempts without progress, and backs off between them.
struct Attempts {
    version: String,
    backoff: Backoff,
    without_progress: u32,
    best: u64,
}

impl Attempts {
    fn new(longest_wait: Duration, version: &PolicyVersion) -> Self {
        Self {
            version: version.short().to_string(),
            backoff: Backoff::new(longest_wait, Backoff::seed_for(&version.digest_hex())),
            without_progress: 0,
            best: 0,
        }
    }

    /// Waits until the next attempt is due, or fails if no retry is left. `held` is the number of
    /// bytes transferred so far.
    async fn after(&mut self, broken: AttemptError, held: u64) -> Result<(), TransportError> {
        let last = match broken {
            AttemptError::Transient(why) => why,
            AttemptError::Permanent(error) => return Err(error),
        };
        if held > self.best {
            self.best = held;
            self.without_progress = 0;
            self.backoff.reset();
        }
        self.without_progress += 1;
        if self.without_progress >= MAX_ATTEMPTS_WITHOUT_PROGRESS {
            return Err(TransportError::GaveUp {
                version: self.version.clone(),
                attempts: self.without_progress,
                held,
                last,
            });
        }
        debug!(version = %self.version, held, %last, "adapter transfer interrupted; retrying");
        tokio::time::sleep(self.backoff.next_wait()).await;
        Ok(())
    }
}

impl GrpcTransport {
    /// Creates a transport that accepts adapters of up to [`MAX_ADAPTER_BYTES`].
    pub fn new(channel: Channel, auth: AuthInterceptor) -> Self {
        Self {
            client: adapters_client(channel, auth),
            limit: MAX_ADAPTER_BYTES,
            longest_wait: backoff::MAX_DELAY,
            chunk_deadline: CHUNK_DEADLINE,
            uploader: Uploader::Other,
        }
    }

    /// Sets the maximum adapter size in bytes. Larger adapters are rejected before memory is
    /// allocated for them.
    #[must_use]
    pub fn with_limit(mut self, bytes: u64) -> Self {
        self.limit = bytes;
        self
    }

    #[must_use]
    pub fn with_uploader(mut self, uploader: Uploader) -> Self {
        self.uploader = uploader;
        self
    }

    async fn fetch_once(&self, assembly: &mut Assembly) -> Result<(), AttemptError> {
        let version = assembly.version().clone();
        let request = AdapterRequest {
            digest: version.digest.clone(),
            offset: assembly.held(),
        };
        let mut client = self.client.clone();
        let opening = client.fetch(request);
        let opened = within(STREAM_OPEN_DEADLINE, "response", &version, opening).await?;
        let mut chunks = opened.into_inner();
        while !assembly.is_complete() {
            let chunk = within(self.chunk_deadline, "chunk", &version, chunks.message())
                .await?
                .ok_or(AttemptError::Transient(Interruption::EndedEarly))?;
            assembly.push(chunk).map_err(AttemptError::Permanent)?;
        }
        Ok(())
    }

    /// Makes one upload attempt: sends the part of the adapter that the server doesn't have yet,
    /// and returns how many bytes the server has afterwards.
    async fn publish_once(
        &self,
        version: &PolicyVersion,
        bytes: &Arc<Vec<u8>>,
    ) -> Result<u64, AttemptError> {
        let total = bytes.len() as u64;
        let probe = AdapterChunk {
            version: Some(version.clone()),
            offset: 0,
            total,
            data: Vec::new(),
        };
        let held = self
            .send(version, stream::iter([probe]), CALL_DEADLINE)
            .await?;
        if held >= total {
            return Ok(held);
        }
        let rest = chunk_iter(version.clone(), Arc::clone(bytes), held);
        // The timeout allows for connections as slow as 1 MiB/s.
        let deadline = CHUNK_DEADLINE + Duration::from_secs((total - held) >> 20);
        self.send(version, stream::iter(rest), deadline).await
    }

    /// Fetches the adapter and checks its digest.
    pub async fn fetch(&self, version: &PolicyVersion) -> Result<Vec<u8>, TransportError> {
        self.fetch_into(Assembly::new(version.clone(), self.limit)?)
            .await
    }

    /// Fetches the adapter over loopback from the coordinator that started this process. That has
    /// checked the digest, and the bytes don't leave the machine, so they aren't hashed again.
    pub async fn fetch_from_parent(
        &self,
        version: &PolicyVersion,
    ) -> Result<Vec<u8>, TransportError> {
        let mut assembly = Assembly::new(version.clone(), self.limit)?;
        assembly.skip_digest_check();
        self.fetch_into(assembly).await
    }

    async fn fetch_into(&self, mut assembly: Assembly) -> Result<Vec<u8>, TransportError> {
        let mut attempts = Attempts::new(self.longest_wait, assembly.version());
        while let Err(broken) = self.fetch_once(&mut assembly).await {
            attempts.after(broken, assembly.held()).await?;
        }
        assembly.finish()
    }

    /// Receives an adapter of the given size over NCCL. If that fails, falls back to fetching it
    /// over gRPC.
    pub async fn receive(
        &self,
        version: &PolicyVersion,
        bytes: u64,
        (links, link): (&NcclTransport, &[u8]),
    ) -> Result<Vec<u8>, TransportError> {
        match links.receive(link, bytes, &version.digest).await {
            Ok(bytes) => Ok(bytes),
            Err(why) => {
                warn!(version = %version.short(), why = why.to_string(), "NCCL weight sync failed; falling back to gRPC");
                self.fetch(version).await
            }
        }
    }

    /// Uploads the adapter. Returns once the server has all of it and has accepted it.
    pub async fn publish(
        &self,
        version: &PolicyVersion,
        bytes: &Arc<Vec<u8>>,
    ) -> Result<(), TransportError> {
        version.checked_digest()?;
        let mut attempts = Attempts::new(self.longest_wait, version);
        let mut held = 0;
        loop {
            let broken = match self.publish_once(version, bytes).await {
                Ok(now) if now >= bytes.len() as u64 => return Ok(()),
                Ok(now) => {
                    held = now;
                    AttemptError::Transient(Interruption::Incomplete {
                        received: now,
                        total: bytes.len(),
                    })
                }
                Err(broken) => broken,
            };
            attempts.after(broken, held).await?;
        }
    }

    async fn send(
        &self,
        version: &PolicyVersion,
        chunks: impl Stream<Item = AdapterChunk> + Send + 'static,
        deadline: Duration,
    ) -> Result<u64, AttemptError> {
        let mut client = self.client.clone();
        let mut request = Request::new(chunks);
        if self.uploader == Uploader::LocalChild {
            request
                .metadata_mut()
                .insert(LOCAL_UPLOAD_KEY, MetadataValue::from_static("1"));
        }
        let reply = within(deadline, "reply", version, client.publish(request)).await?;
        Ok(reply.into_inner().held)
    }
}

/// Builds the response to a Fetch call: the adapter's chunks, starting at `offset`.
///
/// # Errors
/// Fails if the offset is past the end of the adapter.
pub fn chunks(
    version: PolicyVersion,
    bytes: Arc<Vec<u8>>,
    offset: u64,
) -> Result<impl Stream<Item = Result<AdapterChunk, Status>> + Send + 'static, Status> {
    let total = bytes.len() as u64;
    if offset > total {
        return Err(Status::out_of_range(format!(
            "adapter {}: offset {offset} exceeds its size of {total} bytes",
            version.short()
        )));
    }
    Ok(stream::iter(chunk_iter(version, bytes, offset).map(Ok)))
}

/// Splits an adapter into chunks. Every chunk carries its offset and the adapter's total size, and
/// the first chunk also carries the policy version.
fn chunk_iter(
    version: PolicyVersion,
    bytes: Arc<Vec<u8>>,
    offset: u64,
) -> impl Iterator<Item = AdapterChunk> + Send + 'static {
    let total = bytes.len();
    let start = usize::try_from(offset).unwrap_or(total).min(total);
    let mut version = Some(version);
    (start..total)
        .step_by(CHUNK_BYTES)
        .map(move |from| AdapterChunk {
            version: version.take(),
            offset: from as u64,
            total: total as u64,
            data: bytes[from..total.min(from + CHUNK_BYTES)].to_vec(),
        })
}

#[cfg(test)]
mod tests;
