//! `tina drive`: like `tina up`, but the Python package requests each step and computes the rewards.
//! Standard input and output carry the protocol of [`Caller`], as JSON lines.

use std::{
    fs,
    io::{self, BufRead as _, Write as _},
    path::PathBuf,
    thread,
};

use tina_base::threads;
use tina_config::Settings;
use tina_coordinator::{
    CoordinatorOptions, RunEvent, StopRequests,
    caller::{
        Caller, CallerEvent, CallerInput, CallerOptions, EventReceiver, EventSender, event_channel,
    },
};
use tina_prepare::{StartFrom, StartOptions, locate_config, resolve_settings};
use tina_run::StopCause;
use tokio::sync::{mpsc, watch};

use super::show::RunDashboard;
use crate::{
    Failure, arguments, cpu_threads,
    logging::{self, RunLog},
    shutdown::{self, Stopped},
};

/// Run a config step by step for the Python package tina_rl (internal)
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    config: PathBuf,
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    #[arg(long)]
    resume: bool,
    /// Stop when this process exits, even if its children keep standard input open
    #[arg(long, value_name = "PID")]
    parent: Option<u32>,
    /// A JSON file with a list of row ids for each step
    #[arg(long, value_name = "FILE")]
    batches: Option<PathBuf>,
    /// The caller writes the prompts, and its conversations have at most this many tokens
    #[arg(long, value_name = "N")]
    episode_tokens: Option<u32>,
    /// A digest of a reward function's code; give one for each, in order
    #[arg(long = "reward-digest", value_name = "DIGEST")]
    reward_digests: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum DriveError {
    #[error("{}: {source}", .path.display())]
    Batches { path: PathBuf, source: io::Error },
    #[error("the run's latest state is not in run.store: {reason}")]
    Unsaved { reason: String },
}

impl Args {
    fn caller_options(&self) -> Result<CallerOptions, Failure> {
        let mut options = CallerOptions {
            batches: None,
            episode_tokens: self.episode_tokens,
            reward_digests: self.reward_digests.clone(),
        };
        if let Some(path) = &self.batches {
            let text = fs::read(path).map_err(|source| DriveError::Batches {
                path: path.clone(),
                source,
            })?;
            options.batches = Some(serde_json::from_slice(&text)?);
        }
        Ok(options)
    }
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let (to_caller, outgoing) = event_channel();
    let writer = thread::spawn(move || write_events(outgoing));
    let outcome = drive(args, &to_caller).await;

    to_caller.close();
    let _ = threads::run_blocking(move || writer.join()).await;
    outcome
}

async fn drive(args: &Args, to_caller: &EventSender) -> Result<(), Failure> {
    let run_dir = locate_config(&args.config, &args.sets)?.run_dir();
    let from = if args.resume {
        StartFrom::Run(&run_dir)
    } else {
        StartFrom::Scratch
    };
    let Settings { config, choices } =
        resolve_settings(&args.config, &args.sets, from, |text| note(to_caller, text))?;
    arguments::check_rewards(&config, &args.config).await?;

    if config.rollout.workers.is_empty() {
        let text = format!(
            "rollout.workers is empty, so sampling waits until you start a worker: tina rollout-worker --run {}",
            config.run_dir().display()
        );
        note(to_caller, &text);
    }

    let (caller, input) = Caller::new(to_caller.clone(), args.caller_options()?);
    let (stop, stops) = watch::channel(StopRequests::default());
    let (end_of_input, parent) = (stop.clone(), args.parent);
    thread::spawn(move || {
        read_commands(&input);
        request_stop(&end_of_input, StopCause::Script);
    });
    threads::spawn(async move {
        request_stop(&stop, shutdown::next_request(parent).await);
    });

    let (events, received) = mpsc::unbounded_channel();
    let (log, dashboard) = (logging::to_run_log(), RunDashboard::from_config(&config)?);
    cpu_threads::follow(&config);
    let shown = threads::spawn(show(received, log, dashboard, to_caller.clone()));
    let options = CoordinatorOptions {
        start: StartOptions {
            config,
            resume: args.resume,
            overwrite: false,
            launch: true,
            fork: None,
            choices,
        },
        caller: Some(caller),
        stop_after: None,
    };
    let outcome = tina_coordinator::run(options, events, stops).await;
    let _ = shown.await;
    match outcome {
        Ok(summary) => match summary.unsaved {
            Some(why) => Err(DriveError::Unsaved { reason: why }.into()),
            None if summary.stopped_early => Err(Stopped.into()),
            None => Ok(()),
        },
        Err(error) if error.is_stop() => Err(Stopped.into()),
        Err(error) => Err(error.into()),
    }
}

/// A script that exits also closes standard input, and these two requests must not add up to an
/// immediate stop.
fn request_stop(stop: &watch::Sender<StopRequests>, cause: StopCause) {
    stop.send_modify(|requests| {
        if !requests.any() {
            requests.add(cause);
        }
    });
}

/// Passes on the caller's commands until it closes standard input or exits.
fn read_commands(input: &CallerInput) {
    for line in io::stdin().lock().lines().map_while(Result::ok) {
        if let Err(error) = input.deliver(&line) {
            tracing::warn!("stopping, because the caller sent an invalid command: {error}");
            return;
        }
    }
}

/// Writes events until the run has ended. If the caller is gone, it returns early, so that the run
/// can still stop in good order.
fn write_events(mut events: EventReceiver) {
    let mut out = io::stdout().lock();
    while let Some(event) = events.blocking_recv() {
        if out.write_all(event.to_line().as_bytes()).is_err() {
            return;
        }
    }
}

/// Serves the dashboard, and sends the run's messages to the caller, which prints them.
async fn show(
    mut events: mpsc::UnboundedReceiver<RunEvent>,
    log: RunLog,
    dashboard: Option<RunDashboard>,
    to_caller: EventSender,
) {
    while let Some(event) = events.recv().await {
        match (event, &dashboard) {
            (RunEvent::Bound { address, run_dir }, _) => {
                if let Err(error) = log.open(&run_dir.join("logs/coordinator.log")) {
                    note(
                        &to_caller,
                        &format!("the run's log file can't be written: {error}"),
                    );
                }
                note(
                    &to_caller,
                    &format!("{}; coordinator at {address}", run_dir.display()),
                );
                if let Some(dashboard) = &dashboard {
                    note(&to_caller, &dashboard.open(&run_dir).await);
                }
            }
            (RunEvent::Status(status), Some(dashboard)) => dashboard.publish_status(status),
            (RunEvent::Note(text), _) => note(&to_caller, &text),
            _ => {}
        }
    }
    if let Some(dashboard) = dashboard {
        dashboard.wait_for_viewers().await;
    }
}

fn note(to_caller: &EventSender, text: &str) {
    let text = text.to_owned();
    to_caller.send(CallerEvent::Note { text });
}
