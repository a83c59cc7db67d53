//! Lets the user stop a run that is still loading.

use tina_base::threads;
use tina_run::StopRequests;
use tokio::sync::watch;

use crate::PrepareError;

/// Runs slow work on a blocking thread, and returns early if the user requests a stop. The first
/// Ctrl-C takes effect immediately, because there is no training step to finish yet.
pub async fn run_unless_stopped<T, E>(
    shutdown: &mut watch::Receiver<StopRequests>,
    load: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E>
where
    T: Send + 'static,
    E: From<PrepareError> + Send + 'static,
{
    let loading = threads::run_blocking(load);
    tokio::select! {
        biased;
        Ok(_) = shutdown.wait_for(StopRequests::any) => Err(PrepareError::NotStarted.into()),
        loaded = loading => loaded.map_err(PrepareError::Loading)?,
    }
}
