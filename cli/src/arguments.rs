//! Finds the run, or checks the config, that a command's argument names.

use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use tina_config::{AdapterName, RunConfig, RunReference};
pub(crate) use tina_run::open::run_folder;
use tina_run::open::{Overrides, Run, locate_run};

use crate::{Failure, commands::data::print_note};

pub(crate) const MODEL_NEEDS_RUN: &str =
    "--model needs the folder of a run; with a config, use --set model.source=SOURCE";

/// The arguments are invalid in a way that clap can't check.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UsageError(pub(crate) String);

impl UsageError {
    /// clap exits with the same status.
    pub(crate) const EXIT_STATUS: u8 = 2;

    pub(crate) fn two_adapters(argument: &Path) -> Self {
        Self(format!(
            "{} already names an adapter; omit either the part after @ or --adapter",
            argument.display()
        ))
    }
}

/// Resolves `RUN` or `RUN@ADAPTER`, and the value of `--adapter`, which means the same. Without an
/// adapter, the argument may also be something else than a run.
pub(crate) fn reference(
    argument: &Path,
    adapter: Option<AdapterName>,
) -> Result<RunReference, Failure> {
    let mut reference = locate_run(argument)
        .map_err(|error| UsageError(format!("{}: {error}", argument.display())))?;
    if reference.adapter.is_some() && adapter.is_some() {
        return Err(UsageError::two_adapters(argument).into());
    }

    reference.adapter = reference.adapter.or(adapter);
    if let Some(adapter) = reference.adapter
        && !Run::exists(&reference.path)
    {
        let path = reference.path.display();
        return Err(format!("{path} is not a run, so it has no adapter `{adapter}`; `tina status runs` lists the runs").into());
    }
    Ok(reference)
}

/// Parses the argument of a command that concerns a run as a whole.
pub(crate) fn whole_run() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|argument| match locate_run(&argument) {
        Ok(RunReference {
            path,
            adapter: Some(_),
        }) if Run::exists(&path) => Err(format!(
            "this command takes a whole run, not one of its adapters; give {}",
            path.display()
        )),
        _ => Ok(argument),
    })
}

/// Says which step an adapter's name stands for, gives the run that adapter's context, and returns its
/// folder. The base model has none.
pub(crate) fn use_adapter(run: &mut Run, name: AdapterName) -> Result<Option<PathBuf>, Failure> {
    let adapter = run.use_adapter(&name.to_string(), &print_note)?;
    Ok(adapter.map(|adapter| adapter.folder))
}

/// Opens the run that a command's argument names. `model` is the value of `--model`.
pub(crate) fn open_run(argument: &Path, model: Option<&str>) -> Result<Run, Failure> {
    let overrides = Overrides { model, sets: &[] };
    Ok(Run::open(&run_folder(argument), overrides)?)
}

/// Checks that the programs, API keys and sandboxes of a config are there, before a model is loaded.
pub(crate) async fn check_rewards(config: &RunConfig, file: &Path) -> Result<(), Failure> {
    Ok(tina_scoring::readiness::check_rewards(config, file).await?)
}
