//! `tina-bench dry`: trains a config at its real size on emulated GPUs that skip the arithmetic. The
//! host's work is real and measured, and the GPUs' time is modelled. See `docs/dry-run.md`.
//!
//! - `setup` adapts the config, and `model` writes a model without weights.
//! - `session` runs `tina up`, and `processes` measures it.
//! - `report` sums the measurements, `waits` explains the GPUs' idle time, and `text` prints both.

mod model;
mod processes;
mod report;
mod session;
mod setup;
mod text;
mod waits;

use std::{fs, path::PathBuf};

use tina_forecast::GpuKind;

use self::{report::Report, session::Session, setup::Setup};
use crate::Result;

/// Train a config at its real size on emulated GPUs, without weights
///
/// Reports peak memory, modelled device time by kernel, measured host time by phase, and the time and
/// cost of the run. It takes as long as its steps would take on the GPUs.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Config file of the run
    config: PathBuf,
    /// Override a config key: section.key=value
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Kind of GPU, named as for `tina check --gpu`
    #[arg(long, value_name = "KIND", default_value = "L40S")]
    gpu: GpuKind,
    /// Use this architecture instead of model.source: a config.json, or a built-in one such as
    /// DeepSeek-R1-Distill-Qwen-1.5B. It gets a stand-in tokenizer
    #[arg(long)]
    model: Option<String>,
    /// Use this architecture instead of teacher.source, given like --model
    #[arg(long)]
    teacher: Option<String>,
    /// Number of steps to train [default: 2 x algorithm.max_staleness + 3]
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..))]
    steps: Option<u64>,
    /// Median length of a completion, in tokens [default: 70 % of sampling.max_tokens]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    completion_tokens: Option<u32>,
    /// After those steps, kill this learner rank during an update, and go on until it trains again
    #[arg(long, value_name = "RANK")]
    kill_rank: Option<u32>,
    /// Execute the first and last thread block of each kernel's largest launches, to find accesses
    /// outside of all allocations. This distorts the times
    #[arg(long)]
    check_bounds: bool,
    /// Keep the run and its logs in this folder
    #[arg(long, value_name = "FOLDER")]
    out: Option<PathBuf>,
    /// Also write the report to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// The binary to measure [default: the one next to this program]
    #[arg(long, value_name = "FILE")]
    tina: Option<PathBuf>,
    /// The libtina_gpu_emulator.so that knows that binary's kernels [default: that of this build]
    #[arg(long, value_name = "FILE")]
    emulator: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    if !cfg!(target_os = "linux") {
        return Err("a dry run needs Linux, because the GPU emulator does".into());
    }
    let setup = Setup::new(args)?;
    let measurements = Session::start(&setup)?.measure(args.kill_rank)?;
    let report = Report::new(&setup, &measurements)?;

    print!("{report}");
    if let Some(path) = &args.json {
        let json = serde_json::to_string_pretty(&report)? + "\n";
        fs::write(path, json).map_err(|error| format!("--json {}: {error}", path.display()))?;
    }
    Ok(())
}
