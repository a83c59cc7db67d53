//! `tina run trace`: writes a run's timeline as a trace for Perfetto.

use std::{fs, path::PathBuf};

use crate::{Failure, arguments};

/// Write the timeline of a run's steps as a trace file for Perfetto (ui.perfetto.dev)
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder of the run, e.g. runs/quickstart, or its name under runs/
    #[arg(value_parser = arguments::whole_run())]
    run: PathBuf,
    /// File to write [default: trace.json in the run's folder]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let folder = arguments::run_folder(&args.run);
    let trace = tina_dashboard::trace(&folder)?;
    let default = folder.join("trace.json");
    let out = args.out.as_ref().unwrap_or(&default);
    fs::write(out, trace).map_err(|error| format!("{}: {error}", out.display()))?;
    println!("{}", out.display());
    Ok(())
}
