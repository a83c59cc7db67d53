//! Provides connections, either real or for deterministic simulation.
//!
//! After [`simulate`], a thread uses the connections of a simulated [`World`], and runs blocking work
//! in its time ([`tina_base::threads`]). A simulation depends only on its seed.

use std::{cell::RefCell, io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{
    FutureExt as _, TryStreamExt as _,
    future::BoxFuture,
    stream::{BoxStream, StreamExt as _},
};
use tina_base::threads::{self, SimulatedHost};
use tokio::{net::TcpListener, task::JoinHandle, time::sleep};
use tonic::transport::{
    Channel, Endpoint, Error,
    server::{Router, TcpIncoming},
};

mod connection;
mod local_plaintext;

use self::connection::Dial;
pub use self::{
    connection::{Connection, Duplex},
    local_plaintext::Routers,
};

use crate::refusals::RefusalLog;

/// The delay before retrying after `accept` fails.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// A simulated network and its timing.
pub trait World: SimulatedHost {
    /// Opens a simulated connection from the calling host to `host:port`.
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Connection>>;

    /// Listens on a port of the calling host.
    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Simulated>>;
}

pub struct Simulated {
    /// The bound address, including the port that was chosen.
    pub address: SocketAddr,
    pub incoming: BoxStream<'static, io::Result<Connection>>,
}

thread_local! {
    static WORLD: RefCell<Option<Arc<dyn World>>> = const { RefCell::new(None) };
}

/// Makes this thread use `world` until the returned value is dropped.
pub fn simulate(world: Arc<dyn World>) -> Simulation {
    threads::simulate(Some(world.clone()));
    WORLD.with_borrow_mut(|place| *place = Some(world));
    Simulation(())
}

/// A guard that ends the current thread's network simulation when it is dropped.
#[derive(Debug)]
pub struct Simulation(());

impl Drop for Simulation {
    fn drop(&mut self) {
        threads::simulate(None);
        WORLD.with_borrow_mut(|place| *place = None);
    }
}

/// Returns this thread's simulated world, if there is one.
fn world() -> Option<Arc<dyn World>> {
    WORLD.with_borrow(Clone::clone)
}

pub(crate) fn is_simulated() -> bool {
    WORLD.with_borrow(Option::is_some)
}

/// A listening socket, real or simulated.
pub enum Socket {
    System(TcpListener),
    Simulated(Simulated),
}

impl Socket {
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        match world() {
            None => TcpListener::bind(address).await.map(Self::System),
            Some(world) => world.listen(address).await.map(Self::Simulated),
        }
    }

    /// Returns the bound address, including the port that was chosen.
    pub fn address(&self) -> io::Result<SocketAddr> {
        match self {
            Self::System(listener) => listener.local_addr(),
            Self::Simulated(simulated) => Ok(simulated.address),
        }
    }
}

/// Serves incoming connections until `stop` completes. The task ends when all calls have ended. All
/// of Tina's servers share this non-generic function, because a tonic server is slow to compile.
/// `handshakes` receives the TLS handshakes that fail.
pub fn serve(
    router: Router,
    socket: Socket,
    handshakes: Option<RefusalLog>,
    stop: BoxFuture<'static, ()>,
) -> JoinHandle<Result<(), Error>> {
    let incoming = match socket {
        Socket::System(listener) => TcpIncoming::from(listener)
            .with_nodelay(Some(true))
            .map_ok(move |stream| Connection::accepted(stream, handshakes.clone()))
            // When file descriptors run out, every `accept` fails immediately, and the loop would
            // spin without this delay.
            .or_else(|error| sleep(ACCEPT_RETRY).map(|()| Err(error)))
            .boxed(),
        Socket::Simulated(simulated) => simulated.incoming,
    };
    tokio::spawn(router.serve_with_incoming_shutdown(incoming, stop))
}

/// Like [`serve`], but plaintext connections from this machine go to a server of their own.
pub(crate) fn serve_with_local_plaintext(
    routers: Routers,
    socket: Socket,
    handshakes: Option<RefusalLog>,
    stop: BoxFuture<'static, ()>,
) -> JoinHandle<Result<(), Error>> {
    match socket {
        Socket::System(listener) => {
            tokio::spawn(local_plaintext::serve(routers, listener, handshakes, stop))
        }
        // A simulated connection never comes from loopback.
        simulated => serve(routers.tls, simulated, handshakes, stop),
    }
}

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Channel, Error> {
    let Some(world) = world() else {
        return endpoint.connect().await;
    };
    endpoint.connect_with_connector(Dial(world)).await
}
