//! `tina sweep`: trains a run for each combination of settings and seeds with [`tina_sweep`], and
//! prints the table that compares them.

use std::path::PathBuf;

use tina_base::{device::DeviceName, shell, threads};
use tina_results::words;
use tina_run::StopRequests;
use tina_sweep::{Plan, Report, SweepOptions, grid::Axis};
use tokio::sync::watch;

use super::data::print_note;
use crate::{
    Failure, invocation,
    shutdown::{self, Stopped},
};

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

impl Args {
    fn options(&self) -> SweepOptions {
        SweepOptions {
            configs: self.configs.clone(),
            vary: self.vary.clone(),
            sets: self.sets.clone(),
            halving: self.halving,
            devices: self.devices.clone(),
            name: self.name.clone(),
        }
    }
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let plan = Plan::new(&args.options(), &print_note).await?;
    let shown = shell::short_path(plan.folder());
    eprintln!(
        "{}: {} of {}, {} at a time; `{} show {}` has their curves",
        shown.display(),
        words::count(plan.run_count() as u64, "run"),
        words::count(plan.setting_count() as u64, "setting"),
        plan.parallel_runs(),
        invocation::program(),
        shell::argument(&shown.to_string_lossy())
    );

    let (requests, stops) = watch::channel(StopRequests::default());
    threads::spawn(shutdown::count_requests(None, requests));
    let report = tina_sweep::run(&plan, stops.clone(), &print_note).await?;
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        print!("\n{}", text(&report));
    }

    if stops.borrow().any() {
        eprintln!(
            "Stopped early. Continue with: {}",
            invocation::same_command()
        );
        return Err(Stopped.into());
    }
    match report.failures() {
        0 => Ok(()),
        count => {
            let runs = words::count(count as u64, "run");
            Err(format!("{runs} failed; repeating the command tries again").into())
        }
    }
}

fn text(report: &Report) -> String {
    let table = report.table();
    let mut rows = vec![table.head];
    rows.extend(table.rows.into_iter().map(|row| row.cells));

    let mut lines = vec![format!("{}:", table.title)];
    lines.extend(words::columns(&rows));
    lines.push(String::new());
    lines.extend(table.remarks);
    if let Some(config) = &report.winner_config {
        let path = shell::short_path(config).display().to_string();
        let (label, tina) = (&report.settings[0].label, invocation::program());
        lines.push(format!(
            "To repeat the best setting, {label}:\n  {tina} up {}",
            shell::argument(&path)
        ));
    }
    lines.join("\n") + "\n"
}
