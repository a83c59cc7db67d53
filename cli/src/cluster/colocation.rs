//! Runs a rollout worker in the process of the learner, or of one of its other ranks.

use std::pin::Pin;

use futures::{
    FutureExt as _, TryFutureExt as _,
    future::{OptionFuture, select},
    join,
};
use tina_learner::LearnerError;
use tina_rollout_worker::WorkerOptions;
use tokio::sync::Notify;

use crate::{Failure, commands::rollout_worker, shutdown};

/// A future that completes when a role has to stop.
pub(crate) type Shutdown<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Runs `rank`, and `worker` if there is one, until both have ended or `shutdown` completes.
///
/// If either fails, the other is asked to stop and is awaited, so that the learner can save a
/// checkpoint. The coordinator then restarts the whole process.
pub(crate) async fn run(
    rank: impl AsyncFnOnce(Shutdown<'_>) -> Result<(), LearnerError>,
    worker: Option<WorkerOptions>,
    shutdown: Shutdown<'_>,
) -> Result<(), Failure> {
    let failed = Notify::new();
    let shutdown = select(shutdown, Box::pin(failed.notified()))
        .map(drop)
        .shared();
    let rank = rank(Box::pin(shutdown.clone())).inspect_err(|_| failed.notify_one());
    let worker = worker.map(|options| tina_rollout_worker::run(options, shutdown.clone()));
    let worker = worker.map(|worker| worker.inspect_err(|_| failed.notify_one()));

    match join!(rank, OptionFuture::from(worker)) {
        (Ok(()) | Err(LearnerError::Stopped(_)), Some(Err(error))) => {
            Err(rollout_worker::failure(error))
        }
        (Err(error @ LearnerError::Stopped(_)), _) => {
            eprintln!("{error}");
            Err(shutdown::Stopped.into())
        }
        (trained, _) => Ok(trained?),
    }
}
