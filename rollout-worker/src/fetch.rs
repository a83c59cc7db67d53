//! The worker's side of weight sync: obtains a new adapter from the nearest place that has it.

use std::sync::Arc;

use tina_base::threads;
use tina_model::{AdapterLoad, OperationCounter};
use tina_net::{
    adapters::{GrpcTransport, TransportError},
    gpu_link::NcclTransport,
};
use tina_proto::v1::PolicyVersion;
use tokio::time::Instant;
use tracing::info;

use crate::{
    adapter::{AdapterError, AdapterLoader, ReadyAdapter},
    stored::StoredAdapters,
};

/// Everything that a background task needs to fetch and prepare one adapter.
pub(crate) struct AdapterFetch {
    pub(crate) version: PolicyVersion,
    /// The size that the coordinator announced, or 0 if it is unknown.
    pub(crate) bytes: u64,
    pub(crate) max_bytes: u64,
    /// The NCCL link over which the learner sends the adapter, or `None` if NCCL isn't used.
    pub(crate) gpu_link: Option<Vec<u8>>,
    pub(crate) coordinator: GrpcTransport,
    /// Whether the coordinator has started this process, and is reached over loopback.
    pub(crate) is_local_child: bool,
    pub(crate) links: NcclTransport,
    pub(crate) stored: Option<Arc<StoredAdapters>>,
    pub(crate) loader: AdapterLoader,
    pub(crate) operations: OperationCounter,
    /// A learner rank in this process may wait for this load, instead of receiving its own copy.
    pub(crate) for_rank: Option<AdapterLoad>,
}

impl AdapterFetch {
    pub(crate) async fn run(mut self) -> Result<ReadyAdapter, AdapterError> {
        let for_rank = self.for_rank.take();
        let ready = self.obtain().await?;
        if let (Some(load), Some(weights)) = (for_rank, ready.adapter.weights()) {
            load.finish(weights);
        }
        Ok(ready)
    }

    async fn obtain(self) -> Result<ReadyAdapter, AdapterError> {
        // A colocated learner already has the adapter in memory. That shortcut can't be used with an
        // NCCL link, because the sender would block without a receiver.
        if self.gpu_link.is_none()
            && let Some(shared) = self.loader.decoder.shared_adapter(&self.version.digest)
        {
            return prepare_in_background(self.version, move |version| {
                self.operations.count(|| self.loader.adopt(version, shared))
            })
            .await;
        }

        let started = Instant::now();
        let bytes = self.download().await?;
        let seconds = started.elapsed().as_secs_f64();
        info!(
            "adapter fetched: {}, {} bytes in {seconds:.2} s",
            self.version.short(),
            bytes.len()
        );
        prepare_in_background(self.version, move |version| {
            self.operations.count(|| self.loader.load(version, &bytes))
        })
        .await
    }

    async fn download(&self) -> Result<Vec<u8>, TransportError> {
        if let Some(link) = &self.gpu_link {
            return self
                .coordinator
                .receive(&self.version, self.bytes, (&self.links, link))
                .await;
        }
        if let Some(stored) = &self.stored {
            return stored
                .fetch(&self.version, self.max_bytes, &self.coordinator)
                .await;
        }
        if self.is_local_child {
            return self.coordinator.fetch_from_parent(&self.version).await;
        }
        self.coordinator.fetch(&self.version).await
    }
}

/// Prepares an adapter on a blocking thread, while the engine keeps sampling with the old one.
async fn prepare_in_background(
    version: PolicyVersion,
    prepare: impl FnOnce(PolicyVersion) -> Result<ReadyAdapter, AdapterError> + Send + 'static,
) -> Result<ReadyAdapter, AdapterError> {
    let name = version.clone();
    let joined = threads::run_blocking(move || prepare(name)).await;
    joined.map_err(|source| AdapterError::Thread { version, source })?
}
