//! `tina-bench`: reproducible benchmarks of Tina's speed. See `bench/README.md`.
//!
//! - `cpu`: inference and training on this machine's CPU, compared with other frameworks
//!   and with the processor's `peak`.
//! - `side`: a single measurement of Tina, without other frameworks. The modules `attention`,
//!   `decode`, `text`, `turns` and `train` implement the workloads.
//! - `cores`: a training run on more cores than this machine has, modelled from its parallel loops.
//! - `gpu`: inference and training on a GPU.
//! - `dry`: a training run at its real size on emulated GPUs.
//! - `cluster`: a coordinator under load from many simulated workers.

mod attention;
mod cluster;
mod cores;
mod cpu;
mod decode;
mod dry;
mod gpu;
mod peak;
mod side;
mod stand_in;
mod text;
mod train;
mod turns;
mod up;

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Parser, Subcommand};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Benchmarks of Tina, and comparisons with other frameworks
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Cpu(cpu::Args),
    /// Measure only Tina, without other frameworks, and print the results as one line of JSON
    #[command(subcommand)]
    Side(side::Side),
    Cores(cores::Args),
    Gpu(gpu::Args),
    Dry(dry::Args),
    Cluster(cluster::Args),
}

fn main() -> ExitCode {
    tina_base::build::set_source_digest(env!("TINA_SOURCE_DIGEST"));
    log_the_model_to_stderr();
    let done = match Cli::parse().command {
        Command::Cpu(args) => cpu::run(&args),
        Command::Side(side) => side::run(&side),
        Command::Cores(args) => cores::run(&args),
        Command::Gpu(args) => gpu::run(&args),
        Command::Dry(args) => dry::run(&args),
        Command::Cluster(args) => cluster::run(&args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The model's log says which kernels a GPU runs, and warns of each fallback.
fn log_the_model_to_stderr() {
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(io::stderr)
        .with_ansi(false);
    let filter = Targets::new()
        .with_target("tina_model", LevelFilter::WARN)
        .with_target("tina_model::cuda", LevelFilter::INFO);
    tracing_subscriber::registry()
        .with(layer)
        .with(filter)
        .init();
}

fn built_file(path: &Path) -> Result<PathBuf> {
    let advice = "build it with `cargo build -p tina -p tina-bench`";
    Ok(fs::canonicalize(path).map_err(|error| format!("{}: {error}; {advice}", path.display()))?)
}

/// Returns the peak resident memory of a process (`self` or a PID) in MiB, or 0 if the process has
/// exited.
fn peak_mib(process: &str) -> f64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = peak.and_then(|peak| peak.split_whitespace().next()?.parse::<f64>().ok());
    kib.unwrap_or(0.0) / 1024.0
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    fn peak_memory_is_zero_for_a_missing_process() {
        assert!(peak_mib("self") > 1.0);
        assert_eq!(peak_mib("none"), 0.0);
    }
}
