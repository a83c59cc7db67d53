//! Provides connections and blocking threads, either real or for deterministic simulation.
//!
//! After [`simulate`], a thread uses the connections of a simulated [`World`] and runs blocking
//! work inline, in simulated time. The same services run in both modes. A simulation depends only
//! on its seed.

use std::{cell::RefCell, io, net::SocketAddr, ops::ControlFlow, sync::Arc, time::Duration};

use futures::{
    FutureExt as _, TryStreamExt as _,
    future::BoxFuture,
    stream::{BoxStream, StreamExt as _},
};
use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle, time::sleep};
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
pub trait World: Send + Sync {
    /// Opens a simulated connection from the calling host to `host:port`.
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Connection>>;

    /// Listens on a port of the calling host.
    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Simulated>>;

    /// Returns the simulated duration of the next blocking job.
    fn duration(&self) -> Duration;

    /// Returns the process id that all simulated processes share.
    fn process_id(&self) -> u32;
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
    WORLD.with_borrow_mut(|place| *place = Some(world));
    Simulation(())
}

/// A guard that ends the current thread's network simulation when it is dropped.
#[derive(Debug)]
pub struct Simulation(());

impl Drop for Simulation {
    fn drop(&mut self) {
        WORLD.with_borrow_mut(|place| *place = None);
    }
}

/// Returns this thread's simulated world, if there is one.
pub fn world() -> Option<Arc<dyn World>> {
    WORLD.with_borrow(Clone::clone)
}

pub fn process_id() -> u32 {
    world().map_or_else(std::process::id, |world| world.process_id())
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

/// Runs blocking work on a separate thread, so that it doesn't stall async tasks.
pub fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    match world() {
        None => tokio::task::spawn_blocking(work),
        Some(world) => {
            let (done, takes) = (work(), world.duration());
            tokio::spawn(async move {
                tokio::time::sleep(takes).await;
                done
            })
        }
    }
}

/// Runs blocking jobs sequentially.
#[derive(Debug)]
pub enum BlockingWorker {
    /// Outside a simulation, the worker is an OS thread.
    Thread(std::thread::JoinHandle<()>),
    /// In a simulation, the worker is an async task.
    Task(JoinHandle<()>),
}

impl BlockingWorker {
    /// Calls `work` with batches of at most `most` queued jobs, until `work` returns `Break` or all
    /// senders are dropped.
    pub fn start<J: Send + 'static>(
        name: &str,
        most: usize,
        mut work: impl FnMut(Vec<J>) -> ControlFlow<()> + Send + 'static,
    ) -> io::Result<(mpsc::UnboundedSender<J>, Self)> {
        let (sender, mut jobs) = mpsc::unbounded_channel();
        let Some(world) = world() else {
            let thread = std::thread::Builder::new().name(name.to_owned());
            let thread = thread.spawn(move || {
                let mut some = Vec::new();
                while jobs.blocking_recv_many(&mut some, most) > 0 {
                    if work(std::mem::take(&mut some)).is_break() {
                        return;
                    }
                }
            })?;
            return Ok((sender, Self::Thread(thread)));
        };
        let task = tokio::spawn(async move {
            let mut some = Vec::new();
            while jobs.recv_many(&mut some, most).await > 0 {
                tokio::time::sleep(world.duration()).await;
                if work(std::mem::take(&mut some)).is_break() {
                    return;
                }
            }
        });
        Ok((sender, Self::Task(task)))
    }

    /// Waits for the last job to finish. All senders must have been dropped.
    pub async fn done(self) {
        let _ = match self {
            Self::Thread(thread) => tokio::task::spawn_blocking(move || drop(thread.join())).await,
            Self::Task(task) => task.await,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_blocking_worker_does_every_job_in_order_and_then_ends() {
        let (sender, mut received) = mpsc::unbounded_channel();
        let (jobs, thread) = BlockingWorker::start("test", 3, move |some: Vec<u32>| {
            assert!(some.len() <= 3);
            some.into_iter().for_each(|job| sender.send(job).unwrap());
            ControlFlow::Continue(())
        })
        .unwrap();
        (0..10).for_each(|job| jobs.send(job).unwrap());
        drop(jobs);
        thread.done().await;
        let mut done = Vec::new();
        received.recv_many(&mut done, 100).await;
        assert_eq!(done, (0..10).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn a_blocking_worker_that_breaks_off_takes_no_more_jobs() {
        let (jobs, thread) =
            BlockingWorker::start("test", 1, |_: Vec<u32>| ControlFlow::Break(())).unwrap();
        jobs.send(1).unwrap();
        thread.done().await;
        assert!(jobs.send(2).is_err());
    }
}
