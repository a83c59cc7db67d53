//! Optional weight sync over NCCL between GPUs of one machine, with gRPC as the fallback. A link is
//! an NCCL communicator of two ranks, identified by its NCCL unique id.
//!
//! 1. One of the two processes creates a [unique id](NcclTransport::unique_id) and sends it to the
//!    other over gRPC.
//! 2. The learner announces the adapter over gRPC, and [sends](NcclTransport::send) it over NCCL.
//! 3. The other process [receives](NcclTransport::receive) it and checks the announced SHA-256.
//!
//! NCCL only moves the bytes. A dedicated thread polls each transfer, and aborts it once its caller
//! has timed out or was cancelled. After the first failure of any kind, the process disables NCCL and
//! uses gRPC for all transfers.

#[allow(unsafe_code, reason = "calls NCCL's C API")]
mod communicator;
mod error;
#[allow(unsafe_code, reason = "calls NCCL's C API")]
mod nccl;
#[allow(unsafe_code, reason = "loads NCCL's C API at run time")]
mod nccl_library;
#[cfg(test)]
mod tests;

use std::{
    mem::replace,
    sync::{Arc, mpsc},
    time::Duration,
};

use tina_base::{device::DeviceName, digest::sha256};
use tokio::{
    sync::{Mutex, oneshot},
    time::timeout,
};
use tracing::warn;

pub use self::error::NcclError;
use crate::adapters::MAX_ADAPTER_BYTES;

/// The size of an `ncclUniqueId`.
pub const UNIQUE_ID_BYTES: usize = 128;
/// The environment variable that selects the network interface of NCCL's sockets. Tina requires it
/// to be set (to `lo`), because by default NCCL listens, without authentication, on an interface
/// that other machines can reach.
pub const INTERFACE_VARIABLE: &str = "NCCL_SOCKET_IFNAME";
/// The timeout for one transfer, including the wait for the peer.
const DEADLINE: Duration = Duration::from_secs(20);

/// Whether a process is the sender or the receiver of a two-rank NCCL communicator. The direction
/// never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The process provides the data.
    Sends,
    /// The process provides a buffer, which is returned filled.
    Receives,
}

/// Returns true once nobody waits for an operation any more.
pub type IsAbandoned<'a> = &'a dyn Fn() -> bool;

/// The NCCL operations, behind a trait so that tests can mock them.
pub trait NcclBackend {
    /// Creates an NCCL unique id of [`UNIQUE_ID_BYTES`] bytes for a new link.
    fn get_unique_id(&mut self) -> Result<Vec<u8>, NcclError>;

    /// Sends or receives one file over the two-rank communicator whose NCCL unique id is `link`.
    /// The communicator is created on first use, and reused afterwards. This blocks until the
    /// transfer has ended, or has been abandoned and aborted.
    fn transfer(
        &mut self,
        link: &[u8],
        side: Side,
        bytes: Vec<u8>,
        is_abandoned: IsAbandoned<'_>,
    ) -> Result<Vec<u8>, NcclError>;
}

type Opened = Result<Box<dyn NcclBackend>, NcclError>;
type Open = Box<dyn FnOnce() -> Opened + Send>;
type Job = Box<dyn FnOnce(&mut dyn NcclBackend) + Send>;

/// Sends and receives adapters over NCCL. The GPU is not initialized before the first use.
#[derive(Clone)]
pub struct NcclTransport {
    thread: Arc<Mutex<Thread>>,
    deadline: Duration,
}

enum Thread {
    /// The NCCL thread has not started yet. The variant holds the function that will create the
    /// backend on that thread.
    Unused(Open),
    Running(mpsc::Sender<Job>),
    Off,
}

impl NcclTransport {
    /// Creates the transport for a process that computes on `device`. If that is not `cuda:N`, or
    /// NCCL is not installed, transfers fail and callers fall back to gRPC.
    pub fn on_device(device: DeviceName) -> Self {
        let thread = match device.native_gpu() {
            Some(gpu) => Thread::Unused(Box::new(move || open(gpu.into()))),
            None => Thread::Off,
        };
        Self {
            thread: Arc::new(Mutex::new(thread)),
            deadline: DEADLINE,
        }
    }

    /// Creates the NCCL unique id for a new two-rank communicator. The id is empty if NCCL is
    /// unavailable.
    pub async fn unique_id(&self) -> Vec<u8> {
        self.run(|backend, _| backend.get_unique_id())
            .await
            .unwrap_or_default()
    }

    /// Sends a file.
    ///
    /// # Errors
    /// A failed transfer disables NCCL for this process.
    pub async fn send(&self, link: &[u8], bytes: Vec<u8>) -> Result<(), NcclError> {
        let link = link.to_vec();
        check(&link, bytes.len() as u64)?;
        self.run(move |backend, is_abandoned| {
            backend
                .transfer(&link, Side::Sends, bytes, is_abandoned)
                .map(drop)
        })
        .await
    }

    /// Receives a file of the given size, and checks it against the SHA-256 `digest`.
    ///
    /// # Errors
    /// A failed transfer disables NCCL for this process.
    pub async fn receive(
        &self,
        link: &[u8],
        bytes: u64,
        digest: &[u8],
    ) -> Result<Vec<u8>, NcclError> {
        check(link, bytes)?;
        let (link, digest) = (link.to_vec(), digest.to_vec());
        let length = usize::try_from(bytes).map_err(|_| NcclError::AdapterSize(bytes))?;
        self.run(move |backend, is_abandoned| {
            let bytes = backend.transfer(&link, Side::Receives, vec![0; length], is_abandoned)?;
            let found = sha256(&bytes);
            if found[..] == digest[..] {
                Ok(bytes)
            } else {
                Err(NcclError::Checksum(found))
            }
        })
        .await
    }

    /// Runs `work` on the NCCL thread. The state is set to `Off` first and restored only on
    /// success. NCCL therefore stays disabled after a failure or a cancellation. The thread then
    /// ends, which frees all of its communicators.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn NcclBackend, IsAbandoned<'_>) -> Result<T, NcclError>
        + Send
        + 'static,
    ) -> Result<T, NcclError> {
        let mut thread = self.thread.lock().await;
        let jobs = match replace(&mut *thread, Thread::Off) {
            Thread::Unused(open) => start(open)?,
            Thread::Running(jobs) => jobs,
            Thread::Off => return Err(NcclError::Disabled),
        };

        let (answer, answered) = oneshot::channel();
        // If the thread has ended, the job and its reply channel are dropped, which is detected
        // below.
        let _ = jobs.send(Box::new(move |backend| {
            let outcome = work(backend, &|| answer.is_closed());
            let _ = answer.send(outcome);
        }));
        let outcome = match timeout(self.deadline, answered).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(NcclError::ThreadExited),
            Err(_) => Err(NcclError::TimedOut(self.deadline)),
        };

        match &outcome {
            Ok(_) => *thread = Thread::Running(jobs),
            Err(why) => warn!(
                why = why.to_string(),
                "an NCCL operation failed; this process now uses gRPC for weight sync"
            ),
        }
        outcome
    }
}

/// Starts the NCCL thread. If `open` fails, the thread exits and its queued jobs are dropped.
fn start(open: Open) -> Result<mpsc::Sender<Job>, NcclError> {
    let (jobs, inbox) = mpsc::channel::<Job>();
    std::thread::Builder::new()
        .name("gpu links".to_owned())
        .spawn(move || match open() {
            Ok(mut backend) => inbox.iter().for_each(|job| job(&mut *backend)),
            Err(why) => warn!(
                why = why.to_string(),
                "NCCL is unavailable; using gRPC for weight sync"
            ),
        })
        .map_err(NcclError::StartThread)?;
    Ok(jobs)
}

fn check(link: &[u8], bytes: u64) -> Result<(), NcclError> {
    if link.len() != UNIQUE_ID_BYTES {
        return Err(NcclError::IdLength(link.len()));
    }
    if bytes == 0 || bytes > MAX_ADAPTER_BYTES {
        return Err(NcclError::AdapterSize(bytes));
    }
    Ok(())
}

fn open(gpu: usize) -> Opened {
    if std::env::var_os(INTERFACE_VARIABLE).is_none() {
        return Err(NcclError::NoInterface);
    }
    Ok(Box::new(nccl::Nccl::open(gpu)?))
}
