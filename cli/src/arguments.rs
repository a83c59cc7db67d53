//! Finds the run, or checks the config, that a command's argument names.

use std::path::{Path, PathBuf};

use tina_config::RunConfig;
use tina_run::{
    folder::JOURNAL_FILE,
    open::{Overrides, Run},
};

use crate::Failure;

/// The default of `run.dir`, the folder that contains all runs.
const RUNS: &str = "runs";

/// Resolves a run argument, which is either a path or the name of a run under `runs/`.
pub(crate) fn run_folder(run: &Path) -> PathBuf {
    let kept = Path::new(RUNS).join(run);
    // A sweep, or a run that is still starting, has no journal.
    let is_only_match = !run.exists() && kept.is_dir();
    if is_only_match || !run.join(JOURNAL_FILE).exists() && kept.join(JOURNAL_FILE).exists() {
        kept
    } else {
        run.to_owned()
    }
}

/// Opens the run that a command's argument names. `model` is the value of `--model`.
pub(crate) fn open_run(argument: &Path, model: Option<&str>) -> Result<Run, Failure> {
    let overrides = Overrides { model, sets: &[] };
    Ok(Run::open(&run_folder(argument), overrides)?)
}

/// Checks that the programs, API keys and sandboxes of a config are there, before a model is loaded.
pub(crate) async fn check_rewards(config: &RunConfig, file: &Path) -> Result<(), Failure> {
    for note in tina_scoring::readiness::check_rewards(config, file).await? {
        eprintln!("note: {note}");
    }
    Ok(())
}
