//! `tina control pause`, `resume` and `stop`.

use tina_base::Role;
use tina_net::client::{call, control_client, reason};
use tina_proto::v1::ControlRequest;

use crate::{Failure, cluster::target::Target};

#[derive(Clone, Copy, Debug)]
pub(super) enum Order {
    Pause,
    Resume,
    Stop,
}

pub(super) async fn run(target: &Target, order: Order) -> Result<(), Failure> {
    let coordinator = target.reach(Role::Operator).await?;
    let mut client = control_client(coordinator.channel, coordinator.interceptor);
    let request = call(ControlRequest {});
    let reply = match order {
        Order::Pause => client.pause(request).await,
        Order::Resume => client.resume(request).await,
        Order::Stop => client.stop(request).await,
    };
    let reply = reply.map_err(|status| reason(&status))?;
    let run_dir = coordinator.status.run_dir;
    println!("{run_dir}: {}", reply.into_inner().message);
    Ok(())
}
