//! Runs blocking work on threads, or inline during a deterministic simulation.
//!
//! After [`simulate`], a thread runs blocking work itself, and lets simulated time pass for it. The
//! same services run in both modes.
//!
//! tokio's task machinery is compiled again for every type of future or closure that is spawned.
//! [`spawn`] and [`run_blocking`] box their work, so that all callers share one copy.

use std::{
    any::Any,
    cell::RefCell,
    io,
    marker::PhantomData,
    ops::ControlFlow,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    sync::mpsc,
    task::{JoinError, JoinHandle},
};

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

/// Starts an async task that has no result, as `tokio::spawn` does.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(task))
}

fn spawn_boxed(task: Pin<Box<dyn Future<Output = ()> + Send>>) -> JoinHandle<()> {
    tokio::spawn(task)
}

type BoxedResult = Box<dyn Any + Send>;

/// The result of [`run_blocking`], or an error if the work has panicked. Dropping it doesn't stop the work.
#[derive(Debug)]
pub struct BlockingTask<T> {
    task: JoinHandle<BoxedResult>,
    result: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let boxed = ready!(Pin::new(&mut self.task).poll(context))?;
        let Ok(result) = boxed.downcast() else {
            unreachable!("`run_blocking` has boxed a result of this type");
        };
        Poll::Ready(Ok(*result))
    }
}

/// Runs blocking work on a separate thread, so that it doesn't stall async tasks.
pub fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    BlockingTask {
        task: run_boxed(Box::new(move || Box::new(work()))),
        result: PhantomData,
    }
}

fn run_boxed(work: Box<dyn FnOnce() -> BoxedResult + Send>) -> JoinHandle<BoxedResult> {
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

        let task = spawn(async move {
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
    async fn blocking_work_returns_its_result_or_its_panic() {
        assert_eq!(run_blocking(|| vec![7_u8]).await.unwrap(), [7]);

        let failed = run_blocking(|| -> u8 { panic!("broken") }).await;
        let payload = failed.unwrap_err().into_panic();
        assert_eq!(payload.downcast_ref(), Some(&"broken"));
    }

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
