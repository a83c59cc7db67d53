//! Adapters from GPU to GPU inside one machine: an extra beside gRPC, which may fail.
//!
//! 1. One of two processes [names](GpuLinks::name) a link and tells the other over gRPC.
//! 2. The learner says there which adapter comes, and [sends](GpuLinks::send) it.
//! 3. The receiver checks it against the SHA-256 that it was [told](GpuLinks::receive).
//!
//! NCCL moves the bytes and decides nothing. Its calls block until the other end is there, so they run
//! on a thread of their own under a deadline. After the first failure, of whatever kind, a process uses
//! its links no more, and everything goes by gRPC.

#[allow(unsafe_code, reason = "NCCL is C")]
mod nccl;
#[allow(unsafe_code, reason = "as above")]
mod nccl_library;
#[cfg(test)]
mod tests;

use std::{
    mem::replace,
    sync::{Arc, mpsc},
    time::Duration,
};

use tokio::{
    sync::{Mutex, oneshot},
    time::timeout,
};
use tracing::warn;

use crate::adapters::MAX_ADAPTER_BYTES;
use tina_proto::version::{hex, sha256};

/// Bytes of a link's name.
pub const NAME_BYTES: usize = 128;
/// Names the interface that NCCL's own sockets listen on. Tina asks for it to be set (`lo`), as
/// NCCL by itself takes one that other machines can reach, and knows no token.
pub const INTERFACE_VARIABLE: &str = "NCCL_SOCKET_IFNAME";
/// How long one file may take, waiting for the other end included.
const DEADLINE: Duration = Duration::from_secs(20);

/// Which end of a link a process is; it stays so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// It gives the bytes.
    Sends,
    /// It gives room for them, and gets it back filled.
    Receives,
}

/// What moves the bytes. Every call may block for ever; an error says what is wrong, for a person.
pub trait NcclBackend {
    /// A new link's name: [`NAME_BYTES`].
    fn name(&mut self) -> Result<Vec<u8>, String>;

    /// Joins the link, or comes back to it, and takes part in moving one file.
    fn transfer(&mut self, link: &[u8], side: Side, bytes: Vec<u8>) -> Result<Vec<u8>, String>;
}

type Opened = Result<Box<dyn NcclBackend>, String>;
type Open = Box<dyn FnOnce() -> Opened + Send>;
type Job = Box<dyn FnOnce(&mut dyn NcclBackend) + Send>;

/// This process's ends of links. Nothing of the GPU is touched before the first use.
#[derive(Clone)]
pub struct GpuLinks {
    thread: Arc<Mutex<Thread>>,
    deadline: Duration,
}

enum Thread {
    /// The function is called on the thread that will use the mover.
    Unused(Open),
    Running(mpsc::Sender<Job>),
    Off,
}

impl GpuLinks {
    /// For a process that computes on `device`. Where that is no GPU or there is no NCCL, the first use says so,
    /// and gRPC does the work.
    pub fn on_device(device: &str) -> Self {
        let device = device.to_owned();
        let thread = if device.starts_with("cuda") {
            Thread::Unused(Box::new(move || open(&device)))
        } else {
            Thread::Off
        };
        Self {
            thread: Arc::new(Mutex::new(thread)),
            deadline: DEADLINE,
        }
    }

    /// A new link's name; empty where there can be no links.
    pub async fn name(&self) -> Vec<u8> {
        self.run(|backend| backend.name()).await.unwrap_or_default()
    }

    /// Sends a file.
    ///
    /// # Errors
    /// What is wrong, for a person. The links are off from then on.
    pub async fn send(&self, link: &[u8], bytes: Vec<u8>) -> Result<(), String> {
        let link = link.to_vec();
        check(&link, bytes.len() as u64)?;
        self.run(move |backend| backend.transfer(&link, Side::Sends, bytes).map(drop))
            .await
    }

    /// Receives a file of so many bytes and this SHA-256.
    ///
    /// # Errors
    /// What is wrong, for a person. The links are off from then on.
    pub async fn receive(&self, link: &[u8], bytes: u64, digest: &[u8]) -> Result<Vec<u8>, String> {
        check(link, bytes)?;
        let (link, digest) = (link.to_vec(), digest.to_vec());
        let length = usize::try_from(bytes).map_err(|error| error.to_string())?;
        self.run(move |backend| {
            let bytes = backend.transfer(&link, Side::Receives, vec![0; length])?;
            let found = sha256(&bytes);
            if found[..] == digest[..] {
                Ok(bytes)
            } else {
                Err(format!("its bytes have SHA-256 {}", hex(&found)))
            }
        })
        .await
    }

    /// Runs `work` on the thread. The links are off until it has succeeded. They stay off after a failure, and
    /// where the caller stopped waiting: the thread may be stuck.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn NcclBackend) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let mut thread = self.thread.lock().await;
        let jobs = match replace(&mut *thread, Thread::Off) {
            Thread::Unused(open) => start(open)?,
            Thread::Running(jobs) => jobs,
            Thread::Off => {
                return Err("this process uses no links between GPUs any more".to_owned());
            }
        };
        let (answer, answered) = oneshot::channel();
        // Where the thread has ended, the answer is dropped with the job.
        let _ = jobs.send(Box::new(move |backend| drop(answer.send(work(backend)))));
        let outcome = match timeout(self.deadline, answered).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err("its thread ended".to_owned()),
            Err(_) => Err(format!("nothing within {:?}", self.deadline)),
        };
        match &outcome {
            Ok(_) => *thread = Thread::Running(jobs),
            Err(why) => warn!(
                why,
                "a link between GPUs failed; this process uses them no more"
            ),
        }
        outcome
    }
}

/// Starts the thread; where `open` fails, it ends with all its jobs.
fn start(open: Open) -> Result<mpsc::Sender<Job>, String> {
    let (jobs, inbox) = mpsc::channel::<Job>();
    std::thread::Builder::new()
        .name("gpu links".to_owned())
        .spawn(move || match open() {
            Ok(mut backend) => inbox.iter().for_each(|job| job(&mut *backend)),
            Err(why) => warn!(why, "no links between GPUs"),
        })
        .map_err(|error| error.to_string())?;
    Ok(jobs)
}

fn check(link: &[u8], bytes: u64) -> Result<(), String> {
    if link.len() != NAME_BYTES {
        return Err(format!("a link's name of {} bytes", link.len()));
    }
    if bytes == 0 || bytes > MAX_ADAPTER_BYTES {
        return Err(format!("{bytes} bytes: 1 to {MAX_ADAPTER_BYTES} are taken"));
    }
    Ok(())
}

fn open(device: &str) -> Opened {
    let gpu = match device.split_once(':') {
        None if device == "cuda" => Some(0),
        Some(("cuda", ordinal)) => ordinal.parse().ok(),
        _ => None,
    };
    let gpu = gpu.ok_or_else(|| format!("{device} is no GPU"))?;
    if std::env::var_os(INTERFACE_VARIABLE).is_none() {
        return Err(format!(
            "{INTERFACE_VARIABLE} is not set; set it to lo, so that NCCL listens on this machine alone"
        ));
    }
    Ok(Box::new(nccl::Nccl::open(gpu)?))
}
