//! `tina control scale` and `drain`.

use std::mem::take;

use tina_base::{Role, device::DeviceName};
use tina_net::client::{STREAM_OPEN_DEADLINE, control_client, reason};
use tina_proto::v1::{ControlReply, DrainRequest, ScaleRequest};
use tokio::time::timeout;
use tonic::{Response, Status, Streaming};

use crate::{Failure, cluster::target::Target};

/// Start or retire workers on the coordinator's machine, so that they are those of a list of devices
///
/// Missing workers are started first. Once they can sample, the others are drained. If one fails, no worker is
/// retired, and the run goes on. The learner keeps its devices, and --resume starts rollout.workers again.
#[derive(Debug, clap::Args)]
pub(super) struct ScaleArgs {
    #[command(flatten)]
    target: Target,
    /// One device for each local worker, such as cuda:0,cuda:1 or cpu,cpu
    #[arg(
        long = "device",
        value_name = "DEVICE",
        value_delimiter = ',',
        required = true
    )]
    devices: Vec<DeviceName>,
}

/// Retire a worker on any machine: it gets no more samples, finishes those that it has, and exits
///
/// A worker that shares the learner's process goes on standby instead. The last worker can be drained only while
/// the run is paused.
#[derive(Debug, clap::Args)]
pub(super) struct DrainArgs {
    #[command(flatten)]
    target: Target,
    /// The worker's name in `tina status`
    #[arg(long, value_name = "ID")]
    worker: String,
}

pub(super) async fn scale(args: &ScaleArgs) -> Result<(), Failure> {
    let coordinator = args.target.reach(Role::Operator).await?;
    let mut client = control_client(coordinator.channel, coordinator.interceptor);
    let devices = args.devices.iter().map(DeviceName::to_string).collect();
    let call = client.scale(ScaleRequest { devices });
    print_replies(&coordinator.status.run_dir, call).await
}

pub(super) async fn drain(args: &DrainArgs) -> Result<(), Failure> {
    let coordinator = args.target.reach(Role::Operator).await?;
    let mut client = control_client(coordinator.channel, coordinator.interceptor);
    let worker_id = args.worker.clone();
    let call = client.drain(DrainRequest { worker_id });
    print_replies(&coordinator.status.run_dir, call).await
}

/// The coordinator's timeouts bound the whole call, and the connection's keep-alive detects its loss.
async fn print_replies(
    run_dir: &str,
    call: impl Future<Output = Result<Response<Streaming<ControlReply>>, Status>>,
) -> Result<(), Failure> {
    let Ok(opened) = timeout(STREAM_OPEN_DEADLINE, call).await else {
        let seconds = STREAM_OPEN_DEADLINE.as_secs();
        return Err(format!("the coordinator didn't respond within {seconds} s").into());
    };
    let mut replies = opened.map_err(|status| explain(&status))?.into_inner();
    // The run may have been found by its address, so the first line says which one has answered.
    let mut prefix = format!("{run_dir}: ");
    while let Some(reply) = replies.message().await.map_err(|status| explain(&status))? {
        println!("{}{}", take(&mut prefix), plain(&reply.message));
    }
    Ok(())
}

fn explain(status: &Status) -> String {
    if std::error::Error::source(status).is_some() {
        return format!(
            "the connection to the coordinator broke: {}; `tina status` shows the workers",
            reason(status)
        );
    }
    plain(&reason(status))
}

/// A reply may quote a worker's error.
fn plain(text: &str) -> String {
    text.replace(char::is_control, " ")
}
