//! Remote storage for a run's checkpoints and other files: S3, Google Cloud Storage, Azure Blob
//! Storage or a shared folder.
//!
//! Each run has its own prefix, which contains:
//! - `blobs/SHA256`: content-addressed files or chunks of files. An adapter's blob is named by the
//!   digest of its policy version.
//! - `run.json`: the [`Manifest`], which lists the files of the latest snapshot and their blobs. It
//!   is written last, so a crash during an upload leaves the previous snapshot intact.
//!
//! [`Store`] publishes adapters and restores snapshots. [`SnapshotWriter`] saves snapshots.

mod http;
mod manifest;
mod saver;

use std::{
    collections::{HashSet, VecDeque},
    error::Error as _,
    fs::{self, File},
    io::{self, Write as _},
    iter,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{
    ClientConfigKey::AllowHttp,
    ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig, UpdateVersion,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::GoogleCloudStorageBuilder,
    local::LocalFileSystem,
    path::Path as Name,
};
use tina_base::{
    digest::{hex, sha256},
    private_folder, threads, without_passwords,
};
use tokio::time::timeout;

use self::http::Http;
pub use self::{
    manifest::{Manifest, ManifestError},
    saver::{PreviousSnapshot, SnapshotWriter},
};

/// The base timeout of a request, including retries. Each MiB transferred adds one second.
const DEADLINE: Duration = Duration::from_secs(90);
/// The time after a request's first attempt beyond which no further retry is started.
const RETRY: Duration = Duration::from_secs(60);
/// How many blobs are uploaded or downloaded concurrently.
const PARALLEL: usize = 4;
/// The number of most recently uploaded adapters that are protected from deletion, because workers
/// may still be downloading them.
const RECENT: usize = 4;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The store rejected a request or didn't respond.
    #[error(
        "run.store, {place}: {message} (credentials and endpoints come from the environment, docs/clusters.md)"
    )]
    Store { place: String, message: String },
    /// The stored data is missing or corrupt.
    #[error("run.store, {place}: {message}")]
    Damaged { place: String, message: String },
    #[error(
        "run.store, {place}: another coordinator, {writer}, has saved this run in the meantime, \
         so it is running on two machines. This coordinator exits without changing the store. \
         Stop the one that you don't need; --resume continues from the snapshot with more steps"
    )]
    Taken {
        place: String,
        /// The other coordinator's unique name.
        writer: String,
    },
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
}

type Result<T, E = StoreError> = std::result::Result<T, E>;

/// Adds the file's name to an I/O error.
fn at(path: &Path) -> impl FnOnce(io::Error) -> StoreError + '_ {
    move |source| StoreError::File {
        path: path.to_owned(),
        source,
    }
}

/// Whether an error says that the store has no conditional writes.
fn is_unsupported(error: &object_store::Error) -> bool {
    use object_store::Error::{NotImplemented, NotSupported};
    // A server's status 501 arrives as a generic error, and a folder without hard links can't
    // create a file only if it is missing.
    let text = error.to_string();
    matches!(error, NotImplemented { .. } | NotSupported { .. })
        || ["Not Implemented", "not supported", "not permitted"]
            .iter()
            .any(|words| text.contains(words))
}

/// The HTTP client's own message doesn't say why a request couldn't be sent.
fn with_root_cause(error: &object_store::Error) -> String {
    let message = error.to_string();
    let causes = iter::successors(error.source(), |cause| (*cause).source());
    without_passwords(&match causes.last().map(ToString::to_string) {
        Some(cause) if !message.contains(&cause) => format!("{message}: {cause}"),
        _ => message,
    })
}

/// An endpoint that the user writes with `http://` is used, unless the variable forbids that.
fn allows_http(prefix: &str) -> String {
    std::env::var(format!("{prefix}_ALLOW_HTTP")).unwrap_or_else(|_| "true".to_owned())
}

/// One run's storage in a bucket or shared folder.
#[derive(Debug)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    /// The run's folder in the bucket.
    folder: Name,
    /// The run's location, for error messages.
    place: String,
    /// The run's folder, if the store is a directory.
    local_folder: Option<PathBuf>,
    /// The digests of the most recently published adapters, newest last.
    recent: Mutex<VecDeque<String>>,
    /// Whether the last request failed.
    is_down: AtomicBool,
    /// Whether the store has refused a conditional write, as folders and some S3 clones do.
    lacks_conditions: AtomicBool,
}

impl Store {
    /// Opens the storage of `run` under `s3://BUCKET/PREFIX`, `gs://`, `az://` or a folder. No
    /// request is sent yet.
    pub fn open(root: &str, run: &str) -> Result<Self> {
        let place = format!("{}/{run}", root.trim_end_matches('/'));
        let (scheme, rest) = root.split_once("://").unwrap_or_default();
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let url = format!("{scheme}://{bucket}");
        let retry = RetryConfig {
            max_retries: 5,
            retry_timeout: RETRY,
            ..RetryConfig::default()
        };
        let opened: object_store::Result<Arc<dyn ObjectStore>> = match scheme {
            "s3" => AmazonS3Builder::from_env()
                .with_url(url)
                .with_retry(retry)
                // Some servers can't delete several objects at once.
                .with_config(AmazonS3ConfigKey::DisableBulkDelete, "true")
                .with_config(AmazonS3ConfigKey::Client(AllowHttp), allows_http("AWS"))
                .with_http_connector(Http)
                .build()
                .map(|store| Arc::new(store) as _),
            "gs" => GoogleCloudStorageBuilder::from_env()
                .with_url(url)
                .with_retry(retry)
                .with_http_connector(Http)
                .build()
                .map(|store| Arc::new(store) as _),
            "az" => MicrosoftAzureBuilder::from_env()
                .with_url(url)
                .with_retry(retry)
                .with_config(AzureConfigKey::Client(AllowHttp), allows_http("AZURE"))
                .with_http_connector(Http)
                .build()
                .map(|store| Arc::new(store) as _),
            // The folder must exist. Otherwise an unmounted network share would silently become a
            // local folder.
            _ => LocalFileSystem::new_with_prefix(root)
                .map(|store| Arc::new(store.with_fsync(true)) as _),
        };
        let objects = opened.map_err(|error| StoreError::Store {
            place: place.clone(),
            message: match scheme {
                "" => format!("the folder {root} can't be opened; create or mount it: {error}"),
                _ => with_root_cause(&error),
            },
        })?;
        let folder = Name::from(format!("{prefix}/{run}"));
        Ok(Self {
            local_folder: scheme.is_empty().then(|| Path::new(root).join(run)),
            ..Self::over(objects, folder, place)
        })
    }

    fn over(objects: Arc<dyn ObjectStore>, folder: Name, place: String) -> Self {
        Self {
            objects,
            folder,
            place,
            local_folder: None,
            recent: Mutex::default(),
            is_down: AtomicBool::new(false),
            lacks_conditions: AtomicBool::new(false),
        }
    }

    pub fn place(&self) -> &str {
        &self.place
    }

    fn blob(&self, digest: &str) -> Name {
        self.folder.clone().join("blobs").join(digest)
    }

    fn damaged(&self, message: String) -> StoreError {
        let place = self.place.clone();
        StoreError::Damaged { place, message }
    }

    fn failed(&self, message: String) -> StoreError {
        let place = self.place.clone();
        StoreError::Store { place, message }
    }

    fn no_bucket(&self) -> StoreError {
        self.failed("there is no such bucket or container: create it first".to_owned())
    }

    /// Runs blocking work on a separate thread.
    async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let done = threads::run_blocking(work).await;
        done.map_err(|error| self.damaged(error.to_string()))
    }

    /// Awaits a request with a timeout that grows with the transfer size `bytes`. Returns `None` if
    /// the object doesn't exist.
    async fn with_deadline<T>(
        &self,
        bytes: usize,
        response: impl Future<Output = object_store::Result<T>>,
    ) -> Result<Option<T>> {
        let deadline = DEADLINE + Duration::from_secs(bytes as u64 >> 20);
        let response = match timeout(deadline, response).await {
            Ok(Ok(response)) => Ok(Some(response)),
            Ok(Err(object_store::Error::NotFound { .. })) => Ok(None),
            Ok(Err(error)) => Err(with_root_cause(&error)),
            Err(_) => Err(format!("no response within {} s", deadline.as_secs())),
        };
        self.is_down.store(response.is_err(), Ordering::Relaxed);
        response.map_err(|message| self.failed(message))
    }

    /// A directory has all that the run's own folder has, so it is as private.
    async fn create_local_folder(&self) -> Result<()> {
        let Some(folder) = self.local_folder.clone() else {
            return Ok(());
        };
        let create = move || private_folder::create(&folder).map_err(at(&folder));
        self.work(create).await?
    }

    async fn put(&self, name: &Name, bytes: Vec<u8>) -> Result<()> {
        self.create_local_folder().await?;
        let size = bytes.len();
        let put = self.objects.put(name, bytes.into());
        let put = self.with_deadline(size, put).await?;
        put.map(drop).ok_or_else(|| self.no_bucket())
    }

    async fn get(&self, name: &Name, size: usize) -> Result<Option<Vec<u8>>> {
        let get = async { self.objects.get(name).await?.bytes().await };
        Ok(self.with_deadline(size, get).await?.map(Vec::from))
    }

    /// Fetches a blob of at most `size` bytes and checks its digest.
    pub async fn fetch(&self, digest: &str, size: usize) -> Result<Vec<u8>> {
        let Some(bytes) = self.get(&self.blob(digest), size).await? else {
            return Err(self.damaged(format!("blob {digest} is missing")));
        };
        let (found, bytes) = self.work(move || (hex(&sha256(&bytes)), bytes)).await?;
        if found != digest {
            let message = format!("blob {digest} is damaged: its content has SHA-256 {found}");
            return Err(self.damaged(message));
        }
        Ok(bytes)
    }

    /// Uploads a LoRA adapter under its digest, so that workers can download the new weights. The
    /// upload is skipped if the adapter is already there. It is also skipped if the last request to
    /// the store failed, because training would be blocked while the upload waits.
    pub async fn publish(&self, digest: &[u8], adapter: &[u8]) -> Result<()> {
        let digest = hex(digest);
        {
            let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
            if recent.contains(&digest) || self.is_down.load(Ordering::Relaxed) {
                return Ok(());
            }
            if recent.len() == RECENT {
                recent.pop_front();
            }
            recent.push_back(digest.clone());
        }
        // Mark the store as unreachable until it responds, so that it stays marked if the caller
        // cancels this future first.
        self.is_down.store(true, Ordering::Relaxed);
        self.put(&self.blob(&digest), adapter.to_vec()).await
    }

    async fn blobs(&self) -> Result<HashSet<String>> {
        let folder = self.folder.clone().join("blobs");
        let all = self.objects.list(Some(&folder));
        let names = all.map_ok(|blob| blob.location.filename().unwrap_or_default().to_owned());
        let names = self.with_deadline(0, names.try_collect()).await?;
        names.ok_or_else(|| self.no_bucket())
    }

    /// Deletes blobs, except adapters that workers may still download. Failed deletions are retried
    /// after the next snapshot.
    async fn remove(&self, blobs: impl Iterator<Item = &String>) {
        let lock = self.recent.lock();
        let recent = lock.unwrap_or_else(PoisonError::into_inner).clone();
        let stale = blobs.filter(|digest| !recent.contains(digest));
        let stale: Vec<_> = stale.map(|digest| Ok(self.blob(digest))).collect();
        let removed = self.objects.delete_stream(stream::iter(stale).boxed());
        if let Err(error) = self.with_deadline(0, removed.try_collect::<Vec<_>>()).await {
            tracing::info!("can't delete old blobs: {error}");
        }
    }

    /// Returns the manifest of the latest snapshot, if there is one.
    pub async fn latest(&self) -> Result<Option<Manifest>> {
        Ok(self.latest_version().await?.map(|(manifest, _)| manifest))
    }

    /// Returns the latest manifest, and the version by which a write can depend on it.
    async fn latest_version(&self) -> Result<Option<(Manifest, UpdateVersion)>> {
        let get = async {
            let object = self.objects.get(&self.manifest()).await?;
            let version = UpdateVersion {
                e_tag: object.meta.e_tag.clone(),
                version: object.meta.version.clone(),
            };
            Ok((object.bytes().await?, version))
        };
        let Some((json, version)) = self.with_deadline(0, get).await? else {
            // There is no manifest. List the blobs anyway, so that a missing bucket is reported as
            // an error instead of looking like a run without snapshots.
            return self.blobs().await.map(|_| None);
        };
        let read = Manifest::read(&json);
        read.map(|manifest| Some((manifest, version)))
            .map_err(|error| self.damaged(format!("run.json: {error}")))
    }

    /// Writes the manifest if the stored one still has the version `replaced`, or if there is none
    /// and `replaced` is `None`. Returns `false` if that condition doesn't hold.
    async fn replace_manifest(
        &self,
        manifest: &Manifest,
        replaced: Option<UpdateVersion>,
    ) -> Result<bool> {
        use object_store::Error::{AlreadyExists, Precondition};
        let json = serde_json::to_vec(manifest).map_err(|error| self.damaged(error.to_string()))?;
        self.create_local_folder().await?;
        let has_version =
            |version: &UpdateVersion| version.e_tag.is_some() || version.version.is_some();
        let mode = match replaced {
            _ if self.lacks_conditions.load(Ordering::Relaxed) => PutMode::Overwrite,
            Some(version) if has_version(&version) => PutMode::Update(version),
            Some(_) => PutMode::Overwrite,
            None => PutMode::Create,
        };
        let name = self.manifest();
        let put = async {
            match self
                .objects
                .put_opts(&name, json.clone().into(), mode.into())
                .await
            {
                Ok(_) => Ok(true),
                Err(Precondition { .. } | AlreadyExists { .. }) => Ok(false),
                Err(error) if is_unsupported(&error) => {
                    self.lacks_conditions.store(true, Ordering::Relaxed);
                    self.objects.put(&name, json.into()).await.map(|_| true)
                }
                Err(error) => Err(error),
            }
        };
        self.with_deadline(0, put)
            .await?
            .ok_or_else(|| self.no_bucket())
    }

    fn manifest(&self) -> Name {
        self.folder.clone().join("run.json")
    }

    /// Downloads one small file of a snapshot. Returns `None` if the snapshot lacks it.
    pub async fn read_file(&self, state: &Manifest, path: &str) -> Result<Option<Vec<u8>>> {
        let Some(file) = state.files.iter().find(|file| file.path == path) else {
            return Ok(None);
        };
        let mut content = Vec::new();
        for part in &file.parts {
            content.extend_from_slice(&self.fetch(part, file.size as usize).await?);
        }
        Ok(Some(content))
    }

    /// Restores a snapshot into `folder`, replacing its contents. After an error the folder may be
    /// incomplete.
    pub async fn restore(&self, state: &Manifest, folder: &Path) -> Result<()> {
        match fs::remove_dir_all(folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(at(folder)(error)),
            _ => fs::create_dir_all(folder).map_err(at(folder))?,
        }
        for file in &state.files {
            let path = folder.join(&file.path);
            let parent = path.parent().unwrap_or(folder);
            fs::create_dir_all(parent).map_err(at(parent))?;
            let mut out = File::create(&path).map_err(at(&path))?;
            let size = file.size as usize;
            let parts = stream::iter(&file.parts).map(|part| self.fetch(part, size));
            let mut parts = parts.buffered(PARALLEL);
            while let Some(part) = parts.try_next().await? {
                out.write_all(&part).map_err(at(&path))?;
            }
            out.sync_all().map_err(at(&path))?;
        }
        for (link, to) in &state.links {
            let path = folder.join(link);
            std::os::unix::fs::symlink(to, &path).map_err(at(&path))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
