//! The `Models` gRPC service, from which a worker that lacks the base model downloads it.

use std::{io::SeekFrom, path::PathBuf};

use futures::stream::{self, BoxStream, StreamExt as _};
use tina_base::threads;
use tina_model::{ModelError, ModelSource, file_digest, model_files};
use tina_net::adapters::CHUNK_BYTES;
use tina_proto::v1::{
    ModelFile, ModelFileChunk, ModelFileRequest, ModelManifest, ModelRequest, models_server,
};
use tokio::{
    fs::File,
    io::{AsyncReadExt as _, AsyncSeekExt as _},
    sync::OnceCell,
};
use tonic::{Request, Response, Status};

use super::{Inbound, Service};

/// The download of a file of at least this many bytes is announced, since it may take a while.
const ANNOUNCED_BYTES: u64 = 10_000_000;

/// The files of the run's model. They are listed and hashed when the first worker asks for them.
#[derive(Debug)]
pub struct ModelFiles {
    source: String,
    files: OnceCell<Vec<(PathBuf, ModelFile)>>,
}

impl ModelFiles {
    pub fn new(source: &str) -> Self {
        Self {
            source: source.to_owned(),
            files: OnceCell::new(),
        }
    }

    async fn get(&self) -> Result<&[(PathBuf, ModelFile)], Status> {
        let list = || async {
            let source = self.source.clone();
            let listed = threads::run_blocking(move || list(&source)).await;
            listed.map_err(unreadable)?.map_err(unreadable)
        };
        Ok(self.files.get_or_try_init(list).await?)
    }
}

fn list(source: &str) -> Result<Vec<(PathBuf, ModelFile)>, ModelError> {
    let source: ModelSource = source.parse()?;
    let mut files = Vec::new();
    for path in model_files(&source)? {
        let (bytes, digest) = file_digest(&path)?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let file = ModelFile {
            name: name.into_owned(),
            bytes,
            digest,
        };
        files.push((path, file));
    }
    Ok(files)
}

fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::failed_precondition(format!("the coordinator can't read the model: {error}"))
}

async fn next_chunk(mut file: File) -> Result<Option<(ModelFileChunk, File)>, Status> {
    let mut data = vec![0; CHUNK_BYTES];
    let read = file.read(&mut data).await.map_err(unreadable)?;
    data.truncate(read);
    Ok((read > 0).then_some((ModelFileChunk { data }, file)))
}

#[tonic::async_trait]
impl models_server::Models for Service {
    type FetchStream = BoxStream<'static, Result<ModelFileChunk, Status>>;

    async fn describe(&self, _: Request<ModelRequest>) -> Result<Response<ModelManifest>, Status> {
        let files = self.0.model.get().await?;
        let files = files.iter().map(|(_, file)| file.clone()).collect();
        Ok(Response::new(ModelManifest { files }))
    }

    async fn fetch(
        &self,
        request: Request<ModelFileRequest>,
    ) -> Result<Response<Self::FetchStream>, Status> {
        let peer = request.remote_addr();
        let ModelFileRequest { name, offset } = request.into_inner();
        // The name is only compared with the manifest, and never used as a path.
        let files = self.0.model.get().await?;
        let Some((path, ModelFile { bytes, .. })) =
            files.iter().find(|(_, file)| file.name == name)
        else {
            return Err(Status::invalid_argument(
                "the model has no such file; Describe lists its files",
            ));
        };
        if let Some(peer) = peer
            && *bytes >= ANNOUNCED_BYTES
        {
            let megabytes = bytes.saturating_sub(offset) / 1_000_000;
            let ip = peer.ip().to_canonical();
            let text = format!("a worker at {ip} is downloading {name} ({megabytes} MB)");
            self.0.send(Inbound::Note(text)).await?;
        }
        let mut file = File::open(path).await.map_err(unreadable)?;
        let start = SeekFrom::Start(offset);
        file.seek(start).await.map_err(unreadable)?;
        Ok(Response::new(stream::try_unfold(file, next_chunk).boxed()))
    }
}
