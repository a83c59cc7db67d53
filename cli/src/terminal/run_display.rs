//! Shows a run while it lasts: progress in the terminal, the log file and the dashboard.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use tina_base::{shell, threads};
use tina_config::RunConfig;
use tina_coordinator::{RunEvent, StopRequests};
use tina_eval::EvaluationPlan;
use tina_prepare::StartOptions;
use tina_proto::v1::Phase;
use tokio::sync::{mpsc, watch};

use crate::{
    Failure,
    cluster::remote_workers,
    commands::show::RunDashboard,
    logging::{self, RunLog},
    shutdown,
    terminal::progress::Progress,
};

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
    /// The process whose exit ends the run, and which passes on Ctrl-C as SIGTERM.
    parent: Option<u32>,
}

impl RunDisplay {
    /// Creates the display of a training run.
    pub(crate) fn for_training(
        progress: Progress,
        log: RunLog,
        options: &StartOptions,
        join_file: Option<PathBuf>,
    ) -> Result<Self, Failure> {
        let config = &options.config;
        Ok(Self {
            progress,
            log,
            joining: if options.launch {
                &[]
            } else {
                &["learner", "rollout-worker"]
            },
            resumed: options.resume || options.fork.is_some(),
            dashboard: RunDashboard::from_config(config)?,
            join_file: join_file.map(|path| (path, config.clone())),
            parent: None,
        })
    }

    /// Creates the display for `tina eval` on the adapters in `plan`. If `launch` is false, the
    /// user starts the rollout workers manually.
    pub(crate) fn for_evaluation(
        quiet: bool,
        plan: Arc<OnceLock<EvaluationPlan>>,
        launch: bool,
    ) -> Self {
        Self {
            log: logging::to_run_log(),
            progress: Progress::for_evaluation(quiet, plan),
            joining: if launch { &[] } else { &["rollout-worker"] },
            resumed: false,
            dashboard: None,
            join_file: None,
            parent: None,
        }
    }

    pub(crate) fn with_parent(self, parent: Option<u32>) -> Self {
        Self { parent, ..self }
    }

    /// Runs `work` and displays its events. `work` also receives the number of stop signals so far.
    pub(crate) async fn during<F: Future>(
        self,
        work: impl FnOnce(mpsc::UnboundedSender<RunEvent>, watch::Receiver<StopRequests>) -> F,
    ) -> F::Output {
        let (events, receiver) = mpsc::unbounded_channel();
        let (stop, stops) = watch::channel(StopRequests::default());
        let signals = threads::spawn(shutdown::count_requests(self.parent, stop));
        let shown = threads::spawn(self.show(receiver, stops.clone()));
        let outcome = work(events, stops).await;
        let _ = shown.await;
        signals.abort();
        outcome
    }

    async fn show(
        mut self,
        mut receiver: mpsc::UnboundedReceiver<RunEvent>,
        mut stops: watch::Receiver<StopRequests>,
    ) {
        let mut step_under_way = false;
        loop {
            let event = tokio::select! {
                Ok(()) = stops.changed() => {
                    if stops.borrow_and_update().count() == 1 {
                        let now = if step_under_way { "finishing this step" } else { "stopping" };
                        self.progress.print_line(&format!("{now}; press Ctrl-C again to exit at once"));
                    }
                    continue;
                }
                event = receiver.recv() => event,
            };
            match event {
                None => break,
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
                Some(RunEvent::PassRateBound(address)) => self.begin_pass_rates(address),
                Some(RunEvent::PassRateStatus(status)) => self.progress.update_pass_rates(&status),
                Some(RunEvent::Note(text)) => self.progress.print_line(&text),
                // Steps and evaluations are printed from the status update that accompanies them.
                Some(RunEvent::Step(_) | RunEvent::Eval(_)) => {}
            }
        }
        self.close_dashboard(stops).await;
    }

    /// Lets open dashboards see the end of the run, unless the user presses Ctrl-C twice.
    async fn close_dashboard(&self, mut stops: watch::Receiver<StopRequests>) {
        let Some(dashboard) = &self.dashboard else {
            return;
        };
        tokio::select! {
            () = dashboard.wait_for_viewers() => {}
            Ok(_) = stops.wait_for(|stops| stops.count() > 1) => {}
        }
    }

    /// Opens the log and the dashboard, and prints the run's folder and address.
    async fn begin(&self, address: SocketAddr, run_dir: &Path) {
        let say = |line: &str| self.progress.print_line(line);
        if let Err(error) = self.log.open(&run_dir.join("logs/coordinator.log")) {
            say(&format!("the run's log file can't be written: {error}"));
        }
        let place = shell::short_path(run_dir);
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
        self.offer_join_file(address);
        // This file names the run's id, so it can't be written before the run has begun.
        if let Some((_, config)) = &self.join_file {
            match remote_workers::write_operator_file(run_dir, config, address.port()) {
                Ok(instructions) => say(&instructions),
                Err(error) => eprintln!("the operator's join file can't be written: {error}"),
            }
        }
    }

    /// Tells how workers join the measurement of `data.pass_rate`, which comes before the run.
    fn begin_pass_rates(&self, address: SocketAddr) {
        if self.join_file.is_none() && !self.joining.is_empty() {
            self.progress.print_line(&format!(
                "workers can join now: tina rollout-worker --coordinator http://{address}; the \
                 learner can join once training starts"
            ));
        }
        self.offer_join_file(address);
    }

    fn offer_join_file(&self, address: SocketAddr) {
        let say = |line: &str| self.progress.print_line(line);
        if let Some((path, config)) = &self.join_file {
            match remote_workers::write_worker_file(path, config, address.port()) {
                Ok(instructions) => say(&instructions),
                Err(error) => eprintln!("the join file can't be written: {error}"),
            }
        }
    }
}
