//! `tina run report`: saves a run's dashboard as one HTML file.

use std::{fs, path::PathBuf};

use tina_dashboard::{Runs, save};
use tina_run::folder::JOURNAL_FILE;

use crate::{Failure, arguments};

/// Save a run's dashboard (see `tina show`) as one HTML file to share: curves, examples, selected
/// completions
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder of the run, e.g. runs/quickstart, or its name under runs/
    #[arg(value_parser = arguments::whole_run())]
    run: PathBuf,
    /// File to write [default: report.html in the run's folder]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Print the run's data as one JSON object instead of writing a file. Like `tina status`, it has errors and warnings
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let folder = arguments::run_folder(&args.run);
    if args.json {
        println!("{}", Runs::open(&folder)?.only()?);
        return Ok(());
    }
    if !folder.join(JOURNAL_FILE).exists() {
        // This fails with its own message unless the folder contains runs.
        Runs::open(&folder)?;
        let folder = folder.display();
        return Err(format!(
            "{folder} contains runs, and a report is of one: give {folder}/NAME, or see all of them with \
             `tina show {folder}`"
        )
        .into());
    }
    let default = folder.join("report.html");
    let out = args.out.as_ref().unwrap_or(&default);
    fs::write(out, save(&folder)?).map_err(|error| format!("{}: {error}", out.display()))?;
    println!("{}", out.display());
    Ok(())
}
