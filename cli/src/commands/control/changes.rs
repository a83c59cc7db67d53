//! `tina control update` and `reload`.

use std::time::Duration;

use tina_base::Role;
use tina_net::client::{call, control_client, reason};
use tina_proto::v1::{ControlReply, ControlRequest, UpdateRequest};
use tonic::{Code, Response, Status};

use crate::{Failure, cluster::target::Target};

/// A reward's imports may load a model. Its own `start_timeout_s` usually ends the wait sooner.
const RELOAD_DEADLINE: Duration = Duration::from_secs(1800);

#[derive(Debug, clap::Args)]
pub(super) struct UpdateArgs {
    /// The new value of learner.lr, sft.lr, run.steps, eval.every, run.max_hours or cost.budget_usd
    #[arg(long = "set", value_name = "KEY=VALUE", required = true)]
    sets: Vec<String>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn update(args: &UpdateArgs) -> Result<(), Failure> {
    let coordinator = args.target.reach(Role::Operator).await?;
    let mut client = control_client(coordinator.channel, coordinator.interceptor);
    let sets = args.sets.clone();
    let reply = client.update(call(UpdateRequest { sets })).await;
    print_reply(&coordinator.status.run_dir, reply)
}

pub(super) async fn reload(target: &Target) -> Result<(), Failure> {
    let coordinator = target.reach(Role::Operator).await?;
    let mut client = control_client(coordinator.channel, coordinator.interceptor);
    let mut request = call(ControlRequest {});
    request.set_timeout(RELOAD_DEADLINE);
    let reply = client.reload(request).await;
    print_reply(&coordinator.status.run_dir, reply)
}

fn print_reply(
    run_dir: &str,
    reply: Result<Response<ControlReply>, Status>,
) -> Result<(), Failure> {
    let reply = reply.map_err(|status| explain(&status))?;
    println!("{run_dir}: {}", reply.into_inner().message);
    Ok(())
}

fn explain(status: &Status) -> String {
    let reason = reason(status);
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => {
            format!("{reason}; `tina status` shows whether the change was made")
        }
        _ => reason,
    }
}
