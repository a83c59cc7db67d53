//! The option `--from RUN@STEP`: finds the parent, and names the fork.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use tina_base::shell;
use tina_config::{AdapterName, RunConfig, RunReference};
use tina_proto::v1::NoSignal;
use tina_results::summary::has_stopped_improving;
use tina_run::{
    EndReason,
    attempt::end_reason,
    folder::JOURNAL_FILE,
    fork::ForkSource,
    journal::JournalReader,
    open::{describe_step, find_step},
};

use crate::{Failure, arguments::UsageError, invocation};

/// The value of `--from`. The parent may be absent until it is restored, or if the fork is resumed.
pub(super) struct ForkArgument {
    folder: PathBuf,
    adapter: AdapterName,
}

impl ForkArgument {
    pub(super) fn parse(argument: &Path, config: &RunConfig) -> Result<Self, UsageError> {
        let reference =
            RunReference::parse(argument, |run| has_journal(&parent_folder(run, config)))
                .map_err(|error| UsageError(format!("--from {}: {error}", argument.display())))?;
        let folder = parent_folder(&reference.path, config);
        if reference.adapter.is_none()
            && tina_run::fork::parent_name(&folder).contains('@')
            && !has_journal(&folder)
        {
            return Err(UsageError(format!(
                "--from {}: expected a run and a step, such as runs/NAME@120",
                argument.display()
            )));
        }

        Ok(Self {
            folder,
            adapter: reference.adapter.unwrap_or(AdapterName::Latest),
        })
    }

    /// Finds the step in the parent, and says which it is.
    pub(super) fn resolve(&self) -> Result<ForkSource, Failure> {
        let Some(journal) = JournalReader::open(&self.folder.join(JOURNAL_FILE))? else {
            return Err(format!(
                "--from {self}: there is no run in that folder; name one such as runs/NAME@STEP"
            )
            .into());
        };
        let done = journal.steps_done()?;
        let step = find_step(&self.folder, self.adapter, done)
            .map_err(|error| format!("--from {error}"))?;

        eprintln!(
            "{}",
            describe_step(&self.folder, self.adapter, step, Some(done))
        );
        Ok(ForkSource {
            folder: self.folder.clone(),
            step,
        })
    }

    fn name(&self) -> String {
        tina_run::fork::parent_name(&self.folder)
    }

    /// `best` and `latest` move while the parent trains, so they may have meant any step.
    fn may_mean(&self, step: u64) -> bool {
        [
            AdapterName::Step(step),
            AdapterName::Best,
            AdapterName::Latest,
        ]
        .contains(&self.adapter)
    }
}

impl fmt::Display for ForkArgument {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}@{}", self.folder.display(), self.adapter)
    }
}

/// Resolves a folder, or a name in `run.dir`, such as that of a run or `SWEEP/MEMBER`.
fn parent_folder(run: &Path, config: &RunConfig) -> PathBuf {
    let in_run_dir = Path::new(&config.run.dir).join(run);
    let is_name = run.file_name() == Some(run.as_os_str());
    if !has_journal(run) && (is_name || has_journal(&in_run_dir)) {
        in_run_dir
    } else {
        run.to_owned()
    }
}

fn has_journal(folder: &Path) -> bool {
    folder.join(JOURNAL_FILE).exists()
}

/// Returns an override that names the fork `PARENT-from-STEP`, if the config has the name of the parent
/// or of a run that the parent was forked from. The name doesn't depend on what exists, so the same
/// command with `--resume` finds the fork again. That is also why `best` and `latest` stay words in it.
pub(super) fn name_override(source: &ForkArgument, config: &RunConfig) -> Option<String> {
    let parent = source.name();
    let name = &config.run.name;
    let is_taken = parent == *name || parent.starts_with(&format!("{name}-from-"));
    let own_name = format!("{parent}-from-{}", source.adapter);
    is_taken.then(|| format!("run.name={}", toml::Value::from(own_name)))
}

/// Downloads the parent from `run.store`, if this machine doesn't have it.
pub(super) async fn restore_parent(
    source: &ForkArgument,
    config: &RunConfig,
    notify: impl Fn(&str),
) -> Result<(), Failure> {
    if source.folder.exists() {
        return Ok(());
    }
    let mut parent = config.clone();
    parent.run.name = source.name();
    parent.run.dir = source.folder.with_file_name("").display().to_string();
    Ok(tina_run_store::restore(&parent, notify).await?)
}

/// Fails if the run that is resumed isn't the fork that `--from` describes.
pub(super) fn check_resumed(source: &ForkArgument, run_dir: &Path) -> Result<(), Failure> {
    let Some(journal) = JournalReader::open(&run_dir.join(JOURNAL_FILE))? else {
        return Ok(());
    };
    let point = journal.forks()?.pop();
    if point.is_some_and(|point| point.parent == source.name() && source.may_mean(point.step)) {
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
            .all(|step| step.no_signal != NoSignal::NotJudged)
}

fn ending(config: &RunConfig, journal: &JournalReader) -> Option<EndReason> {
    end_reason(&config.run_dir(), journal, Some(config)).ok()?
}
