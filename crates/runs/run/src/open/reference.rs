//! Finds the run that a command's argument names, and tells the user which of its adapters is used.

use std::path::{Path, PathBuf};

use tina_base::shell;
use tina_config::{AdapterName, RunReference, UnknownAdapter};

use crate::{
    folder::JOURNAL_FILE,
    open::{BASE, Overrides, Run, RunAdapter, RunError, find_adapter},
};

/// The default of `run.dir`, the folder that contains all runs.
const RUNS: &str = "runs";

/// Resolves a path, or the name of a run under `runs/`.
pub fn run_folder(run: &Path) -> PathBuf {
    let kept = Path::new(RUNS).join(run);
    // A sweep, or a run that is still starting, has no journal.
    let is_only_match = !run.exists() && kept.is_dir();
    if is_only_match || !run.join(JOURNAL_FILE).exists() && kept.join(JOURNAL_FILE).exists() {
        kept
    } else {
        run.to_owned()
    }
}

/// Parses `RUN` or `RUN@ADAPTER`, and resolves the run with [`run_folder`].
pub fn locate_run(argument: &Path) -> Result<RunReference, UnknownAdapter> {
    let mut reference = RunReference::parse(argument, |path| run_folder(path).exists())?;
    reference.path = run_folder(&reference.path);
    Ok(reference)
}

/// Returns the step of the journal that `name` stands for. Its adapter needn't be on disk.
pub fn find_step(run_dir: &Path, name: AdapterName, steps_done: u64) -> Result<u64, RunError> {
    let is_improved = find_adapter(&name.to_string(), run_dir)
        .is_ok_and(|found| found.is_own && found.step.is_none());
    let step = match name {
        AdapterName::Step(step) => Some(step),
        AdapterName::Best => find_adapter("best", run_dir)?.step,
        AdapterName::Latest if !is_improved => Some(steps_done),
        AdapterName::Latest | AdapterName::Base | AdapterName::Improved(_) => None,
    };

    let reason = match step {
        Some(step) if step <= steps_done => return Ok(step),
        Some(_) => format!("that run's last step is {steps_done}"),
        None if is_improved => {
            format!("`tina improve` trained this adapter; name a step up to {steps_done}")
        }
        None => format!("this is not a step of the run; name one up to {steps_done}"),
    };
    Err(RunError::Other(format!(
        "{}@{name}: {reason}",
        run_dir.display()
    )))
}

/// Returns the line that says which step `name` stands for. It also points out if `latest` isn't the best.
pub fn describe_step(
    run_dir: &Path,
    name: AdapterName,
    step: u64,
    steps_done: Option<u64>,
) -> String {
    let mut meaning = format!("step {step}");
    if let Some(done) = steps_done {
        // A live run may have saved an adapter since its journal was opened.
        meaning += &format!(" of {}", done.max(step));
    }
    if name == AdapterName::Latest
        && let Some(best) = find_adapter("best", run_dir)
            .ok()
            .and_then(|best| best.step)
        && best != step
    {
        meaning += &format!(" (best is step {best})");
    }
    describe(run_dir, name, &meaning)
}

/// Works like [`Run::announce_adapter`] for a path such as `RUN/adapters/best`, which is what `RUN@best`
/// in a config stands for. It says nothing about an adapter outside a run.
pub fn announce_adapter_path(path: &Path, announce: &dyn Fn(String)) -> Result<(), RunError> {
    let Some((run_dir, name)) = split_adapter_path(path) else {
        return Ok(());
    };
    Run::open(run_dir, Overrides::default())?.announce_adapter(&name.to_string(), announce)?;
    Ok(())
}

fn split_adapter_path(path: &Path) -> Option<(&Path, AdapterName)> {
    let name: AdapterName = path.file_name()?.to_str()?.parse().ok()?;
    let run_dir = path.parent()?.parent()?;
    (name.folder_in(run_dir)? == path && Run::exists(run_dir)).then_some((run_dir, name))
}

/// An adapter of `tina improve` has no step, so its folder is named instead.
fn describe_adapter(
    run_dir: &Path,
    name: AdapterName,
    adapter: &RunAdapter,
    steps_done: Option<u64>,
) -> String {
    if let Some(step) = adapter.step {
        return describe_step(run_dir, name, step, steps_done);
    }
    let folder = adapter.folder.file_name().unwrap_or_default();
    describe(run_dir, name, &folder.to_string_lossy())
}

fn describe(run_dir: &Path, name: AdapterName, meaning: &str) -> String {
    format!(
        "using {}@{name}: {meaning}",
        shell::short_path(run_dir).display()
    )
}

impl Run {
    /// Works like [`Run::adapter`], and gives `announce` a line that says what the name stands for.
    /// Returns `None` for the base model.
    pub fn select_adapter(
        &self,
        name: &str,
        announce: &dyn Fn(String),
    ) -> Result<Option<RunAdapter>, RunError> {
        if name == BASE {
            announce(describe(&self.folder, AdapterName::Base, "the base model"));
            return Ok(None);
        }

        self.announce_adapter(name, announce).map(Some)
    }

    /// Does the same as [`Run::select_adapter`] for a name that must be an adapter's.
    pub fn announce_adapter(
        &self,
        name: &str,
        announce: &dyn Fn(String),
    ) -> Result<RunAdapter, RunError> {
        let adapter = self.adapter(name)?;
        if let (Some(step), Some(missing)) = (adapter.step, adapter.missing_step) {
            tracing::warn!(
                "{}: `{name}` is the adapter of step {step}, but the run has trained {missing} steps. Large adapters \
                 are written every few minutes; if the run has ended, `tina up --resume` rebuilds the newest one",
                shell::short_path(&self.folder).display()
            );
        }

        // A path needs no explanation.
        let (Ok(name), true) = (name.parse(), adapter.is_own) else {
            return Ok(adapter);
        };
        let steps_done = self
            .journal()
            .map(|journal| journal.steps_done())
            .transpose()?;
        announce(describe_adapter(&self.folder, name, &adapter, steps_done));
        Ok(adapter)
    }
}
