//! Copies the run's base model from the coordinator into this machine's cache.
//!
//! Each file is written under a temporary name, and gets its real name only if its SHA-256 matches
//! the coordinator's manifest. An interrupted download continues where it stopped.

use std::{
    fs::{File, TryLockError},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use tina_base::{
    NoCacheFolder,
    atomic_file::move_into_place,
    cache_folder,
    digest::{DIGEST_BYTES, Sha256, hex},
    threads,
};
use tina_model::{ModelError, ModelSource, file_digest};
use tina_net::{
    backoff::{self, Backoff},
    client::{
        AuthChannel, CHUNK_DEADLINE, ClientError, ClientOptions, LocateError, STREAM_OPEN_DEADLINE,
        connect, models_client, reason,
    },
    session::is_refusal,
};
use tina_proto::v1::{ModelFile, ModelFileRequest, ModelRequest, models_client::ModelsClient};
use tokio::{
    fs,
    io::AsyncWriteExt as _,
    task::JoinError,
    time::{Instant, sleep, timeout},
};
use tonic::Status;
use tracing::{info, warn};

/// The coordinator may have to download and hash the model before it can describe it.
const DESCRIBE_DEADLINE: Duration = Duration::from_secs(1800);
/// How often a worker checks whether another one on this machine has finished the download.
const LOCK_INTERVAL: Duration = Duration::from_millis(200);
const MAX_FILES: usize = 1024;

/// Why the model can't be downloaded from the coordinator.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The coordinator's current address is unknown.
    #[error(transparent)]
    Locate(LocateError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{}", reason(.0))]
    Call(Box<Status>),
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("{name} ended after {received} of {bytes} bytes")]
    Truncated {
        name: String,
        received: u64,
        bytes: u64,
    },
    #[error("its manifest lists {0} files")]
    FileCount(usize),
    #[error("its manifest has an invalid entry for {name:?}")]
    InvalidEntry { name: String },
    #[error(transparent)]
    CacheFolder(#[from] NoCacheFolder),
    #[error("{}: {source}; TINA_CACHE chooses another folder", path.display())]
    Disk { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Hash(#[from] ModelError),
    #[error(transparent)]
    Thread(#[from] JoinError),
    #[error(
        "{name} has SHA-256 {} instead of {}, and was removed. Start this worker again; if that \
         doesn't help, the file has changed on the coordinator's machine during the run",
        hex(found),
        hex(expected)
    )]
    WrongContent {
        name: String,
        found: Vec<u8>,
        expected: Vec<u8>,
    },
}

impl DownloadError {
    /// Whether the connection broke, so that another attempt may succeed.
    fn is_transient(&self) -> bool {
        match self {
            Self::Locate(_) | Self::Client(_) | Self::Timeout(_) | Self::Truncated { .. } => true,
            Self::Call(status) => !is_refusal(status.code()),
            _ => false,
        }
    }
}

fn disk_error(path: &Path) -> impl Fn(io::Error) -> DownloadError {
    move |source| DownloadError::Disk {
        path: path.to_owned(),
        source,
    }
}

/// Downloads the model unless it is cached, and returns where it is. The download is retried until
/// it has made no progress for `give_up_after`.
pub(crate) async fn download(
    coordinator: &ClientOptions,
    give_up_after: Duration,
) -> Result<ModelSource, DownloadError> {
    let mut backoff = Backoff::new(backoff::MAX_DELAY, Backoff::seed_for(&coordinator.url));
    let mut last_progress = Instant::now();
    loop {
        match attempt(coordinator, &mut last_progress).await {
            Ok(source) => return Ok(source),
            Err(error) if error.is_transient() && last_progress.elapsed() < give_up_after => {
                warn!(
                    why = error.to_string(),
                    "the model's download was interrupted; retrying"
                );
                sleep(backoff.next_wait()).await;
            }
            Err(error) => return Err(error),
        }
    }
}

async fn attempt(
    coordinator: &ClientOptions,
    last_progress: &mut Instant,
) -> Result<ModelSource, DownloadError> {
    let coordinator = coordinator.current().map_err(DownloadError::Locate)?;
    let channel = connect(&coordinator).await?;
    let mut client = models_client(channel, coordinator.interceptor()?);
    let manifest = within(DESCRIBE_DEADLINE, client.describe(ModelRequest {})).await?;
    let files = manifest.into_inner().files;
    check_manifest(&files)?;

    let cache = cache_folder()?;
    let folder = cache.join("coordinator-models").join(folder_name(&files));
    fs::create_dir_all(&folder)
        .await
        .map_err(disk_error(&folder))?;
    let _lock = lock(&folder.join(".lock")).await?;

    for file in &files {
        let path = folder.join(&file.name);
        // This removes a damaged file, which is then downloaded again.
        if path.exists() && verify(file, &path).await.is_err() {
            warn!(path = %path.display(), "the cached file is damaged");
        }
        if !path.exists() {
            info!(path = %path.display(), bytes = file.bytes, "downloading from the coordinator");
            let partial = folder.join(format!(".{}.part", file.name));
            fetch(&mut client, file, &partial, last_progress).await?;
            verify(file, &partial).await?;
            let target = path.clone();
            let moved = threads::run_blocking(move || move_into_place(&partial, &target)).await?;
            moved.map_err(disk_error(&path))?;
        }
    }

    Ok(match &files[..] {
        [only] => ModelSource::Gguf(folder.join(&only.name)),
        _ => ModelSource::Folder(folder),
    })
}

async fn within<T>(
    deadline: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, DownloadError> {
    match timeout(deadline, call).await {
        Ok(reply) => reply.map_err(|status| DownloadError::Call(Box::new(status))),
        Err(_) => Err(DownloadError::Timeout(deadline)),
    }
}

/// Checks that the manifest's names stay inside the model's folder.
fn check_manifest(files: &[ModelFile]) -> Result<(), DownloadError> {
    if !(1..=MAX_FILES).contains(&files.len()) {
        return Err(DownloadError::FileCount(files.len()));
    }
    for ModelFile { name, digest, .. } in files {
        let is_forbidden = |c: char| c == '/' || c == '\\' || c.is_control();
        let is_plain = !name.is_empty() && !name.starts_with('.') && !name.contains(is_forbidden);
        if !is_plain || digest.len() != DIGEST_BYTES {
            return Err(DownloadError::InvalidEntry { name: name.clone() });
        }
    }
    Ok(())
}

/// Names the cache folder after the content, so that different models never mix.
fn folder_name(files: &[ModelFile]) -> String {
    let mut hash = Sha256::default();
    for file in files {
        hash.update(&file.digest);
        hash.update(&file.name);
        hash.update([0]);
    }
    hex(&hash.finish()[..16])
}

/// Waits until no other process downloads into the folder. The lock ends with the returned file.
async fn lock(path: &Path) -> Result<File, DownloadError> {
    let file = File::create(path).map_err(disk_error(path))?;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => sleep(LOCK_INTERVAL).await,
            Err(TryLockError::Error(error)) => return Err(disk_error(path)(error)),
        }
    }
}

/// Appends the part of a file that `partial` doesn't have yet.
async fn fetch(
    client: &mut ModelsClient<AuthChannel>,
    file: &ModelFile,
    partial: &Path,
    last_progress: &mut Instant,
) -> Result<(), DownloadError> {
    let mut options = fs::OpenOptions::new();
    let opened = options.create(true).append(true).open(partial).await;
    let mut out = opened.map_err(disk_error(partial))?;
    let mut offset = out.metadata().await.map_err(disk_error(partial))?.len();

    let name = file.name.clone();
    let request = ModelFileRequest { name, offset };
    let opened = within(STREAM_OPEN_DEADLINE, client.fetch(request)).await?;
    let mut chunks = opened.into_inner();
    // Whether the size is correct is left to `verify`.
    while offset < file.bytes
        && let Some(chunk) = within(CHUNK_DEADLINE, chunks.message()).await?
    {
        let written = out.write_all(&chunk.data).await;
        written.map_err(disk_error(partial))?;
        // The next attempt reads the file's size, so no write may still be under way by then.
        out.flush().await.map_err(disk_error(partial))?;
        offset += chunk.data.len() as u64;
        *last_progress = Instant::now();
    }

    if offset < file.bytes {
        return Err(DownloadError::Truncated {
            name: file.name.clone(),
            received: offset,
            bytes: file.bytes,
        });
    }
    out.sync_all().await.map_err(disk_error(partial))
}

/// Checks a downloaded file against the manifest, and removes it if it differs.
async fn verify(file: &ModelFile, partial: &Path) -> Result<(), DownloadError> {
    let path = PathBuf::from(partial);
    let (_, digest) = threads::run_blocking(move || file_digest(&path)).await??;
    if digest == file.digest {
        return Ok(());
    }
    fs::remove_file(partial)
        .await
        .map_err(disk_error(partial))?;
    Err(DownloadError::WrongContent {
        name: file.name.clone(),
        found: digest,
        expected: file.digest.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str) -> ModelFile {
        ModelFile {
            name: name.to_owned(),
            bytes: 1,
            digest: vec![0; DIGEST_BYTES],
        }
    }

    #[test]
    fn a_manifest_can_name_only_files_in_the_models_folder() {
        check_manifest(&[file("my model (Q4).gguf")]).unwrap();
        for name in ["", "..", "../x", "/etc/x", "a/b", ".lock", "a\nb"] {
            assert!(check_manifest(&[file(name)]).is_err(), "{name}");
        }
        assert!(check_manifest(&[]).is_err());
    }

    #[tokio::test]
    async fn a_file_with_other_content_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let partial = folder.path().join(".x.part");
        std::fs::write(&partial, "a").unwrap();
        let matching = ModelFile {
            digest: tina_base::digest::sha256(b"a").to_vec(),
            ..file("x")
        };
        assert!(verify(&matching, &partial).await.is_ok());
        assert!(verify(&file("x"), &partial).await.is_err());
        assert!(!partial.exists());
    }
}
