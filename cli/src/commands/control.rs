//! `tina control`: pauses, resumes or stops a running run.

use tina_net::{
    auth::Role,
    client::{call, connect, control_client, reason, status_client},
};
use tina_proto::v1::{ControlRequest, StatusRequest};

use super::status::Target;
use crate::Failure;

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
    let options = args.target.client_options(Role::Operator)?;
    let channel = connect(&options).await?;
    let mut status = status_client(channel.clone(), options.interceptor()?);
    let status = status.get_status(call(StatusRequest {})).await;
    let run_dir = status
        .map(|status| status.into_inner().run_dir)
        .unwrap_or_default();
    let mut client = control_client(channel, options.interceptor()?);
    let request = call(ControlRequest {});
    let reply = match args.order {
        ControlAction::Pause => client.pause(request).await,
        ControlAction::Resume => client.resume(request).await,
        ControlAction::Stop => client.stop(request).await,
    };
    let reply = reply.map_err(|status| reason(&status))?;
    println!("{run_dir}: {}", reply.into_inner().message);
    Ok(())
}
