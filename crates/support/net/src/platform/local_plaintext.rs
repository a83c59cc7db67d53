//! Serves plaintext connections from this machine on a port that otherwise requires TLS.

use std::{io, time::Duration};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use tina_base::host::is_loopback_ip;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc::{self, UnboundedSender},
    time::{sleep, timeout},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Error, server::Router};

use super::{ACCEPT_RETRY, Connection};
use crate::refusals::RefusalLog;

/// Every TLS connection starts with a record of this content type, and no HTTP request does.
const TLS_HANDSHAKE: u8 = 22;
/// An idle client is disconnected after this time, so that it doesn't hold a file descriptor.
const FIRST_BYTE_DEADLINE: Duration = Duration::from_secs(30);

/// The two servers that share a port.
pub struct Routers {
    pub tls: Router,
    pub local_plaintext: Router,
}

#[derive(Clone)]
struct Dispatcher {
    tls: UnboundedSender<io::Result<Connection>>,
    plaintext: UnboundedSender<io::Result<Connection>>,
    handshakes: Option<RefusalLog>,
}

impl Dispatcher {
    async fn accept_forever(self, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(self.clone().dispatch(stream))),
                Err(_) => sleep(ACCEPT_RETRY).await,
            }
        }
    }

    async fn dispatch(self, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut first = [TLS_HANDSHAKE];
        if is_loopback_ip(stream.peer_addr()?.ip()) {
            timeout(FIRST_BYTE_DEADLINE, stream.peek(&mut first)).await??;
        }

        let (server, handshakes) = if first == [TLS_HANDSHAKE] {
            (self.tls, self.handshakes)
        } else {
            (self.plaintext, None)
        };
        // The server may have stopped in the meantime.
        let _ = server.send(Ok(Connection::accepted(stream, handshakes)));
        Ok(())
    }
}

pub(super) async fn serve(
    routers: Routers,
    listener: TcpListener,
    handshakes: Option<RefusalLog>,
    stop: BoxFuture<'static, ()>,
) -> Result<(), Error> {
    let (tls, with_tls) = mpsc::unbounded_channel();
    let (plaintext, without_tls) = mpsc::unbounded_channel();
    let dispatcher = Dispatcher {
        tls,
        plaintext,
        handshakes,
    };

    let stop = stop.shared();
    let serve = |router: Router, connections| {
        let incoming = UnboundedReceiverStream::new(connections).boxed();
        router.serve_with_incoming_shutdown(incoming, stop.clone().boxed())
    };
    let accepting = async {
        tokio::select! {
            () = stop.clone() => {}
            () = dispatcher.accept_forever(listener) => {}
        }
    };
    let (tls_outcome, plaintext_outcome, ()) = tokio::join!(
        serve(routers.tls, with_tls),
        serve(routers.local_plaintext, without_tls),
        accepting
    );
    tls_outcome.and(plaintext_outcome)
}
