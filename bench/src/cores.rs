//! `tina-bench cores`: models how fast a training run would be on more cores than this machine has,
//! and measures it on those that it has.
//!
//! - `session` runs `tina up`, with or without a trace of its parallel loops.
//! - `model` turns a trace into the time of a step, and finds the places that limit it.
//! - `bandwidth` measures this machine's memory, and `report` prints the results.

mod bandwidth;
mod model;
mod report;
mod session;

use std::{fs, num::NonZeroUsize, path::PathBuf, thread};

use self::{
    model::Model,
    report::{Report, Row},
    session::Session,
};
use crate::Result;

/// Model a training run on many CPU cores, and measure it on the cores of this machine
///
/// The model times every task of every parallel loop on one core, and schedules the tasks on
/// simulated cores. Its speedups are upper bounds. Use an idle machine.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Config file of the run
    config: PathBuf,
    /// Override a config key: section.key=value
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Numbers of cores to model [default: this machine's, 8, 16 and 64]
    #[arg(long, value_delimiter = ',', value_name = "N,...")]
    cores: Vec<NonZeroUsize>,
    /// Number of first steps that aren't timed
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    warmup_steps: u64,
    /// Number of steps to time
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
    steps: u64,
    /// Memory bandwidth of the modelled machine, in GB/s [default: this machine's, measured]
    #[arg(long, value_name = "GB/S", value_parser = clap::value_parser!(u32).range(1..))]
    bandwidth: Option<u32>,
    /// Skip the real runs, on one core and on each number of cores that this machine has
    #[arg(long)]
    model_only: bool,
    /// Also write the report to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// The binary to measure [default: the one next to this program]
    #[arg(long, value_name = "FILE")]
    tina: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let session = Session::new(args)?;
    let available = thread::available_parallelism()?.get();
    let bytes_per_second = match args.bandwidth {
        Some(gigabytes) => f64::from(gigabytes) * 1e9,
        None => bandwidth::bytes_per_second(available),
    };
    let measure = |cores: usize| {
        let is_possible = !args.model_only && cores <= available;
        is_possible.then(|| session.measure(cores)).transpose()
    };

    let mut report = Report {
        bytes_per_second,
        one_core_seconds: measure(1)?,
        rows: Vec::new(),
    };
    for cores in core_counts(&args.cores, available) {
        let loops = session.trace(cores)?;
        report.rows.push(Row {
            model: Model::new(&loops, cores, args.steps, bytes_per_second),
            measured_seconds: measure(cores)?,
        });
    }

    print!("{report}");
    if let Some(path) = &args.json {
        let json = serde_json::to_string_pretty(&report)? + "\n";
        fs::write(path, json).map_err(|error| format!("--json {}: {error}", path.display()))?;
    }
    Ok(())
}

fn core_counts(given: &[NonZeroUsize], available: usize) -> Vec<usize> {
    let mut counts: Vec<usize> = given.iter().map(|cores| cores.get()).collect();
    if counts.is_empty() {
        counts = vec![available, 8, 16, 64];
    }
    counts.sort_unstable();
    counts.dedup();
    counts
}
