//! `tina up` and `tina coordinator`: run the coordinator and show its progress in the terminal.

use std::{
    io::{self, IsTerminal as _},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use serde_json::{Value, json};
use tina_config::RunConfig;
use tina_coordinator::{
    CoordinatorError, CoordinatorOptions, RunEvent, RunSummary, load_config,
    load_config_before_resume, load_resumed_config,
};
use tina_proto::v1::Phase;
use tina_proto::v1::TaskMetric;
use tina_run_state::{
    answers::labels_text, folder::JOURNAL_FILE, journal::JournalReader, statistics::Estimate,
    task_metrics,
};
use tokio::sync::{mpsc, watch};

use crate::{
    Failure,
    commands::show::RunDashboard,
    join_file::JoinFile,
    logging::{self, RunLog},
    progress::Progress,
    remote_workers,
    shutdown::{self, Stopped},
    words,
};

/// The arguments of `tina up` and `tina coordinator`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Config file of the run, or `quickstart` for the built-in example
    config: PathBuf,
    /// Override a config key: section.key=value, e.g. learner.lr=1e-5 or reward.0.weight=2
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Train and sample on this device: cpu, or cuda:N. Sets learner.device and rollout.workers
    #[arg(long, value_parser = device)]
    device: Option<String>,
    /// Resume the existing run of this name
    #[arg(long)]
    resume: bool,
    /// Resume the run of this name, or start it if there is none; for jobs that are restarted automatically
    #[arg(long, conflicts_with = "resume")]
    resume_or_start: bool,
    /// Delete the existing run of this name, if there is one, and start a new one
    #[arg(long, conflicts_with_all = ["resume", "resume_or_start"])]
    overwrite: bool,
    /// Let workers on other machines join, and write the file that they need (`tina rollout-worker
    /// --join FILE`). Listens beyond loopback, and creates a token and certificates if the config has none
    #[arg(long, value_name = "FILE")]
    join_file: Option<PathBuf>,
    /// Print only one JSON object, at the end
    #[arg(long)]
    json: bool,
}

impl RunArgs {
    /// Returns the config overrides of `--device`, `--set` and `--join-file`, in that order.
    fn sets(&self) -> Result<Vec<String>, Failure> {
        let mut sets = overrides(self.device.as_deref(), &self.sets);
        if let Some(path) = &self.join_file {
            JoinFile::check_destination(path)?;
            let config = load_config_before_resume(&self.config, &sets)?;
            sets.extend(remote_workers::overrides(&config)?);
            // The file is written once the port is known. Missing credentials are reported now.
            JoinFile::new(&load_config_before_resume(&self.config, &sets)?, 0)?;
        }
        Ok(sets)
    }
}

/// Expands `--device` into config overrides, and appends those of `--set`.
pub(crate) fn overrides(device: Option<&str>, sets: &[String]) -> Vec<String> {
    let mut overrides = Vec::new();
    if let Some(device) = device {
        overrides.push(format!("learner.device={device}"));
        overrides.push(format!("rollout.workers=[{{device='{device}'}}]"));
    }
    overrides.extend_from_slice(sets);
    overrides
}

pub(crate) fn device(text: &str) -> Result<String, &'static str> {
    let is_gpu = text
        .strip_prefix("cuda:")
        .is_some_and(|number| number.parse::<u32>().is_ok());
    (is_gpu || text == "cpu")
        .then(|| text.to_owned())
        .ok_or("expected cpu or cuda:N, such as cuda:0")
}

/// Returns the saved config of the run that is being resumed, with the values that the run started
/// with. Returns `None` for a new run.
async fn find_stored(
    args: &RunArgs,
    sets: &[String],
    config: &RunConfig,
    progress: &Progress,
) -> Result<Option<RunConfig>, Failure> {
    if !args.resume && !args.resume_or_start {
        return Ok(None);
    }
    let say = |text: &str| progress.print_line(text);
    tina_coordinator::restore(config, say).await?;
    let run_dir = config.run_dir();
    if !args.resume && JournalReader::open(&run_dir.join(JOURNAL_FILE))?.is_none() {
        return Ok(None);
    }
    let config = load_resumed_config(&args.config, sets, &run_dir, say)?;
    Ok(Some(config))
}

/// Runs the coordinator until the run ends. With `launch`, it also starts the learner and the
/// rollout workers.
pub(crate) async fn run(args: &RunArgs, launch: bool) -> Result<(), Failure> {
    let may_resume = args.resume || args.resume_or_start;
    let sets = args.sets()?;
    let config = if may_resume {
        load_config_before_resume(&args.config, &sets)?
    } else {
        load_config(&args.config, &sets)?
    };
    config.check_programs_and_keys(&args.config)?;
    let log = logging::to_run_log();
    let progress = Progress::new(args.json);
    let stored = find_stored(args, &sets, &config, &progress).await?;
    let resume = stored.is_some();
    let config = match stored {
        Some(stored) => stored,
        None if may_resume => load_config(&args.config, &sets)?,
        None => config,
    };
    progress.print_line(&describe_run(&config));
    let view = RunDisplay {
        progress,
        log,
        joining: if launch {
            &[]
        } else {
            &["learner", "rollout-worker"]
        },
        resumed: resume,
        dashboard: RunDashboard::from_config(&config)?,
        join_file: args.join_file.clone().map(|path| (path, config.clone())),
    };
    let options = CoordinatorOptions {
        config: config.clone(),
        resume,
        overwrite: args.overwrite,
        launch,
        caller: None,
    };
    let run = view.during(|events, stops| tina_coordinator::run(options, events, stops));
    match run.await {
        Ok(summary) => finish(&summary, &config, args.json),
        Err(error) => {
            match error {
                CoordinatorError::Failed { steps: 1.., .. } => {
                    eprintln!(
                        "After fixing the error below, resume with: {}",
                        resume_command()
                    );
                }
                CoordinatorError::Interrupted(_) => eprintln!("Resume with: {}", resume_command()),
                _ => {}
            }
            if error.is_stop() {
                eprintln!("{error}");
                return Err(Stopped.into());
            }
            Err(error.into())
        }
    }
}

fn describe_run(config: &RunConfig) -> String {
    let length = match (config.run.steps, config.data.epochs) {
        (0, Some(epochs)) => format!("data.epochs = {epochs}"),
        (steps, Some(epochs)) => {
            format!("{} at most, data.epochs = {epochs}", words::steps(steps))
        }
        (steps, None) => words::steps(steps),
    };
    format!(
        "run {}: {length}, {} x {} each, {}",
        config.run.name,
        words::count(config.algorithm.prompts_per_step.into(), "prompt"),
        words::count(config.algorithm.completions_per_prompt.into(), "completion"),
        config.model.source,
    )
}

/// Prints the summary of a run that finished or was stopped.
fn finish(summary: &RunSummary, config: &RunConfig, json: bool) -> Result<(), Failure> {
    if let Some(why) = &summary.unsaved {
        eprintln!(
            "The run's latest state is only on this machine, not in run.store: {why}\n\
             When that is fixed, save it with: {}",
            resume_command()
        );
    }
    if !json {
        print_summary(summary, config);
    } else if summary.stopped_early {
        eprintln!("Stopped early. Resume with: {}", resume_command());
    }
    // Scripts get the JSON summary even without --json, because their standard output isn't a
    // terminal.
    if json || !io::stdout().is_terminal() {
        println!("{}", report(summary));
    }
    if summary.stopped_early {
        return Err(Stopped.into());
    }
    Ok(())
}

/// The progress display, log and dashboard of a training run, of `tina eval` or of `tina try`.
pub(crate) struct RunDisplay {
    progress: Progress,
    log: RunLog,
    /// The kinds of process, such as the learner, that the user must start manually. The command
    /// that joins the run is printed for each.
    joining: &'static [&'static str],
    resumed: bool,
    dashboard: Option<RunDashboard>,
    /// Where to write the join file, and the config that has its credentials.
    join_file: Option<(PathBuf, RunConfig)>,
}

impl RunDisplay {
    /// Creates the display for `tina eval` on the adapters in `names`. If `launch` is false, the
    /// user starts the rollout workers manually.
    pub(crate) fn for_evaluation(
        quiet: bool,
        names: Arc<OnceLock<Vec<String>>>,
        launch: bool,
    ) -> Self {
        Self {
            log: logging::to_run_log(),
            progress: Progress::for_evaluation(quiet, names),
            joining: if launch { &[] } else { &["rollout-worker"] },
            resumed: false,
            dashboard: None,
            join_file: None,
        }
    }

    /// Runs `work` and displays its events. `work` also receives the number of stop signals so far.
    pub(crate) async fn during<F: Future>(
        self,
        work: impl FnOnce(mpsc::UnboundedSender<RunEvent>, watch::Receiver<u32>) -> F,
    ) -> F::Output {
        let (events, receiver) = mpsc::unbounded_channel();
        let (stop, stops) = watch::channel(0);
        let signals = tokio::spawn(count_signals(stop));
        let shown = tokio::spawn(self.show(receiver, stops.clone()));
        let outcome = work(events, stops).await;
        signals.abort();
        let _ = shown.await;
        outcome
    }

    async fn show(
        mut self,
        mut receiver: mpsc::UnboundedReceiver<RunEvent>,
        mut stops: watch::Receiver<u32>,
    ) {
        let mut step_under_way = false;
        loop {
            let event = tokio::select! {
                Ok(()) = stops.changed() => {
                    if *stops.borrow_and_update() == 1 {
                        let now = if step_under_way { "finishing this step" } else { "stopping" };
                        self.progress.print_line(&format!("{now}; press Ctrl-C again to exit at once"));
                    }
                    continue;
                }
                event = receiver.recv() => event,
            };
            match event {
                None => return,
                Some(RunEvent::Bound { address, run_dir }) => {
                    self.begin(address, &run_dir).await;
                }
                Some(RunEvent::Status(status)) => {
                    if let Some(dashboard) = &self.dashboard {
                        dashboard.publish_status(status.clone());
                    }
                    if status.phase() != Phase::Stopping {
                        step_under_way =
                            matches!(status.phase(), Phase::Sampling | Phase::Learning);
                    }
                    if std::mem::take(&mut self.resumed) {
                        self.progress.skip(&status);
                    }
                    self.progress.update(&status);
                }
                Some(RunEvent::Note(text)) => self.progress.print_line(&text),
                // Steps and evaluations are printed from the status update that accompanies them.
                Some(RunEvent::Step(_) | RunEvent::Eval(_)) => {}
            }
        }
    }

    /// Opens the log and the dashboard, and prints the run's folder and address.
    async fn begin(&self, address: SocketAddr, run_dir: &Path) {
        let say = |line: &str| self.progress.print_line(line);
        if let Err(error) = self.log.open(&run_dir.join("logs/coordinator.log")) {
            say(&format!("the run's log file can't be written: {error}"));
        }
        let place = shortest(run_dir);
        say(&format!("{}; coordinator at {address}", place.display()));
        if let Some(dashboard) = &self.dashboard {
            say(&dashboard.open(run_dir).await);
        }
        for role in self.joining {
            // With a join file, roles on this machine need the run's credentials too.
            say(&match self.join_file {
                Some(_) => format!("to join: tina {role} --run {}", place.display()),
                None => format!("to join: tina {role} --coordinator http://{address}"),
            });
        }
        if let Some((path, config)) = &self.join_file {
            match write_join_file(path, config, address.port()) {
                Ok(instructions) => say(&instructions),
                Err(error) => eprintln!("the join file can't be written: {error}"),
            }
        }
    }
}

/// Writes a join file, and returns how to use it.
fn write_join_file(path: &Path, config: &RunConfig, port: u16) -> Result<String, Failure> {
    let file = JoinFile::new(config, port)?;
    file.write(path)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    Ok(format!(
        "to add a worker, copy {} to its machine and run: tina rollout-worker --join {}\n  \
         it connects to {}; cluster.advertise sets another address",
        path.display(),
        words::argument(&name),
        file.addresses()
    ))
}

async fn count_signals(stop: watch::Sender<u32>) {
    loop {
        shutdown::requested(None).await;
        stop.send_modify(|count| *count += 1);
    }
}

/// Builds the JSON summary that is the last line of output.
fn report(summary: &RunSummary) -> Value {
    let mean = |result: Option<Estimate>| result.map(|result| result.mean);
    let interval = |result: Option<Estimate>| result.map(|result| [result.low, result.high]);
    let adapter = summary.adapter.as_ref().map(|path| path.display());
    let by_name = |metrics: &[TaskMetric]| {
        let entries = metrics
            .iter()
            .map(|metric| (metric.name.clone(), metric.value));
        (!metrics.is_empty()).then(|| entries.collect::<Value>())
    };
    let mut report = json!({
        "accuracy_before": mean(summary.accuracy_before),
        "accuracy_before_interval": interval(summary.accuracy_before),
        "accuracy_after": mean(summary.accuracy_after),
        "accuracy_after_interval": interval(summary.accuracy_after),
        "reward_before": mean(summary.reward_before),
        "reward_after": mean(summary.reward_after),
        "labels": summary.labels,
        "metrics_before": by_name(&summary.metrics_before),
        "metrics_after": by_name(&summary.metrics_after),
        "held_out_loss": summary.held_out_loss,
        "steps": summary.steps,
        "seconds": (summary.seconds * 10.0).round() / 10.0,
        "tokens": summary.tokens,
        "cost_usd": (summary.cost_usd * 1e6).round() / 1e6,
        "adapter": adapter.map(|path| path.to_string()),
    });
    // Omit empty optional fields, because only some runs have partial credit, labels, a task or SFT.
    let is_empty = |value: &Value| value.is_null() || value == &json!([]);
    let optional = [
        "reward_before",
        "reward_after",
        "labels",
        "metrics_before",
        "metrics_after",
        "held_out_loss",
    ];
    if let Value::Object(fields) = &mut report {
        fields.retain(|name, value| !optional.contains(&&**name) || !is_empty(value));
    }
    report
}

/// Prints the human-readable summary of a run, and commands to try next.
fn print_summary(summary: &RunSummary, config: &RunConfig) {
    println!();
    if summary.stopped_early {
        println!(
            "Stopped after step {} of {}; everything is saved. Resume with:\n  {}",
            summary.steps,
            summary.planned_steps,
            resume_command()
        );
    } else {
        println!(
            "{} in {}, {} tokens sampled{}",
            words::steps(summary.steps),
            words::clock(summary.seconds),
            summary.tokens,
            words::cost(", ", summary.cost_usd)
        );
        if summary.eval_examples > 0 {
            print_results(summary);
        }
        if let Some(loss) = summary.held_out_loss {
            println!("Held-out loss: {loss:.3}");
        }
    }
    let Some(adapter) = &summary.adapter else {
        return;
    };
    let source = config.data.source.as_deref().unwrap_or_default();
    let question = if source.starts_with("arithmetic:") {
        "What is 17 + 5?"
    } else {
        "your question"
    };
    let (adapter, run) = (shortest(adapter), shortest(&summary.run_dir));
    let (tina, adapter, run) = (program(), adapter.display(), run.display());
    println!(
        "The adapter, in PEFT's format: {adapter}\n\
         View the run in a browser:\n  {tina} show {run}\n\
         Chat with the trained model:\n  {tina} sample --run {run} \"{question}\"\n\
         Serve it, for a browser and via the OpenAI API:\n  {tina} serve {run}\n\
         Export it for llama.cpp and Ollama (or to a folder, for transformers):\n  {tina} export {run} --to model.gguf"
    );
}

/// Prints the results on the held-out examples before and after training.
fn print_results(summary: &RunSummary) {
    let print = |what: &str, results: [Option<Estimate>; 2], words: fn(Estimate) -> String| {
        let [before, after] = results.map(|one| one.map_or("not measured".to_owned(), words));
        let problems = summary.eval_examples;
        println!("{what} on {problems} held-out examples: {before} before training, {after} after");
    };
    let accuracies = [summary.accuracy_before, summary.accuracy_after];
    let is_graded = summary.reward_before.or(summary.reward_after).is_some();
    if is_graded {
        // If all rewards of an evaluation were 0 or 1, the mean reward equals the accuracy.
        let rewards = [
            summary.reward_before.or(accuracies[0]),
            summary.reward_after.or(accuracies[1]),
        ];
        print("Mean reward", rewards, words::number);
    }
    if !is_graded || summary.accuracy_after.is_some_and(|after| after.mean > 0.0) {
        print("Accuracy", accuracies, words::percent);
    }
    for after in task_metrics::overall(&summary.metrics_after) {
        let before = summary
            .metrics_before
            .iter()
            .find(|one| one.name == after.name);
        let before = before.map_or("not measured".to_owned(), task_metrics::value_text);
        let (title, after) = (
            task_metrics::title(&after.name),
            task_metrics::value_text(after),
        );
        println!("{title}: {before} before training, {after} after");
    }
    if let Some(labels) = labels_text(&summary.labels) {
        println!("Correct per label: {labels}");
    }
}

/// Returns the name by which this program was invoked.
fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "tina".to_owned())
}

/// Makes a path relative to the working directory, if it is inside it.
pub(crate) fn shortest(path: &Path) -> PathBuf {
    match std::env::current_dir().and_then(|here| here.canonicalize()) {
        Ok(here) => path.strip_prefix(here).unwrap_or(path).to_owned(),
        Err(_) => path.to_owned(),
    }
}

/// Returns the command line that resumes this run.
fn resume_command() -> String {
    format!("{} --resume", same_command())
}

/// Returns this command line without `--resume`, `--resume-or-start` and `--overwrite`.
pub(crate) fn same_command() -> String {
    let begins = ["--resume", "--resume-or-start", "--overwrite"];
    let given = std::env::args().skip(1);
    let kept = given.filter(|arg| !begins.contains(&&**arg));
    let arguments: Vec<String> = kept.map(|arg| words::argument(&arg)).collect();
    format!("{} {}", program(), arguments.join(" "))
}
