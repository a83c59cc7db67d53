use std::{
    assert_matches, fmt,
    sync::atomic::{AtomicUsize, Ordering},
};

use async_trait::async_trait;
use futures::stream::BoxStream;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, memory::InMemory,
};
use tina_test_support::http::{MockServer, Response};
use tokio::sync::oneshot;

use super::*;

/// An in-memory store that counts writes and fails permanently after a set number of them.
#[derive(Debug, Default)]
struct FailingStore {
    objects: InMemory,
    written: AtomicUsize,
    fail_after: AtomicUsize,
    /// If set, the next write of a manifest reports that it has started, and waits to be released.
    hold: Mutex<Option<(oneshot::Sender<()>, oneshot::Receiver<()>)>>,
}

impl fmt::Display for FailingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FailingStore")
    }
}

impl FailingStore {
    /// Counts a write, or fails if the allowed number of writes has been used up.
    fn write(&self) -> object_store::Result<()> {
        if self.written.fetch_add(1, Ordering::SeqCst) < self.fail_after.load(Ordering::SeqCst) {
            return Ok(());
        }
        Err(object_store::Error::Generic {
            store: "FailingStore",
            source: "dead".into(),
        })
    }
}

#[async_trait]
impl ObjectStore for FailingStore {
    async fn put_opts(
        &self,
        location: &Name,
        payload: PutPayload,
        options: PutOptions,
    ) -> object_store::Result<PutResult> {
        self.write()?;
        if location.filename() == Some("run.json") {
            let hold = self.hold.lock().unwrap().take();
            if let Some((started, released)) = hold {
                started.send(()).unwrap();
                released.await.unwrap();
            }
        }
        self.objects.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Name,
        options: PutMultipartOptions,
    ) -> object_store::Result<Box<dyn MultipartUpload>> {
        self.objects.put_multipart_opts(location, options).await
    }

    async fn get_opts(
        &self,
        location: &Name,
        options: GetOptions,
    ) -> object_store::Result<GetResult> {
        self.objects.get_opts(location, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, object_store::Result<Name>>,
    ) -> BoxStream<'static, object_store::Result<Name>> {
        match self.write() {
            Ok(()) => self.objects.delete_stream(locations),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    fn list(&self, prefix: Option<&Name>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.objects.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Name>) -> object_store::Result<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(
        &self,
        from: &Name,
        to: &Name,
        options: CopyOptions,
    ) -> object_store::Result<()> {
        self.objects.copy_opts(from, to, options).await
    }
}

/// A test fixture with a local run folder and a remote store.
struct Fixture {
    folder: tempfile::TempDir,
    objects: Arc<FailingStore>,
    store: Arc<Store>,
}

impl Fixture {
    fn new() -> Self {
        let objects = Arc::new(FailingStore::default());
        let name = Name::from("prefix/mine");
        let store = Store::over(objects.clone(), name, "memory/mine".to_owned());
        let fixture = Self {
            folder: tempfile::tempdir().unwrap(),
            objects,
            store: Arc::new(store),
        };
        fixture.fail_after(usize::MAX);
        fs::create_dir_all(fixture.run().join("adapters/000001")).unwrap();
        fixture
    }

    fn run(&self) -> PathBuf {
        self.folder.path().join("run")
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        // Replace the file by renaming, as a real run does.
        let fresh = self.folder.path().join("fresh");
        fs::write(&fresh, bytes).unwrap();
        fs::rename(fresh, self.run().join(name)).unwrap();
    }

    /// Makes the store fail after another `writes` writes. Returns the number of writes since the
    /// previous call.
    fn fail_after(&self, writes: usize) -> usize {
        self.objects.fail_after.store(writes, Ordering::SeqCst);
        self.objects.written.swap(0, Ordering::SeqCst)
    }

    fn saver(&self, writer: &str, before: &Option<Manifest>) -> SnapshotWriter {
        SnapshotWriter::new(self.store.clone(), writer.to_owned(), before.into())
    }

    /// Restores the latest snapshot, and returns its step and files.
    async fn restored(&self) -> (u64, Vec<(String, Vec<u8>)>) {
        let state = self.store.latest().await.unwrap().unwrap();
        let back = self.folder.path().join("back");
        self.store.restore(&state, &back).await.unwrap();
        let content = contents(&back);
        fs::remove_dir_all(back).unwrap();
        (state.step, content)
    }
}

fn contents(folder: &Path) -> Vec<(String, Vec<u8>)> {
    let read = |path: PathBuf| {
        let name = path.strip_prefix(folder).unwrap().display().to_string();
        let link = fs::read_link(&path);
        let link = link.map(|to| to.display().to_string().into_bytes());
        (name, link.unwrap_or_else(|_| fs::read(path).unwrap()))
    };
    saver::files(folder)
        .unwrap()
        .into_iter()
        .map(read)
        .collect()
}

/// Returns fake database contents that are slightly larger than three chunks.
fn database(changed: u8) -> Vec<u8> {
    let mut bytes: Vec<u8> = (0..(3 << 20) + 17).map(|at| (at >> 20) as u8).collect();
    bytes[1 << 20] = changed;
    bytes
}

#[tokio::test]
async fn an_upload_that_dies_at_any_write_leaves_the_state_before() {
    let fixture = Fixture::new();
    let mut saver = fixture.saver("a", &None);
    let adapter = "adapters/000001/adapter_model.safetensors";
    fixture.write("run.db", &database(100));
    fixture.write(adapter, b"one");
    fixture.write("empty", b"");
    std::os::unix::fs::symlink("000001", fixture.run().join("adapters/latest")).unwrap();
    saver.save(&fixture.run(), "id", 1).await.unwrap();
    let first = contents(&fixture.run());
    assert_eq!(
        fixture.fail_after(usize::MAX),
        4 + 1 + 1 + 1,
        "blocks, adapter, state, removal"
    );
    assert_eq!(fixture.restored().await, (1, first.clone()));

    // One database chunk and the adapter change. So the next save uploads those two blobs, writes
    // the manifest, and deletes the two old blobs.
    fixture.write("run.db", &database(101));
    fixture.write(adapter, b"two");
    // The second attempt also needs one write to take the snapshot over.
    for writes in [0, 2, 1] {
        // Blobs that were uploaded before the failure are reused by the next attempt.
        fixture.fail_after(writes);
        saver.save(&fixture.run(), "id", 2).await.unwrap_err();
        fixture.fail_after(usize::MAX);
        assert_eq!(
            fixture.restored().await,
            (1, first.clone()),
            "{writes} writes"
        );
        // Continue with a new writer, as a restarted process would.
        let state = fixture.store.latest().await.unwrap();
        saver = fixture.saver("b", &state);
    }
    fixture.fail_after(usize::MAX);
    saver.save(&fixture.run(), "id", 2).await.unwrap();
    assert_eq!(
        fixture.fail_after(usize::MAX),
        2,
        "both blobs were already uploaded, so only the manifest and the deletion remain"
    );
    assert_eq!(fixture.restored().await, (2, contents(&fixture.run())));
    assert_eq!(fixture.store.blobs().await.unwrap().len(), 5);
}

#[tokio::test]
async fn adapters_go_by_their_digest_and_the_newest_outlive_states_that_lack_them() {
    let fixture = Fixture::new();
    let mut saver = fixture.saver("a", &None);
    let adapters: Vec<Vec<u8>> = (0..6).map(|step| vec![step; 100]).collect();
    for adapter in &adapters {
        fixture
            .store
            .publish(&sha256(adapter), adapter)
            .await
            .unwrap();
    }
    saver.save(&fixture.run(), "id", 6).await.unwrap();
    for (step, adapter) in adapters.iter().enumerate() {
        let found = fixture.store.fetch(&hex(&sha256(adapter)), 100).await;
        assert_eq!(found.is_ok(), step >= 2, "{step}");
        assert!(found.is_err() || found.is_ok_and(|found| found == *adapter));
    }
}

#[tokio::test]
async fn what_is_damaged_or_leads_elsewhere_is_not_restored() {
    let fixture = Fixture::new();
    fixture.write("run.db", &database(100));
    let mut saver = fixture.saver("a", &None);
    saver.save(&fixture.run(), "id", 1).await.unwrap();
    let state = fixture.store.latest().await.unwrap().unwrap();
    let blob = fixture.store.blob(&state.files[0].parts[2]);
    let bytes = fixture.store.get(&blob, 0).await.unwrap().unwrap();
    let back = fixture.folder.path().join("back");
    for (damage, says) in [(Some(vec![1; bytes.len()]), "damaged"), (None, "missing")] {
        match damage {
            Some(bytes) => fixture.store.put(&blob, bytes).await.unwrap(),
            None => fixture.objects.delete(&blob).await.unwrap(),
        }
        let error = fixture.store.restore(&state, &back).await.unwrap_err();
        assert!(error.to_string().contains(says), "{error}");
    }

    let json = serde_json::to_string(&state).unwrap();
    for outside in ["../run.db", "/run.db", ""] {
        let moved = json.replace("run.db", outside);
        fixture
            .store
            .put(&fixture.store.manifest(), moved.into())
            .await
            .unwrap();
        let error = fixture.store.latest().await.unwrap_err();
        assert!(error.to_string().contains("points outside"), "{error}");
    }
}

#[tokio::test]
async fn of_two_coordinators_with_one_run_the_one_that_was_there_first_ends() {
    let fixture = Fixture::new();
    let mut first = fixture.saver("first", &None);
    first.save(&fixture.run(), "id", 1).await.unwrap();
    let state = fixture.store.latest().await.unwrap();
    let mut second = fixture.saver("second", &state);
    first.save(&fixture.run(), "id", 2).await.unwrap();
    second.save(&fixture.run(), "id", 1).await.unwrap();
    for _ in 0..2 {
        let error = first.save(&fixture.run(), "id", 3).await.unwrap_err();
        assert_matches!(&error, StoreError::Taken { writer, .. } if writer == "second");
    }
    second.save(&fixture.run(), "id", 2).await.unwrap();
    assert_eq!(fixture.restored().await.0, 2);

    // A writer that started while the store was unreachable may replace the stored snapshot only if
    // it has the same run id and isn't at an earlier step.
    for (run, step, is_ours) in [("other", 3, false), ("id", 1, false), ("id", 2, true)] {
        let mut late = fixture.saver("late", &None);
        late.before = PreviousSnapshot::Unknown;
        let saved = late.save(&fixture.run(), run, step).await;
        assert_eq!(saved.is_ok(), is_ours, "{run} {step}");
    }
}

#[tokio::test]
async fn a_snapshot_stays_whole_if_another_coordinator_saves_while_its_manifest_is_written() {
    // Each coordinator's write is delayed in turn, while the other one saves.
    for is_new_one_delayed in [true, false] {
        let (fixture, machine) = (Fixture::new(), Fixture::new());
        fixture.write("journal.db", b"step 1");
        machine.write("journal.db", b"step 1");
        let mut old = fixture.saver("old", &None);
        old.save(&fixture.run(), "id", 1).await.unwrap();
        let mut new = fixture.saver("new", &fixture.store.latest().await.unwrap());
        fixture.write("journal.db", b"step 2");

        let ((start, started), (release, released)) = (oneshot::channel(), oneshot::channel());
        *fixture.objects.hold.lock().unwrap() = Some((start, released));
        let folders = (fixture.run(), machine.run());
        let (mut delayed, mut other) =
            (old.save(&folders.0, "id", 2), new.save(&folders.1, "id", 1));
        if is_new_one_delayed {
            std::mem::swap(&mut delayed, &mut other);
        }
        let meanwhile = async {
            started.await.unwrap();
            other.await.unwrap();
            release.send(()).unwrap();
        };
        let (result, ()) = tokio::join!(delayed, meanwhile);
        assert_eq!(result.is_ok(), is_new_one_delayed, "{result:?}");
        assert_eq!(fixture.restored().await, (1, contents(&machine.run())));
    }
}

#[tokio::test]
async fn a_shared_folder_is_a_store_too() {
    let fixture = Fixture::new();
    let root = fixture.folder.path().join("shared/runs");
    assert!(Store::open(root.to_str().unwrap(), "mine").is_err());
    fs::create_dir_all(&root).unwrap();
    let store = Store::open(root.to_str().unwrap(), "mine").unwrap();
    assert!(store.latest().await.unwrap().is_none());
    fixture.write("run.db", &database(1));
    let mut saver = SnapshotWriter::new(Arc::new(store), "a".to_owned(), PreviousSnapshot::Nothing);
    saver.save(&fixture.run(), "id", 1).await.unwrap();
    fixture.write("run.db", &database(2));
    saver.save(&fixture.run(), "id", 2).await.unwrap();
    let store = Store::open(root.to_str().unwrap(), "mine").unwrap();
    let state = store.latest().await.unwrap().unwrap();
    let back = fixture.folder.path().join("back");
    store.restore(&state, &back).await.unwrap();
    assert_eq!(contents(&back), contents(&fixture.run()));
    assert_eq!(fs::read_dir(root.join("mine/blobs")).unwrap().count(), 4);
    let permissions = fs::metadata(root.join("mine")).unwrap().permissions();
    assert_eq!(
        std::os::unix::fs::PermissionsExt::mode(&permissions) & 0o077,
        0
    );
}

async fn first_s3_error(endpoint: &str) -> String {
    first_error_with(AmazonS3Builder::new().with_allow_http(true), endpoint).await
}

async fn first_error_with(builder: AmazonS3Builder, endpoint: &str) -> String {
    let objects = builder
        .with_http_connector(Http)
        .with_retry(RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        })
        .with_bucket_name("mine")
        .with_access_key_id("id")
        .with_secret_access_key("secret")
        .with_endpoint(endpoint)
        .build()
        .unwrap();
    let store = Store::over(Arc::new(objects), "run".into(), "s3://mine/run".into());
    store.latest().await.unwrap_err().to_string()
}

/// S3 returns a redirect without a `Location` header if a bucket isn't in `AWS_REGION`.
#[tokio::test]
async fn a_wrong_region_is_named() {
    let server = MockServer::start(|_| Response::new(301));
    let error = first_s3_error(&server.url()).await;
    assert!(error.contains("incorrectly configured region"), "{error}");
}

#[tokio::test]
async fn a_redirect_takes_no_request_to_another_host() {
    let other = MockServer::start(|_| Response::new(403));
    let location = other.url();
    let server = MockServer::start(move |_| Response::new(307).header("Location", &location));
    let error = first_s3_error(&server.url()).await;
    assert!(other.requests().is_empty(), "{error}");
    assert!(error.contains("307"), "{error}");
}

#[tokio::test]
async fn a_failed_connection_is_reported_with_its_cause() {
    // A socket that doesn't listen refuses connections, and keeps other tests off its port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let error = first_s3_error(&format!("http://{}", socket.local_addr().unwrap())).await;
    assert!(error.contains("os error"), "{error}");
}

#[tokio::test]
async fn a_proxy_gets_the_requests_unless_the_host_is_excluded() {
    let [store, proxy] = [(); 2].map(|()| MockServer::start(|_| Response::new(403)));
    let builder = AmazonS3Builder::new()
        .with_allow_http(true)
        .with_proxy_url(proxy.url());
    let counts = || [store.take_requests().len(), proxy.take_requests().len()];

    first_error_with(builder.clone(), &store.url()).await;
    assert_eq!(counts(), [0, 1]);
    first_error_with(builder.with_proxy_excludes("127.0.0.1"), &store.url()).await;
    assert_eq!(counts(), [1, 0]);
}

/// `object_store` asks for such a client to send a web identity token.
#[tokio::test]
async fn nothing_is_sent_in_plaintext_if_http_is_not_allowed() {
    let server = MockServer::start(|_| Response::new(403));
    let error = first_error_with(AmazonS3Builder::new(), &server.url()).await;
    assert!(server.requests().is_empty(), "{error}");
    assert!(error.contains("scheme is not allowed"), "{error}");
}
