//! Adapters from `run.store`, so that a coordinator need not send them to every machine.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use tina_config::RunSection;
use tina_net::{
    adapters::{GrpcTransport, TransportError},
    host::is_loopback_url,
};
use tina_proto::v1::PolicyVersion;
use tina_remote_store::Store;
use tokio::time::timeout;
use tracing::info;

/// How long the worker waits for the store. There is one more second for every 4 MiB.
const PATIENCE: Duration = Duration::from_secs(10);
/// After this many failures in a row, the worker doesn't ask the store again.
const FAILURES: u32 = 3;

/// The store of a run whose coordinator is on another machine.
#[derive(Debug)]
pub(crate) struct StoredAdapters {
    store: Store,
    /// The number of failures in a row.
    failures: AtomicU32,
}

impl StoredAdapters {
    /// The store that the run's config names. Returns `None` if it names none, or if the
    /// coordinator at `url` is on this machine.
    pub(crate) fn of(run: &RunSection, url: &str) -> Option<Self> {
        let root = run.store.as_ref().filter(|_| !is_loopback_url(url))?;
        let store = Store::open(root, &run.name);
        let store = store.inspect_err(|error| info!("adapters come from the coordinator: {error}"));
        Some(Self {
            store: store.ok()?,
            failures: AtomicU32::new(0),
        })
    }

    /// Fetches an adapter of at most `bytes` bytes from the store, or else from the coordinator,
    /// and checks its digest.
    pub(crate) async fn fetch(
        &self,
        version: &PolicyVersion,
        bytes: u64,
        coordinator: &GrpcTransport,
    ) -> Result<Vec<u8>, TransportError> {
        if self.failures.load(Ordering::Relaxed) < FAILURES {
            let digest = version.digest_hex();
            let fetching = self.store.fetch(&digest, bytes as usize);
            let patience = PATIENCE + Duration::from_secs(bytes >> 22);
            let why = match timeout(patience, fetching).await {
                Ok(Ok(adapter)) => {
                    self.failures.store(0, Ordering::Relaxed);
                    info!(version = %version.short(), "adapter from {}", self.store.place());
                    return Ok(adapter);
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("{} is slow", self.store.place()),
            };
            self.failures.fetch_add(1, Ordering::Relaxed);
            info!(version = %version.short(), why, "the adapter comes from the coordinator");
        }
        coordinator.fetch(version).await
    }
}
