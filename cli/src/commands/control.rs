//! `tina control`: pauses, resumes or stops a running run.

use tina_base::Role;
use tina_net::client::{call, control_client, reason};
use tina_proto::v1::ControlRequest;

use crate::{Failure, cluster::target::Target};

/// Pause, resume or stop a run
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// What to do
    order: ControlAction,
    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum ControlAction {
    /// Finish the current step, then dispatch no more prompts
    Pause,
    /// Continue a paused run
    Resume,
    /// Finish the current step, save a checkpoint, and end the run
    Stop,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let coordinator = args.target.reach(Role::Operator).await?;
    let mut client = control_client(coordinator.channel, coordinator.interceptor);
    let request = call(ControlRequest {});
    let reply = match args.order {
        ControlAction::Pause => client.pause(request).await,
        ControlAction::Resume => client.resume(request).await,
        ControlAction::Stop => client.stop(request).await,
    };
    let reply = reply.map_err(|status| reason(&status))?;
    let run_dir = coordinator.status.run_dir;
    println!("{run_dir}: {}", reply.into_inner().message);
    Ok(())
}
