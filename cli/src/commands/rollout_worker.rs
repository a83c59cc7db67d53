//! `tina rollout-worker`: samples completions for a coordinator.

use futures::TryFutureExt as _;
use tina_net::auth::Role;
use tina_rollout_worker::{WorkerError, WorkerOptions};

use crate::{Failure, connection::Join, shutdown};

/// Join a run as a rollout worker, from any machine
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    join: Join,
    /// Maximum decode batch size, in sequences; at most rollout.slots of the run [default:
    /// rollout.slots]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    slots: Option<u32>,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let join = &args.join;
    let coordinator = join.client_options(Role::Worker).await?;
    let mut options = WorkerOptions::new(coordinator, join.id(Role::Worker));
    options.device.clone_from(&join.device);
    options.slots = args.slots;
    let worker = |shutdown| tina_rollout_worker::run(options, shutdown).map_err(failure);
    shutdown::watched(join.exit_with_parent, worker).await
}

/// Converts a worker's error, so that a requested stop exits as [`shutdown::Stopped`].
pub(super) fn failure(error: WorkerError) -> Failure {
    match error {
        WorkerError::Stopped(_) => shutdown::Stopped.into(),
        error => error.into(),
    }
}
