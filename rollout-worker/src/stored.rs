//! Downloads adapters from the run's remote storage (`run.store`), so that the coordinator doesn't
//! have to send them to every machine.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use tina_base::host::is_loopback_url;
use tina_config::RunSection;
use tina_net::adapters::{GrpcTransport, TransportError};
use tina_proto::v1::PolicyVersion;
use tina_remote_store::Store;
use tokio::time::timeout;
use tracing::info;

/// The base timeout for fetching from the store. One second is added for every 4 MiB.
const PATIENCE: Duration = Duration::from_secs(10);
/// The number of consecutive failed downloads after which the worker avoids the remote store.
const FAILURES: u32 = 3;
/// While the worker avoids the store, it tries it once in this many adapters, in case it is back.
const RETRY_EVERY: u32 = 16;

/// Whether to try the store after it has supplied none of the last `misses` adapters.
fn should_try(misses: u32) -> bool {
    misses < FAILURES || misses.is_multiple_of(RETRY_EVERY)
}

/// A client for the run's remote store. Only workers on a different machine than the coordinator
/// use it.
#[derive(Debug)]
pub(crate) struct StoredAdapters {
    store: Store,
    /// The number of adapters in a row that didn't come from the store.
    misses: AtomicU32,
}

impl StoredAdapters {
    /// Opens the remote store in `run.store`. Returns `None` if that key is unset, or if the
    /// coordinator at `url` is on this machine.
    pub(crate) fn open(run: &RunSection, url: &str) -> Option<Self> {
        if is_loopback_url(url) {
            return None;
        }
        let store = Store::open(run.store.as_ref()?, &run.name).inspect_err(|error| {
            info!(
                "run.store can't be opened, so adapters are fetched from the coordinator: {error}"
            )
        });
        Some(Self {
            store: store.ok()?,
            misses: AtomicU32::new(0),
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
        if should_try(self.misses.fetch_add(1, Ordering::Relaxed)) {
            let digest = version.digest_hex();
            let fetching = self.store.fetch(&digest, bytes as usize);
            let patience = PATIENCE + Duration::from_secs(bytes >> 22);
            let why = match timeout(patience, fetching).await {
                Ok(Ok(adapter)) => {
                    self.misses.store(0, Ordering::Relaxed);
                    info!(version = %version.short(), "adapter from {}", self.store.place());
                    return Ok(adapter);
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("{} timed out", self.store.place()),
            };
            info!(version = %version.short(), why, "fetching the adapter from the coordinator instead of run.store");
        }
        coordinator.fetch(version).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_keeps_failing_is_still_tried_now_and_then() {
        let tried: Vec<u32> = (0..40).filter(|misses| should_try(*misses)).collect();
        assert_eq!(tried, [0, 1, 2, 16, 32]);
    }
}
