//! Runs blocking work on threads, or inline during a deterministic simulation.
//!
//! After [`simulate`], a thread runs blocking work itself, and lets simulated time pass for it. The
//! same services run in both modes.

use std::{cell::RefCell, io, ops::ControlFlow, sync::Arc, time::Duration};

use tokio::{sync::mpsc, task::JoinHandle};

/// What a simulation decides in place of the operating system.
pub trait SimulatedHost: Send + Sync {
    /// Returns the simulated duration of the next blocking job.
    fn duration(&self) -> Duration;
    /// Returns the process id that all simulated processes share.
    fn process_id(&self) -> u32;
}

thread_local! {
    static HOST: RefCell<Option<Arc<dyn SimulatedHost>>> = const { RefCell::new(None) };
}

/// Makes this thread use `host`, or the operating system again if it is `None`.
pub fn simulate(host: Option<Arc<dyn SimulatedHost>>) {
    HOST.set(host);
}

/// Returns this thread's simulated host, if there is one.
pub fn simulated_host() -> Option<Arc<dyn SimulatedHost>> {
    HOST.with_borrow(Clone::clone)
}

pub fn process_id() -> u32 {
    simulated_host().map_or_else(std::process::id, |host| host.process_id())
}

/// Runs blocking work on a separate thread, so that it doesn't stall async tasks.
pub fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    match simulated_host() {
        None => tokio::task::spawn_blocking(work),
        Some(host) => {
            let result = work();
            let duration = host.duration();
            tokio::spawn(async move {
                tokio::time::sleep(duration).await;
                result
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
    /// Calls `work` with batches of at most `max_jobs` queued jobs, until `work` returns `Break` or all
    /// senders are dropped.
    pub fn start<J: Send + 'static>(
        name: &str,
        max_jobs: usize,
        mut work: impl FnMut(Vec<J>) -> ControlFlow<()> + Send + 'static,
    ) -> io::Result<(mpsc::UnboundedSender<J>, Self)> {
        let (sender, mut jobs) = mpsc::unbounded_channel();
        let Some(host) = simulated_host() else {
            let thread = std::thread::Builder::new().name(name.to_owned());
            let thread = thread.spawn(move || {
                let mut batch = Vec::new();
                while jobs.blocking_recv_many(&mut batch, max_jobs) > 0 {
                    if work(std::mem::take(&mut batch)).is_break() {
                        return;
                    }
                }
            })?;
            return Ok((sender, Self::Thread(thread)));
        };

        let task = tokio::spawn(async move {
            let mut batch = Vec::new();
            while jobs.recv_many(&mut batch, max_jobs).await > 0 {
                tokio::time::sleep(host.duration()).await;
                if work(std::mem::take(&mut batch)).is_break() {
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
