//! `tina run`: the commands that work with the folder of a run.

mod report;
mod rescore;
mod rollouts;
mod trace;

use crate::Failure;

/// Work with the folder of a run
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RunCommand {
    Report(report::Args),
    Rescore(rescore::Args),
    Rollouts(rollouts::Args),
    Trace(trace::Args),
}

pub(crate) fn run(command: &RunCommand) -> Result<(), Failure> {
    match command {
        RunCommand::Report(args) => report::run(args),
        RunCommand::Rescore(args) => crate::block_on(rescore::run(args)),
        RunCommand::Rollouts(args) => rollouts::run(args),
        RunCommand::Trace(args) => trace::run(args),
    }
}
