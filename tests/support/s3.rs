//! An S3-compatible server with one bucket.

use std::{fs, path::Path, thread};

use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto::Builder,
};
use s3s::{auth::SimpleAuth, service::S3ServiceBuilder};
use s3s_fs::FileSystem;
use tokio::{net::TcpListener, sync::oneshot};

const KEY: &str = "test";
const SECRET: &str = "not a secret";

/// A running S3-compatible test server. It stops and closes its port when this value is dropped.
pub(crate) struct S3 {
    port: u16,
    end: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl S3 {
    /// Starts a server that stores the bucket `runs` in `folder/runs`.
    pub(crate) fn start(folder: &Path) -> Self {
        fs::create_dir_all(folder.join("runs")).unwrap();
        let mut service = S3ServiceBuilder::new(FileSystem::new(folder).unwrap());
        service.set_auth(SimpleAuth::from_single(KEY, SECRET));
        let service = service.build().into_shared();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        let (end, ended) = oneshot::channel();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            let _ = runtime.block_on(async {
                let listener = TcpListener::from_std(listener).unwrap();
                tokio::spawn(async move {
                    while let Ok((socket, _)) = listener.accept().await {
                        let service = service.clone();
                        tokio::spawn(async move {
                            let server = Builder::new(TokioExecutor::new());
                            let socket = TokioIo::new(socket);
                            let _ = server.serve_connection(socket, service).await;
                        });
                    }
                });
                ended.await
            });
        });
        Self {
            port,
            end: Some(end),
            thread: Some(thread),
        }
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the environment variables for using the server at `url`, which may be a proxy.
    pub(crate) fn environment(url: &str) -> [(&str, &str); 3] {
        [
            ("AWS_ENDPOINT_URL", url),
            ("AWS_ACCESS_KEY_ID", KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
        ]
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        drop(self.end.take());
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}
