//! `tina learner`: trains the adapter on the batches that a coordinator sends.

use std::path::PathBuf;

use tina_base::Role;
use tina_learner::LearnerOptions;
use tina_net::listener::{ListenOptions, ServerTls};
use tina_rollout_worker::WorkerOptions;

use crate::{
    Failure,
    cluster::{
        colocation::{self, Shutdown},
        connection,
    },
    shutdown,
};

/// Join a run as its learner, from any machine
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) join: connection::Join,
    /// Folder for checkpoints [default: the run's folder, if it exists on this machine]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Also run a rollout worker with this id, sharing the model's weights. The token must be the
    /// cluster's secret
    #[arg(long, value_name = "ID", hide = true)]
    rollout_worker: Option<String>,
    /// Address and port on which to listen for other data-parallel ranks (learner.ranks). Port 0:
    /// any free port. Addresses other than loopback require TLS and a token (or --ranks-client-ca)
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0")]
    ranks_listen: String,
    /// Certificate chain (PEM) for connections from other ranks; turns on TLS
    #[arg(long, value_name = "FILE", requires = "ranks_key")]
    ranks_cert: Option<PathBuf>,
    /// Private key (PEM) of --ranks-cert
    #[arg(long, value_name = "FILE", requires = "ranks_cert")]
    ranks_key: Option<PathBuf>,
    /// Certificate authority (PEM) that must have signed the other ranks' certificates (mutual TLS)
    #[arg(long, value_name = "FILE", requires = "ranks_cert")]
    ranks_client_ca: Option<PathBuf>,
    /// Allow --ranks-listen addresses other than loopback without TLS, on a network that you trust
    #[arg(long)]
    ranks_insecure: bool,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let join = &args.join;
    join.threads.follow()?;
    let coordinator = join.client_options(Role::Learner).await?;
    let mut options = LearnerOptions::new(coordinator, join.id(Role::Learner)?);
    options.device = join.device;
    options.is_supervised = join.exit_with_parent.is_some();
    options.give_up_after = join.reconnect.timeout();
    options.state_dir.clone_from(&args.state_dir);
    options.listen = ListenOptions {
        address: args.ranks_listen.clone(),
        tls: ServerTls::read(&args.ranks_cert, &args.ranks_key, &args.ranks_client_ca)?,
        insecure: args.ranks_insecure,
    };
    let worker = match &args.rollout_worker {
        Some(id) => Some(WorkerOptions {
            device: join.device,
            colocated: Some(options.updates.clone()),
            is_supervised: true,
            give_up_after: join.reconnect.timeout(),
            ..WorkerOptions::new(join.client_options(Role::Worker).await?, id)
        }),
        None => None,
    };

    let learner = async |shutdown: Shutdown<'_>| tina_learner::run(options, shutdown).await;
    shutdown::watched(join.exit_with_parent, |shutdown| {
        colocation::run(learner, worker, shutdown)
    })
    .await
}
