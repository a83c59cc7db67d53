//! An in-memory adapter store, keyed by digest, which implements the `Adapters` service: the
//! learner publishes adapters and the workers fetch them.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures::Stream;
use tina_base::{digest::hex, host::is_loopback_ip};
use tina_proto::v1::{
    AdapterChunk, AdapterRequest, PolicyVersion, PublishReply, adapters_server::Adapters,
};
use tonic::{Request, Response, Status, Streaming};

use super::{
    LOCAL_UPLOAD_KEY, Uploader, chunks,
    inbox::{Inbox, Publication},
};

/// The number of adapters that are kept besides the pinned adapter, which workers currently fetch.
/// The learner can therefore publish `MAX_UNPINNED` new adapters before one of them has to be
/// pinned.
const MAX_UNPINNED: usize = 2;

#[derive(Debug)]
pub struct AdapterStore {
    inbox: Inbox,
    held: Mutex<StoreContents>,
}

#[derive(Debug, Default)]
struct StoreContents {
    /// The digest of the adapter that workers fetch. This adapter is never evicted.
    pinned: Vec<u8>,
    adapters: VecDeque<(PolicyVersion, Arc<Vec<u8>>)>,
}

impl AdapterStore {
    /// Creates a store that accepts adapters of up to `limit` bytes.
    pub fn new(limit: u64) -> Self {
        Self {
            inbox: Inbox::new(limit),
            held: Mutex::default(),
        }
    }

    fn held(&self) -> MutexGuard<'_, StoreContents> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find(&self, digest: &[u8]) -> Option<(PolicyVersion, Arc<Vec<u8>>)> {
        let held = self.held();
        let mut adapters = held.adapters.iter();
        let found = adapters.find(|(version, _)| version.digest == digest);
        found.cloned()
    }

    pub fn get(&self, digest: &[u8]) -> Option<Arc<Vec<u8>>> {
        self.find(digest).map(|(_, bytes)| bytes)
    }

    /// Protects the adapter with this digest from eviction until another adapter is pinned.
    pub fn pin(&self, digest: &[u8]) {
        self.held().pinned = digest.to_vec();
    }

    /// Stores an adapter, and evicts the oldest unpinned adapters if there are too many.
    pub fn put(&self, version: PolicyVersion, bytes: Arc<Vec<u8>>) {
        let mut held = self.held();
        let StoreContents { pinned, adapters } = &mut *held;
        adapters.retain(|(other, _)| other.digest != version.digest);
        adapters.push_back((version, bytes));
        let is_free = |(version, _): &(PolicyVersion, _)| version.digest != *pinned;
        let surplus = adapters.iter().filter(|held| is_free(held)).count();
        for _ in MAX_UNPINNED..surplus {
            // An adapter that is still being fetched or saved keeps its memory.
            if let Some(oldest) = adapters.iter().position(is_free)
                && let Some((_, bytes)) = adapters.remove(oldest)
                && let Some(bytes) = Arc::into_inner(bytes)
            {
                self.inbox.recycle(bytes);
            }
        }
    }

    /// Receives and stores the adapter of a Publish stream.
    pub async fn receive(
        &self,
        chunks: impl Stream<Item = Result<AdapterChunk, Status>> + Unpin,
    ) -> Result<PublishReply, Status> {
        self.receive_from(chunks, Uploader::Other).await
    }

    async fn receive_from(
        &self,
        chunks: impl Stream<Item = Result<AdapterChunk, Status>> + Unpin,
        uploader: Uploader,
    ) -> Result<PublishReply, Status> {
        let stored = |version: &PolicyVersion| {
            let bytes = self.get(&version.digest)?;
            Some(bytes.len() as u64)
        };
        let (version, held) = match self.inbox.receive(chunks, stored, uploader).await? {
            Publication::Held { version, held } => (version, held),
            Publication::Complete { version, bytes } => {
                let held = bytes.len() as u64;
                self.put(version.clone(), bytes.into());
                (version, held)
            }
        };
        let version = Some(version);
        Ok(PublishReply { version, held })
    }
}

fn is_local_upload<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(LOCAL_UPLOAD_KEY)
        && request
            .remote_addr()
            .is_some_and(|peer| is_loopback_ip(peer.ip()))
}

#[tonic::async_trait]
impl Adapters for AdapterStore {
    type FetchStream = Pin<Box<dyn Stream<Item = Result<AdapterChunk, Status>> + Send>>;

    async fn fetch(
        &self,
        request: Request<AdapterRequest>,
    ) -> Result<Response<Self::FetchStream>, Status> {
        let AdapterRequest { digest, offset } = request.into_inner();
        let (version, bytes) = self.find(&digest).ok_or_else(|| {
            let name = hex(&digest);
            Status::not_found(format!(
                "adapter {name} is not available; a newer version has replaced it"
            ))
        })?;
        Ok(Response::new(Box::pin(chunks(version, bytes, offset)?)))
    }

    async fn publish(
        &self,
        request: Request<Streaming<AdapterChunk>>,
    ) -> Result<Response<PublishReply>, Status> {
        let uploader = if is_local_upload(&request) {
            Uploader::LocalChild
        } else {
            Uploader::Other
        };
        let reply = self.receive_from(request.into_inner(), uploader).await?;
        Ok(Response::new(reply))
    }
}

#[cfg(test)]
mod tests {
    use tina_base::digest::sha256;
    use tonic::transport::server::TcpConnectInfo;

    use super::*;

    #[test]
    fn only_a_marked_upload_over_loopback_is_local() {
        let is_local = |peer: &str, is_marked: bool| {
            let mut request = Request::new(());
            request.extensions_mut().insert(TcpConnectInfo {
                local_addr: None,
                remote_addr: peer.parse().ok(),
            });
            if is_marked {
                request
                    .metadata_mut()
                    .insert(LOCAL_UPLOAD_KEY, "1".parse().unwrap());
            }
            is_local_upload(&request)
        };
        assert!(is_local("127.0.0.1:9", true));
        assert!(!is_local("127.0.0.1:9", false));
        assert!(!is_local("192.0.2.1:9", true));
        assert!(!is_local("unknown", true));
    }

    #[tokio::test]
    async fn an_upload_reuses_the_memory_of_an_evicted_adapter() {
        let store = AdapterStore::new(1 << 20);
        let version = |bytes: &[u8]| PolicyVersion::new(1, sha256(bytes));
        for byte in 0..=MAX_UNPINNED as u8 {
            let bytes = vec![byte; 1000];
            store.put(version(&bytes), bytes.into());
        }

        let bytes = Arc::new(vec![9; 10]);
        let upload = chunks(version(&bytes), Arc::clone(&bytes), 0).unwrap();
        store.receive(Box::pin(upload)).await.unwrap();

        let stored = store.get(&version(&bytes).digest).unwrap();
        assert_eq!(stored, bytes);
        assert_eq!(stored.capacity(), 1000);
    }

    #[test]
    fn the_policy_s_adapter_stays_whatever_is_published_and_goes_after_the_next() {
        let store = AdapterStore::new(1 << 20);
        let version = |step: u64| PolicyVersion::new(step, [step as u8; 32]);
        let publish = |step: u64| store.put(version(step), vec![step as u8].into());
        let held = |steps: std::ops::Range<u64>| -> Vec<u64> {
            steps
                .filter(|step| store.get(&version(*step).digest).is_some())
                .collect()
        };
        publish(9);
        store.pin(&version(9).digest);
        (1..9).for_each(publish);
        assert_eq!(held(0..20), [7, 8, 9]);
        publish(10);
        store.pin(&version(10).digest);
        (11..14).for_each(publish);
        assert_eq!(held(0..20), [10, 12, 13]);
    }
}
