//! `tina rollout-worker`: samples completions for a coordinator.

use std::path::PathBuf;

use futures::TryFutureExt as _;
use tina_base::Role;
use tina_model::ModelSource;
use tina_net::client::ClientOptions;
use tina_rollout_worker::{WorkerError, WorkerOptions};

use crate::{
    Failure,
    cluster::{connection::Join, join_file::JoinFile},
    shutdown,
};

/// Join a run as a rollout worker, from any machine
#[derive(Debug, clap::Args)]
#[command(mut_arg("coordinator", |arg| arg.required_unless_present("join_file")))]
pub(crate) struct Args {
    /// File with the coordinator's address and this worker's credentials, from `tina up
    /// --join-file`. --coordinator overrides its address
    #[arg(long = "join", value_name = "FILE", conflicts_with_all = ["run", "run_id", "token_file", "ca", "cert", "key"])]
    join_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) join: Join,
    /// A copy of the run's model: a folder, a GGUF file or hf:ORG/NAME [default: the run's
    /// model.source, or else a download from the coordinator]
    #[arg(long, value_name = "SOURCE")]
    model: Option<ModelSource>,
    /// Maximum decode batch size, in sequences; at most rollout.slots of the run [default:
    /// rollout.slots]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    slots: Option<u32>,
    /// The number of the run's workers that share this worker's device, including this one
    #[arg(long, value_name = "N", hide = true, default_value_t = 1)]
    workers_on_device: u8,
}

impl Args {
    async fn client_options(&self) -> Result<ClientOptions, Failure> {
        let Some(path) = &self.join_file else {
            return self.join.client_options(Role::Worker).await;
        };
        let file = JoinFile::read_for(Role::Worker, path)?;
        Ok(file.into_client_options(self.join.coordinator.as_deref()))
    }
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let join = &args.join;
    join.threads.follow()?;
    let options = WorkerOptions {
        device: join.device,
        slots: args.slots,
        workers_on_device: args.workers_on_device.into(),
        model: args.model.clone(),
        is_supervised: join.exit_with_parent.is_some(),
        give_up_after: join.reconnect.timeout(),
        ..WorkerOptions::new(args.client_options().await?, join.id(Role::Worker)?)
    };
    let worker = |shutdown| tina_rollout_worker::run(options, shutdown).map_err(failure);
    shutdown::watched(join.exit_with_parent, worker).await
}

/// Converts a worker's error, so that a requested stop exits as [`shutdown::Stopped`].
pub(crate) fn failure(error: WorkerError) -> Failure {
    match error {
        WorkerError::Stopped(_) => {
            eprintln!("{error}");
            shutdown::Stopped.into()
        }
        error => error.into(),
    }
}
