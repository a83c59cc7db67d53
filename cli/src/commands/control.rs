//! `tina control`: the commands with which an operator changes a running job.

mod changes;
mod run_state;
mod workers;

use self::run_state::Order;
use crate::{
    Failure,
    cluster::target::{Target, TargetFlags},
};

/// Pause, resume, stop or change a running job
#[derive(Debug, clap::Args)]
#[command(mut_args = |flag| flag.global(true))]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
    // These flags may also stand before the action. clap passes them on to the action's `Target`.
    #[command(flatten)]
    _flags: TargetFlags,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Finish the current step, then dispatch no more prompts
    Pause(Target),
    /// Continue a paused run
    Resume(Target),
    /// Finish the current step, save a checkpoint, and end the run
    Stop(Target),
    Scale(workers::ScaleArgs),
    Drain(workers::DrainArgs),
    /// Change the learning rate, the number of steps, the evaluation interval or a limit, from the next step on
    Update(changes::UpdateArgs),
    /// Switch to the edited code of the rewards, from the next step on
    Reload(Target),
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    match &args.action {
        Action::Pause(target) => run_state::run(target, Order::Pause).await,
        Action::Resume(target) => run_state::run(target, Order::Resume).await,
        Action::Stop(target) => run_state::run(target, Order::Stop).await,
        Action::Scale(args) => workers::scale(args).await,
        Action::Drain(args) => workers::drain(args).await,
        Action::Update(args) => changes::update(args).await,
        Action::Reload(target) => changes::reload(target).await,
    }
}
