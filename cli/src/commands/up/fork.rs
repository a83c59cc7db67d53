//! The option `--from RUN@STEP`: finds the parent, and names the fork.

use std::{
    path::{Path, PathBuf},
    str::FromStr,
};

use tina_base::shell;
use tina_config::RunConfig;
use tina_proto::v1::NoSignal;
use tina_results::summary::has_stopped_improving;
use tina_run::{
    EndReason, attempt::end_reason, folder::JOURNAL_FILE, fork::ForkSource, journal::JournalReader,
};

use crate::{Failure, invocation};

/// The value of `--from`.
#[derive(Clone, Debug)]
pub(super) struct ForkArgument {
    /// A run's folder, or its name in `run.dir`.
    run: PathBuf,
    step: u64,
}

impl FromStr for ForkArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.rsplit_once('@').filter(|(run, _)| !run.is_empty());
        let (run, step) = parts
            .and_then(|(run, step)| Some((run.into(), step.parse().ok()?)))
            .ok_or("expected a run and the number of a step, such as runs/NAME@120")?;
        Ok(Self { run, step })
    }
}

impl ForkArgument {
    pub(super) fn locate(&self, config: &RunConfig) -> ForkSource {
        let is_name = self.run.file_name() == Some(self.run.as_os_str());
        let folder = if is_name && !self.run.join(JOURNAL_FILE).exists() {
            PathBuf::from(&config.run.dir).join(&self.run)
        } else {
            self.run.clone()
        };
        ForkSource {
            folder,
            step: self.step,
        }
    }
}

/// Returns an override that names the fork `PARENT-from-STEP`, if the config has the name of the parent
/// or of a run that the parent was forked from. The name doesn't depend on what exists, so the same
/// command with `--resume` finds the fork again.
pub(super) fn name_override(source: &ForkSource, config: &RunConfig) -> Option<String> {
    let parent = source.name();
    let name = &config.run.name;
    let is_taken = parent == *name || parent.starts_with(&format!("{name}-from-"));
    let own_name = format!("{parent}-from-{}", source.step);
    is_taken.then(|| format!("run.name={}", toml::Value::from(own_name)))
}

/// Downloads the parent from `run.store`, if this machine doesn't have it.
pub(super) async fn restore_parent(
    source: &ForkSource,
    config: &RunConfig,
    notify: impl Fn(&str),
) -> Result<(), Failure> {
    if source.folder.exists() {
        return Ok(());
    }
    let mut parent = config.clone();
    parent.run.name = source.name();
    parent.run.dir = source.folder.with_file_name("").display().to_string();
    Ok(tina_coordinator::restore(&parent, notify).await?)
}

/// Fails if the run that is resumed isn't the fork that `--from` describes.
pub(super) fn check_resumed(source: &ForkSource, run_dir: &Path) -> Result<(), Failure> {
    let Some(journal) = JournalReader::open(&run_dir.join(JOURNAL_FILE))? else {
        return Ok(());
    };
    let point = journal.forks()?.pop();
    if point.is_some_and(|point| point.parent == source.name() && point.step == source.step) {
        return Ok(());
    }
    Err(format!(
        "--from {source}: {} is another run, not that fork. Omit --from to resume it, or give the fork \
         another run.name",
        run_dir.display()
    )
    .into())
}

/// Returns the command that applies the changes which `--resume` has refused.
pub(super) fn command_for_changes(config: &RunConfig) -> Option<String> {
    let folder = config.run_dir();
    let journal = JournalReader::open(&folder.join(JOURNAL_FILE)).ok()??;
    let step = journal.steps_done().ok().filter(|steps| *steps > 0)?;
    let source = ForkSource {
        folder: shell::short_path(&folder),
        step,
    };
    let source = shell::argument(&source.to_string());
    let mut command = format!("{} --from {source}", invocation::command_without("--from"));

    // Inherited steps count towards the limits, so the fork of a finished run would train nothing.
    if (1..=step).contains(&config.run.steps) {
        command += &format!(" --set run.steps={}", 2 * step);
        if config.is_sft_only() {
            command += &format!(" --set sft.steps={}", 2 * step);
        }
    }
    if let Some(epochs) = config.data.epochs
        && ending(config, &journal) == Some(EndReason::Finished)
    {
        command += &format!(" --set data.epochs={}", 2.0 * epochs);
    }
    if has_stopped_improving(&journal.evals().ok()?, config) {
        command += " --set eval.patience=0";
    }
    Some(command)
}

/// Whether the run has failed for lack of a signal, whose remedies `--resume` refuses. Unscored
/// completions are the exception, because a reward program can be repaired.
pub(super) fn needs_other_settings(config: &RunConfig) -> bool {
    let Ok(Some(journal)) = JournalReader::open(&config.run_dir().join(JOURNAL_FILE)) else {
        return false;
    };
    let done = journal.steps_done().unwrap_or(0);
    let last = journal.steps(done.saturating_sub(1)).unwrap_or_default();
    matches!(ending(config, &journal), Some(EndReason::NoSignal(_)))
        && last
            .iter()
            .all(|step| step.no_signal() != NoSignal::NotJudged)
}

fn ending(config: &RunConfig, journal: &JournalReader) -> Option<EndReason> {
    end_reason(&config.run_dir(), journal, Some(config)).ok()?
}
