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
    cache_folder,
    digest::{DIGEST_BYTES, Sha256, hex},
    threads,
};
use tina_model::{ModelSource, file_digest};
use tina_net::{
    backoff,
    backoff::Backoff,
    client::{
        AuthChannel, CHUNK_DEADLINE, ClientError, ClientOptions, STREAM_OPEN_DEADLINE, connect,
        models_client, reason,
    },
    session::is_refusal,
};
use tina_proto::v1::{ModelFile, ModelFileRequest, ModelRequest, models_client::ModelsClient};
use tokio::{
    fs,
    io::AsyncWriteExt as _,
    time::{Instant, sleep, timeout},
};
use tonic::Status;
use tracing::{info, warn};

/// The coordinator may have to download and hash the model before it can describe it.
const DESCRIBE_DEADLINE: Duration = Duration::from_secs(1800);
/// How often a worker checks whether another one on this machine has finished the download.
const LOCK_INTERVAL: Duration = Duration::from_millis(200);
const MAX_FILES: usize = 1024;

enum AttemptError {
    /// The connection broke, so another attempt may succeed.
    Transient(String),
    Permanent(String),
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        if is_refusal(status.code()) {
            Self::Permanent(reason(&status))
        } else {
            Self::Transient(reason(&status))
        }
    }
}

fn disk_error(path: &Path) -> impl Fn(io::Error) -> AttemptError {
    move |error| {
        let path = path.display();
        AttemptError::Permanent(format!(
            "{path}: {error}; TINA_CACHE chooses another folder"
        ))
    }
}

/// Downloads the model unless it is cached, and returns where it is. The download is retried until
/// it has made no progress for `give_up_after`.
pub(crate) async fn download(
    coordinator: &ClientOptions,
    give_up_after: Duration,
) -> Result<ModelSource, String> {
    let mut backoff = Backoff::new(backoff::MAX_DELAY, Backoff::seed_for(&coordinator.url));
    let mut last_progress = Instant::now();
    loop {
        match attempt(coordinator, &mut last_progress).await {
            Ok(source) => return Ok(source),
            Err(AttemptError::Transient(why)) if last_progress.elapsed() < give_up_after => {
                warn!(why, "the model's download was interrupted; retrying");
                sleep(backoff.next_wait()).await;
            }
            Err(AttemptError::Transient(why) | AttemptError::Permanent(why)) => return Err(why),
        }
    }
}

async fn attempt(
    coordinator: &ClientOptions,
    last_progress: &mut Instant,
) -> Result<ModelSource, AttemptError> {
    let unreachable = |error: ClientError| AttemptError::Transient(error.to_string());
    let coordinator = coordinator
        .current()
        .map_err(|error| AttemptError::Transient(error.to_string()))?;
    let channel = connect(&coordinator).await.map_err(unreachable)?;
    let mut client = models_client(channel, coordinator.interceptor().map_err(unreachable)?);
    let manifest = within(DESCRIBE_DEADLINE, client.describe(ModelRequest {})).await?;
    let files = manifest.into_inner().files;
    check_manifest(&files).map_err(AttemptError::Permanent)?;
    let cache = cache_folder().map_err(|error| AttemptError::Permanent(error.to_string()))?;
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
            let renamed = fs::rename(&partial, &path).await;
            renamed.map_err(disk_error(&path))?;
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
) -> Result<T, AttemptError> {
    match timeout(deadline, call).await {
        Ok(reply) => Ok(reply?),
        Err(_) => Err(AttemptError::Transient(format!(
            "no response within {} s",
            deadline.as_secs()
        ))),
    }
}

/// Checks that the manifest's names stay inside the model's folder.
fn check_manifest(files: &[ModelFile]) -> Result<(), String> {
    if !(1..=MAX_FILES).contains(&files.len()) {
        return Err(format!("its manifest lists {} files", files.len()));
    }
    for ModelFile { name, digest, .. } in files {
        let is_forbidden = |c: char| c == '/' || c == '\\' || c.is_control();
        let is_plain = !name.is_empty() && !name.starts_with('.') && !name.contains(is_forbidden);
        if !is_plain || digest.len() != DIGEST_BYTES {
            return Err(format!("its manifest has an invalid entry for {name:?}"));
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
async fn lock(path: &Path) -> Result<File, AttemptError> {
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
) -> Result<(), AttemptError> {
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
        let why = format!("{} ended after {offset} of {} bytes", file.name, file.bytes);
        return Err(AttemptError::Transient(why));
    }
    out.sync_all().await.map_err(disk_error(partial))
}

/// Checks a downloaded file against the manifest, and removes it if it differs.
async fn verify(file: &ModelFile, partial: &Path) -> Result<(), AttemptError> {
    let path = PathBuf::from(partial);
    let hashed = threads::run_blocking(move || file_digest(&path)).await;
    let hashed = hashed.map_err(|error| AttemptError::Permanent(error.to_string()))?;
    let (_, digest) = hashed.map_err(|error| AttemptError::Permanent(error.to_string()))?;
    if digest == file.digest {
        return Ok(());
    }
    fs::remove_file(partial)
        .await
        .map_err(disk_error(partial))?;
    Err(AttemptError::Permanent(format!(
        "{} has SHA-256 {} instead of {}, and was removed. Start this worker again; if that \
         doesn't help, the file has changed on the coordinator's machine during the run",
        file.name,
        hex(&digest),
        hex(&file.digest)
    )))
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
        assert_eq!(check_manifest(&[file("my model (Q4).gguf")]), Ok(()));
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
