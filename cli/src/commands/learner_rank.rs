//! `tina learner-rank`: runs an additional data-parallel rank, which computes the gradients for
//! part of each batch.

use std::{path::PathBuf, sync::Arc};

use tina_base::{Role, device::DeviceName};
use tina_learner::ranks::{ADDRESS_FILE, Rank0, RankOptions};
use tina_net::client::ClientOptions;
use tina_rollout_worker::WorkerOptions;
use tina_run::attempt;

use crate::{
    Failure,
    arguments::run_folder,
    cluster::{
        colocation::{self, Shutdown},
        connection::{Credentials, Reconnect},
    },
    cpu_threads::SharedThreads,
    shutdown,
};

/// Join a learner as an additional data-parallel rank (learner.ranks), from any machine
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Address where the learner listens for ranks, e.g. http://10.0.0.1:7462
    #[arg(long, value_name = "URL", required_unless_present = "run")]
    learner: Option<String>,
    /// Folder of the run, or its name under runs/ once it has started, instead of --learner: the address of a learner on this machine is read from there
    #[arg(long, value_name = "DIR", conflicts_with = "learner")]
    run: Option<PathBuf>,
    /// Device to compute on: cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps, the same kind as the learner's
    #[arg(long, default_value = "cpu")]
    pub(crate) device: DeviceName,
    /// Name of this process, unique among the learner's ranks [default: from host name, process id and a random part]
    #[arg(long, value_name = "NAME")]
    id: Option<String>,
    #[command(flatten)]
    credentials: Credentials,
    #[command(flatten)]
    reconnect: Reconnect,
    #[command(flatten)]
    threads: SharedThreads,
    /// Exit when the parent process with this id exits
    #[arg(long, value_name = "PID", hide = true)]
    exit_with_parent: Option<u32>,
    /// Join only the run with this id
    #[arg(long, value_name = "ID", hide = true)]
    run_id: Option<String>,
    /// Also run a rollout worker with this id, sharing the model's weights. The token must be the
    /// cluster's secret
    #[arg(long, value_name = "ID", hide = true, requires = "worker_coordinator")]
    rollout_worker: Option<String>,
    /// Address of the coordinator, for --rollout-worker
    #[arg(long, value_name = "URL", hide = true)]
    worker_coordinator: Option<String>,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    args.threads.follow()?;
    let run_dir = args.run.as_deref().map(run_folder);
    let rank0 = match (&args.learner, &run_dir) {
        (Some(url), _) => Rank0::At(url.clone()),
        (None, Some(run)) => Rank0::In(run.join(ADDRESS_FILE)),
        (None, None) => {
            return Err("specify the learner to join: give --learner URL, or --run DIR".into());
        }
    };
    let id = super::process_id(args.id.as_deref(), "learner-rank")?;
    // The address in a run's folder is for ranks on the learner's machine.
    let address = args.learner.as_deref().unwrap_or("localhost");
    let mut client = args.credentials.client_options(address, Role::Learner)?;
    client.run_id.clone_from(&args.run_id);
    if let (None, Some(run)) = (&args.run_id, run_dir) {
        // A learner that was killed leaves its address in the folder.
        client.locator = Some(Arc::new(move |options| {
            let run_id = attempt::run_id(&run)?;
            Ok(ClientOptions { run_id, ..options })
        }));
    }
    let mut options = RankOptions::new(rank0, client, id);
    options.device = args.device;
    options.give_up_after = args.reconnect.timeout();

    let worker = colocated_worker(args, &options)?;
    let rank = async |shutdown: Shutdown<'_>| tina_learner::ranks::run(options, shutdown).await;
    shutdown::watched(args.exit_with_parent, |shutdown| {
        colocation::run(rank, worker, shutdown)
    })
    .await
}

fn colocated_worker(args: &Args, rank: &RankOptions) -> Result<Option<WorkerOptions>, Failure> {
    let (Some(id), Some(url)) = (&args.rollout_worker, &args.worker_coordinator) else {
        return Ok(None);
    };
    let mut client = args.credentials.client_options(url, Role::Worker)?;
    client.run_id.clone_from(&args.run_id);
    Ok(Some(WorkerOptions {
        device: rank.device,
        colocated: Some(rank.updates.clone()),
        is_supervised: true,
        give_up_after: rank.give_up_after,
        ..WorkerOptions::new(client, id)
    }))
}
