//! `tina sweep`: trains a run for each combination of settings and seeds, and compares them.
//!
//! `plan` expands and validates the members, and `queue` runs them as `tina up` on the devices. `results`
//! reads their journals, and `report` makes the table. `changes` finds what would make members
//! incomparable. `tina_sweep` makes all other decisions.

mod changes;
mod plan;
mod queue;
mod report;
mod results;

use std::path::PathBuf;

use tina_base::device::DeviceName;
use tina_sweep::{grid::Axis, halving::next_jobs};

use self::{plan::Plan, queue::Queue, report::Report, results::Results};
use crate::{Failure, run, shutdown::Stopped, words};

/// Compare settings and seeds: train every combination, and print one table
///
/// The runs are ordinary ones in runs/NAME/, and all are evaluated on the same held-out examples. Repeating the
/// command resumes the sweep, and added values train only what is new.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: tina sweep quickstart --vary learner.lr=3e-5,1e-4 --vary run.seed=1,2,3"
)]
pub(crate) struct Args {
    /// Config file, or `quickstart`. Several configs are compared with each other
    #[arg(value_name = "CONFIG", required = true)]
    configs: Vec<PathBuf>,
    /// A key and its values, separated by commas. It replaces that key in the config's sweep.vary
    #[arg(long, value_name = "KEY=VALUE,...")]
    vary: Vec<Axis>,
    /// Override a config key in every run: section.key=value
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Stop the weaker settings early, by successive halving. Repeat the command without this to continue them
    #[arg(long)]
    halving: bool,
    /// Devices, separated by commas; each trains one run at a time [default: every GPU if the config trains on a
    /// GPU, else the config's devices]
    #[arg(long = "device", value_name = "DEVICE", value_delimiter = ',')]
    devices: Vec<DeviceName>,
    /// Name of the sweep's folder in run.dir [default: run.name followed by -sweep]
    #[arg(long)]
    name: Option<String>,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let plan = Plan::new(args).await?;
    let shown = run::shortest(&plan.folder);
    eprintln!(
        "{}: {} of {}, {} at a time; `{} show {}` has their curves",
        shown.display(),
        words::count(plan.members().count() as u64, "run"),
        words::count(plan.settings.len() as u64, "setting"),
        plan.devices.len(),
        run::program(),
        shown.display()
    );

    let mut results = Results::read(&plan)?;
    let queue = Queue::new(&plan);
    while !queue.is_stopping() {
        let jobs = next_jobs(&results.progress(), plan.first_rung);
        if jobs.is_empty() {
            break;
        }
        queue.run(jobs, &mut results).await?;
    }

    let report = Report::new(&plan, &results)?;
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        print!("\n{}", report.text());
    }
    if queue.is_stopping() {
        eprintln!("Stopped early. Continue with: {}", run::same_command());
        return Err(Stopped.into());
    }
    match results.failures() {
        0 => Ok(()),
        count => {
            let runs = words::count(count as u64, "run");
            Err(format!("{runs} failed; repeating the command tries again").into())
        }
    }
}
