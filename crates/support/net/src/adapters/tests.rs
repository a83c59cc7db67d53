//! Tests adapter transfers against an in-process server that injects broken streams, stalls and
//! corrupt data.

use std::{
    assert_matches,
    pin::Pin,
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use futures::StreamExt as _;
use tina_proto::v1::{
    PublishReply,
    adapters_server::{Adapters, AdaptersServer},
};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Response, Streaming, transport::Server};

use super::{
    inbox::{Inbox, Publication},
    *,
};
use crate::{
    client::{ClientOptions, connect},
    gpu_link::UNIQUE_ID_BYTES,
};

struct Store {
    adapters: AdapterStore,
    /// The offsets of all Fetch requests so far.
    offsets: Mutex<Vec<u64>>,
    /// How many more streams, in either direction, break after two chunks.
    breaks_left: AtomicU32,
    /// How many more fetches stall after two chunks.
    silences_left: AtomicU32,
    chunks_received: AtomicU32,
}

impl Store {
    fn breaks(&self) -> bool {
        take_one(&self.breaks_left)
    }
}

fn take_one(left: &AtomicU32) -> bool {
    left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
        left.checked_sub(1)
    })
    .is_ok()
}

#[derive(Clone)]
struct Service(Arc<Store>);

#[tonic::async_trait]
impl Adapters for Service {
    type FetchStream = Pin<Box<dyn Stream<Item = Result<AdapterChunk, Status>> + Send>>;

    async fn fetch(
        &self,
        request: Request<AdapterRequest>,
    ) -> Result<Response<Self::FetchStream>, Status> {
        let offset = request.get_ref().offset;
        self.0.offsets.lock().unwrap().push(offset);
        let chunks = self.0.adapters.fetch(request).await?.into_inner();
        Ok(Response::new(if self.0.breaks() {
            let cut = stream::iter([Err(Status::unavailable("cut"))]);
            chunks.take(2).chain(cut).boxed()
        } else if take_one(&self.0.silences_left) {
            chunks.take(2).chain(stream::pending()).boxed()
        } else {
            chunks.boxed()
        }))
    }

    async fn publish(
        &self,
        request: Request<Streaming<AdapterChunk>>,
    ) -> Result<Response<PublishReply>, Status> {
        let counted = request.into_inner().inspect(|chunk| {
            if chunk.as_ref().is_ok_and(|chunk| !chunk.data.is_empty()) {
                self.0.chunks_received.fetch_add(1, Ordering::SeqCst);
            }
        });
        let mut peeked = Box::pin(counted.peekable());
        let probe = match peeked.as_mut().peek().await {
            Some(Ok(chunk)) => chunk.data.is_empty(),
            _ => false,
        };
        let stream = if !probe && self.0.breaks() {
            peeked
                .take(2)
                .chain(stream::iter([Err(Status::unavailable("cut"))]))
                .boxed()
        } else {
            peeked.boxed()
        };
        self.0.adapters.receive(stream).await.map(Response::new)
    }
}

async fn serve() -> (Arc<Store>, GrpcTransport) {
    let store = Arc::new(Store {
        adapters: AdapterStore::new(MAX_ADAPTER_BYTES),
        offsets: Mutex::default(),
        breaks_left: 0.into(),
        silences_left: 0.into(),
        chunks_received: 0.into(),
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = AdaptersServer::new(Service(Arc::clone(&store)));
    tokio::spawn(
        Server::builder()
            .add_service(server)
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    let options = ClientOptions {
        url,
        ..ClientOptions::default()
    };
    let channel = connect(&options).await.unwrap();
    let transport = GrpcTransport {
        longest_wait: Duration::from_millis(1),
        ..GrpcTransport::new(channel, options.interceptor().unwrap())
    };
    (store, transport)
}

fn adapter(bytes: usize) -> (PolicyVersion, Vec<u8>) {
    let bytes: Vec<u8> = (0..bytes).map(|i| ((i * 31) >> 3) as u8).collect();
    (PolicyVersion::from_bytes(4, &bytes), bytes)
}

#[tokio::test]
async fn what_is_published_is_fetched_byte_for_byte() {
    let (store, transport) = serve().await;
    for size in [1, CHUNK_BYTES, 3 * CHUNK_BYTES + 17] {
        let (version, bytes) = adapter(size);
        transport
            .publish(&version, &bytes.clone().into())
            .await
            .unwrap();
        assert_eq!(transport.fetch(&version).await.unwrap(), bytes);
        assert_eq!(transport.fetch_from_parent(&version).await.unwrap(), bytes);
        // Publishing the same adapter again only asks how many bytes the server has, and sends no
        // data.
        let before = store.chunks_received.load(Ordering::SeqCst);
        transport
            .publish(&version, &bytes.clone().into())
            .await
            .unwrap();
        assert_eq!(store.chunks_received.load(Ordering::SeqCst), before);
    }
}

#[tokio::test]
async fn a_fetch_that_breaks_goes_on_from_the_bytes_that_arrived() {
    let (store, transport) = serve().await;
    let (version, bytes) = adapter(5 * CHUNK_BYTES + 1);
    transport
        .publish(&version, &bytes.clone().into())
        .await
        .unwrap();
    store.breaks_left.store(2, Ordering::SeqCst);
    assert_eq!(transport.fetch(&version).await.unwrap(), bytes);
    let step = 2 * CHUNK_BYTES as u64;
    assert_eq!(*store.offsets.lock().unwrap(), [0, step, 2 * step]);
}

#[tokio::test]
async fn a_fetch_that_falls_silent_is_asked_anew_from_the_bytes_that_arrived() {
    let (store, mut transport) = serve().await;
    let (version, bytes) = adapter(3 * CHUNK_BYTES);
    transport
        .publish(&version, &bytes.clone().into())
        .await
        .unwrap();
    store.silences_left.store(1, Ordering::SeqCst);
    // The chunks before the silence must arrive in time, even on a busy machine.
    transport.chunk_deadline = Duration::from_secs(5);
    let fetched = timeout(Duration::from_secs(60), transport.fetch(&version));
    assert_eq!(fetched.await.unwrap().unwrap(), bytes);
    let offsets = store.offsets.lock().unwrap();
    assert_eq!(offsets[..2], [0, 2 * CHUNK_BYTES as u64]);
}

#[tokio::test]
async fn a_publication_that_breaks_goes_on_from_the_bytes_that_arrived() {
    let (store, transport) = serve().await;
    let (version, bytes) = adapter(5 * CHUNK_BYTES + 1);
    store.breaks_left.store(2, Ordering::SeqCst);
    transport
        .publish(&version, &bytes.clone().into())
        .await
        .unwrap();
    assert_eq!(transport.fetch(&version).await.unwrap(), bytes);
    // The adapter has six chunks, and at most two more were in flight when a stream broke.
    assert!(store.chunks_received.load(Ordering::SeqCst) <= 8);
}

#[tokio::test]
async fn streams_that_never_bring_a_byte_are_given_up() {
    let (store, transport) = serve().await;
    let (version, _) = adapter(10);
    // The server knows the version but has no bytes for it.
    store.adapters.put(version.clone(), Arc::default());
    let error = transport.fetch(&version).await.unwrap_err();
    let TransportError::GaveUp { attempts, held, .. } = error else {
        panic!("{error}")
    };
    assert_eq!((attempts, held), (MAX_ATTEMPTS_WITHOUT_PROGRESS, 0));
}

#[tokio::test]
async fn other_bytes_under_the_name_are_refused() {
    let (store, transport) = serve().await;
    let (version, mut bytes) = adapter(1000);
    bytes[500] ^= 1;
    store.adapters.put(version.clone(), bytes.clone().into());
    let error = transport.fetch(&version).await.unwrap_err();
    assert_matches!(error, TransportError::WrongContent { .. });
    let (_, transport) = serve().await;
    let published = transport.publish(&version, &bytes.clone().into()).await;
    let error = published.unwrap_err().to_string();
    assert!(error.contains("SHA-256"), "{error}");
}

#[tokio::test]
async fn an_adapter_that_comes_by_no_link_is_fetched() {
    let (store, transport) = serve().await;
    let (version, bytes) = adapter(1000);
    let published = Arc::new(bytes.clone());
    transport.publish(&version, &published).await.unwrap();
    let links = NcclTransport::on_device(tina_base::device::DeviceName::Cpu);
    let received = transport.receive(&version, 1000, (&links, &[1; UNIQUE_ID_BYTES]));
    assert_eq!(received.await.unwrap(), bytes);
    assert_eq!(*store.offsets.lock().unwrap(), [0]);
}

#[tokio::test]
async fn an_unknown_version_is_refused_at_once() {
    let (store, transport) = serve().await;
    let error = transport.fetch(&adapter(10).0).await.unwrap_err();
    assert_matches!(error, TransportError::Refused { .. });
    assert_eq!(store.offsets.lock().unwrap().len(), 1);
    let nameless = PolicyVersion {
        step: 1,
        digest: vec![1, 2],
    };
    let error = transport.fetch(&nameless).await.unwrap_err();
    assert_matches!(error, TransportError::BadDigest(_));
}

#[tokio::test]
async fn an_adapter_above_the_limit_is_refused_before_its_bytes_are_kept() {
    let (_, transport) = serve().await;
    let (version, bytes) = adapter(1000);
    transport
        .publish(&version, &bytes.clone().into())
        .await
        .unwrap();
    let error = transport.with_limit(999).fetch(&version).await.unwrap_err();
    assert!(error.to_string().contains("1 to 999"), "{error}");
}

fn chunk(version: &PolicyVersion, offset: u64, total: u64, data: &[u8]) -> AdapterChunk {
    AdapterChunk {
        version: Some(version.clone()),
        offset,
        total,
        data: data.to_vec(),
    }
}

#[test]
fn chunks_that_do_not_fit_are_refused() {
    let (version, bytes) = adapter(100);
    let other = PolicyVersion::from_bytes(4, b"other");
    let cases = [
        (chunk(&version, 0, 0, b""), "size"),
        (chunk(&version, 0, u64::MAX, &bytes[..10]), "size"),
        (chunk(&version, 5, 100, &bytes[5..]), "offset 5"),
        (chunk(&version, 0, 50, &bytes), "more than"),
        (chunk(&other, 0, 100, &bytes), "another version"),
    ];
    for (chunk, words) in cases {
        let mut assembly = Assembly::new(version.clone(), 1000).unwrap();
        let error = assembly.push(chunk).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
        assert_eq!(assembly.held(), 0);
    }
    let mut assembly = Assembly::new(version.clone(), 1000).unwrap();
    assembly
        .push(chunk(&version, 0, 100, &bytes[..50]))
        .unwrap();
    assert!(
        assembly
            .push(chunk(&version, 50, 90, &bytes[50..]))
            .is_err()
    );
    assembly
        .push(chunk(&version, 50, 100, &bytes[50..]))
        .unwrap();
    assert!(assembly.is_complete());
    assert_eq!(assembly.finish().unwrap(), bytes);
}

#[tokio::test]
async fn the_inbox_refuses_a_publication_that_names_no_version_or_lies() {
    let inbox = Inbox::new(1000);
    let (version, mut bytes) = adapter(100);
    let nameless = AdapterChunk {
        total: 100,
        data: bytes.clone(),
        ..AdapterChunk::default()
    };
    let status = inbox
        .receive(stream::iter([Ok(nameless)]), |_| None, Uploader::Other)
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    bytes[0] ^= 1;
    let lie = chunk(&version, 0, 100, &bytes);
    let status = inbox
        .receive(stream::iter([Ok(lie)]), |_| None, Uploader::Other)
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::DataLoss);
    // No bytes of the corrupt upload are kept.
    let probe = chunk(&version, 0, 100, b"");
    let answer = inbox
        .receive(stream::iter([Ok(probe)]), |_| None, Uploader::Other)
        .await
        .unwrap();
    assert_eq!(answer, Publication::Held { version, held: 0 });
}

#[tokio::test]
async fn a_local_upload_is_not_hashed_so_nobody_else_can_resume_it() {
    let inbox = Inbox::new(1000);
    let (version, _) = adapter(100);
    let upload = async |bytes: &[u8], uploader| {
        let chunks = stream::iter([Ok(chunk(&version, 0, 100, bytes))]);
        inbox.receive(chunks, |_| None, uploader).await.unwrap()
    };
    assert_matches!(
        upload(&[0; 100], Uploader::LocalChild).await,
        Publication::Complete { .. }
    );

    upload(&[0; 50], Uploader::LocalChild).await;
    assert_matches!(
        upload(b"", Uploader::LocalChild).await,
        Publication::Held { held: 50, .. }
    );
    assert_matches!(
        upload(b"", Uploader::Other).await,
        Publication::Held { held: 0, .. }
    );
}
