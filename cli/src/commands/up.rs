//! `tina up`: trains a run, and shows its progress in the terminal.

mod fork;
mod summary;

use std::path::PathBuf;

use tina_base::{Role, device::DeviceName};
use tina_config::{RunConfig, RunLimit, Settings, overrides_with_devices};
use tina_coordinator::{CoordinatorError, CoordinatorOptions};
use tina_prepare::{StartFrom, StartOptions, locate_config, resolve_settings};
use tina_results::words;
use tina_run::{folder::JOURNAL_FILE, fork::ForkSource, journal::JournalReader};

use self::fork::ForkArgument;
use crate::{
    Failure, arguments,
    cluster::{join_file::JoinFile, remote_workers},
    cpu_threads, invocation, logging,
    shutdown::Stopped,
    terminal::{progress::Progress, run_display::RunDisplay},
};

/// The arguments of `tina up` and `tina coordinator`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Config file of the run, or `quickstart` for the built-in example
    config: PathBuf,
    /// Override a config key: section.key=value, e.g. learner.lr=1e-5 or reward.0.weight=2
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Train and sample on these devices: cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps, or several, such as cuda:0,cuda:1.
    /// Sets learner.device and rollout.workers, and for several GPUs learner.ranks
    #[arg(long = "device", value_name = "DEVICE", value_delimiter = ',')]
    devices: Vec<DeviceName>,
    /// Resume the existing run of this name
    #[arg(long)]
    resume: bool,
    /// Resume the run of this name, or start it if there is none; for jobs that are restarted automatically
    #[arg(long, conflicts_with = "resume")]
    resume_or_start: bool,
    /// Fork a run: start from its adapter, optimiser state and position in the data after STEP, with this
    /// config's settings. STEP is a number, best, or by default latest. If the config has that run's name, the
    /// fork is named RUN-from-STEP
    #[arg(long, value_name = "RUN@STEP")]
    from: Option<PathBuf>,
    /// Replace the existing run of this name, if there is one. It is deleted once the new run has completed a step
    #[arg(long, conflicts_with_all = ["resume", "resume_or_start"])]
    overwrite: bool,
    /// Let workers on other machines join, and write the file that they need (`tina rollout-worker
    /// --join FILE`), and one for an operator. Listens beyond loopback unless cluster.listen is changed, and
    /// creates a token and certificates if the config has none
    #[arg(long, value_name = "FILE")]
    join_file: Option<PathBuf>,
    /// Evaluate and end after this step. The learning rate follows the whole run's schedule, so --resume gives
    /// the same adapter as one uninterrupted run
    #[arg(long, value_name = "STEP", value_parser = clap::value_parser!(u64).range(1..))]
    stop_after: Option<u64>,
    /// Print only one JSON object, at the end
    #[arg(long)]
    json: bool,
    /// Exit when the parent process with this id exits
    #[arg(long, value_name = "PID", hide = true)]
    exit_with_parent: Option<u32>,
}

/// The processes of a run that a command starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Processes {
    /// The coordinator, which starts the learner and the rollout workers.
    All,
    CoordinatorOnly,
}

impl RunArgs {
    /// Returns the config overrides of `--device`, `--set` and `--join-file`, in that order.
    fn sets(&self) -> Result<Vec<String>, Failure> {
        let mut sets = overrides_with_devices(&self.devices, &self.sets);
        if let Some(path) = &self.join_file {
            JoinFile::check_destination(path)?;
            let config = locate_config(&self.config, &sets)?;
            let earlier_file = (self.resume || self.resume_or_start).then_some(path.as_path());
            sets.extend(remote_workers::overrides(
                &config,
                &self.sets,
                earlier_file,
            )?);
            // The file is written once the port is known. Missing credentials are reported now.
            JoinFile::new(&locate_config(&self.config, &sets)?, Role::Worker, 0)?;
        }
        Ok(sets)
    }
}

/// Returns the folder of the run that is resumed, or `None` for a new run or fork.
async fn find_resumed(
    args: &RunArgs,
    sets: &[String],
    progress: &Progress,
) -> Result<Option<PathBuf>, Failure> {
    if !args.resume && !args.resume_or_start {
        return Ok(None);
    }
    let config = locate_config(&args.config, sets)?;
    tina_run_store::restore(&config, |text| progress.print_line(text)).await?;
    let run_dir = config.run_dir();
    let is_resumed = args.resume || JournalReader::open(&run_dir.join(JOURNAL_FILE))?.is_some();
    Ok(is_resumed.then_some(run_dir))
}

/// Loads the config of the run, and finds out whether it is new, resumed or forked.
async fn coordinator_options(
    args: &RunArgs,
    processes: Processes,
    progress: &Progress,
) -> Result<CoordinatorOptions, Failure> {
    let mut sets = args.sets()?;
    let mut parent = None;
    if let Some(from) = &args.from {
        let config = locate_config(&args.config, &sets)?;
        let located = parent.insert(ForkArgument::parse(from, &config)?);
        if let Some(name) = fork::name_override(located, &config) {
            progress.print_line(&format!("the fork needs a name of its own: {name}"));
            sets.push(name);
        }
    }

    let say = |text: &str| progress.print_line(text);
    let resumed = find_resumed(args, &sets, progress).await?;
    let mut source: Option<ForkSource> = None;
    let from = match (&resumed, &parent) {
        (Some(run_dir), parent) => {
            if let Some(parent) = parent {
                fork::check_resumed(parent, run_dir)?;
            }
            StartFrom::Run(run_dir)
        }
        (None, Some(parent)) => {
            fork::restore_parent(parent, &locate_config(&args.config, &sets)?, say).await?;
            StartFrom::Parent(source.insert(parent.resolve()?))
        }
        (None, None) => StartFrom::Scratch,
    };
    let Settings { config, choices } = resolve_settings(&args.config, &sets, from, say)?;
    cpu_threads::follow(&config);
    if processes != Processes::All || !config.cluster.launch {
        cpu_threads::warn_of_manual_processes(&config);
    }
    arguments::check_rewards(&config, &args.config).await?;

    let resume = resumed.is_some();
    Ok(CoordinatorOptions {
        start: StartOptions {
            config,
            choices,
            resume,
            fork: source,
            overwrite: args.overwrite,
            launch: processes == Processes::All,
        },
        caller: None,
        stop_after: args.stop_after,
    })
}

pub(crate) async fn run(args: &RunArgs) -> Result<(), Failure> {
    train(args, Processes::All).await
}

/// Runs the coordinator until the run ends.
pub(super) async fn train(args: &RunArgs, processes: Processes) -> Result<(), Failure> {
    let log = logging::to_run_log();
    let progress = Progress::new(args.json);
    let options = coordinator_options(args, processes, &progress).await?;
    let config = options.start.config.clone();
    progress.print_line(&describe_run(&config));
    if !config.sweep.vary.is_empty() {
        eprintln!(
            "note: this is one run with the config's own values; `tina sweep` trains those of sweep.vary"
        );
    }

    let view = RunDisplay::for_training(progress, log, &options.start, args.join_file.clone())?;
    let view = view.with_parent(args.exit_with_parent);
    let run = view.during(|events, stops| tina_coordinator::run(options, events, stops));
    match run.await {
        Ok(summary) => summary::finish(&summary, &config, args),
        Err(error) => {
            match error {
                CoordinatorError::Failed { steps: 1.., .. }
                    if !fork::needs_other_settings(&config) =>
                {
                    eprintln!(
                        "After fixing the error below, resume {}",
                        how_to_resume(&config, " ")
                    );
                }
                CoordinatorError::Interrupted(_) => {
                    eprintln!("Resume {}", how_to_resume(&config, " "))
                }
                _ => {}
            }
            if error.is_stop() {
                eprintln!("{error}");
                return Err(Stopped.into());
            }
            if error.is_solved_by_fork()
                && let Some(command) = fork::command_for_changes(&config)
            {
                let advice = "To keep its progress and continue with these changes, fork it";
                return Err(format!("{error}\n{advice}:\n  {command}").into());
            }
            Err(error.into())
        }
    }
}

/// Continues a sentence that ends with "resume". The same command would be refused if the run has
/// also reached its limit.
fn how_to_resume(config: &RunConfig, before_command: &str) -> String {
    match reached_limit(config) {
        Some(key) => format!("with --resume and a higher {key}, which the run has reached"),
        None => format!("with:{before_command}{}", invocation::resume_command()),
    }
}

/// Returns the key of the limit of time or cost that the stored run has reached.
fn reached_limit(config: &RunConfig) -> Option<RunLimit> {
    let journal = JournalReader::open(&config.run_dir().join(JOURNAL_FILE)).ok()??;
    let counters = journal.counters().ok()?;
    let (seconds, key) = counters.time_limit(config)?;
    (counters.elapsed_seconds >= seconds).then_some(key)
}

fn describe_run(config: &RunConfig) -> String {
    let length = match (config.run.steps, config.data.epochs) {
        (0, Some(epochs)) => format!("data.epochs = {epochs}"),
        (steps, Some(epochs)) => {
            format!("{} at most, data.epochs = {epochs}", words::steps(steps))
        }
        (steps, None) => words::steps(steps),
    };
    let prompts = config.algorithm.prompts_per_step.into();
    let batch = if config.is_sft_only() {
        words::count(prompts, "example")
    } else {
        let completions = config.algorithm.completions_per_prompt.into();
        let completions = words::count(completions, "completion");
        format!("{} x {completions}", words::count(prompts, "prompt"))
    };
    format!(
        "run {}: {length}, {batch} each, {}",
        config.run.name, config.model.source
    )
}
