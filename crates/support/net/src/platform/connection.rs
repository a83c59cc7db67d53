//! A connection with the traits that tonic's client and server need.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::{
    net::TcpStream,
    time::{Sleep, sleep},
};
use tonic::transport::{
    Uri,
    server::{Connected, TcpConnectInfo},
};
use tower_service::Service;

use super::World;
use crate::refusals::{Handshake, RefusalLog};

/// The length of the HTTP/2 connection preface. hyper reads up to this length to detect the HTTP
/// version, and applies none of its timeouts until it has done so.
const PREFACE_BYTES: usize = 24;
/// The time that a client has to send its first bytes (the HTTP connection preface). Without a
/// limit, idle clients would use up the process's file descriptors.
const PREFACE_DEADLINE: Duration = Duration::from_secs(30);

pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// One end of a connection, simulated or not.
pub struct Connection {
    bytes: Box<dyn Duplex>,
    info: TcpConnectInfo,
    /// The number of preface bytes still missing, and the deadline for them.
    preface: Option<(usize, Pin<Box<Sleep>>)>,
    /// The log for a failed TLS handshake, until the client has sent its first bytes. A probe that
    /// only opens the port isn't reported.
    handshakes: Option<RefusalLog>,
    handshake: Option<Handshake>,
}

impl Connection {
    /// Wraps an in-memory stream, which has neither a local nor a remote address.
    pub fn new(duplex: impl Duplex + 'static) -> Self {
        Self {
            bytes: Box::new(duplex),
            info: TcpConnectInfo {
                local_addr: None,
                remote_addr: None,
            },
            preface: None,
            handshakes: None,
            handshake: None,
        }
    }

    /// Wraps an accepted stream. Reading fails if the client doesn't start a request in time.
    pub(super) fn accepted(stream: TcpStream, handshakes: Option<RefusalLog>) -> Self {
        Self {
            info: stream.connect_info(),
            bytes: Box::new(stream),
            preface: Some((PREFACE_BYTES, Box::pin(sleep(PREFACE_DEADLINE)))),
            handshakes,
            handshake: None,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.info.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.bytes).poll_read(cx, buf);
        if buf.filled().len() > before
            && let Some(log) = self.handshakes.take()
        {
            self.handshake = self.info.remote_addr.map(|peer| log.watch_handshake(peer));
        }
        if let Some((missing, deadline)) = &mut self.preface {
            *missing = missing.saturating_sub(buf.filled().len() - before);
            if *missing == 0 {
                self.preface = None;
            } else if read.is_pending() && deadline.poll_unpin(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.bytes).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.bytes).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.bytes.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.bytes).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.bytes).poll_shutdown(cx)
    }
}

/// A tonic connector that connects through a simulated network.
pub(super) struct Dial(pub(super) Arc<dyn World>);

impl Service<Uri> for Dial {
    type Response = TokioIo<Connection>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let place = uri.host().zip(uri.port_u16());
        let dialled = place.map(|(host, port)| self.0.dial(host, port));
        Box::pin(async move {
            let dialled = dialled.ok_or(io::ErrorKind::InvalidInput)?;
            Ok(TokioIo::new(dialled.await?))
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
        time::{pause, timeout},
    };

    use super::*;

    /// Returns whether the server's connection is still open an hour after the client sent the
    /// bytes `sent` and nothing more.
    async fn stays_open_after(sent: &[u8]) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let mut server = Connection::accepted(listener.accept().await.unwrap().0, None);
        client.write_all(sent).await.unwrap();
        server.read_exact(&mut vec![0; sent.len()]).await.unwrap();
        #[allow(clippy::disallowed_methods, reason = "a test may pause the clock")]
        pause();
        let read = timeout(Duration::from_secs(3600), server.read_u8()).await;
        read.is_err()
    }

    #[tokio::test]
    async fn a_client_that_begins_no_request_is_disconnected() {
        assert!(!stays_open_after(b"PRI").await);
    }

    #[tokio::test]
    async fn a_client_may_wait_long_for_its_answer() {
        assert!(stays_open_after(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await);
    }
}
