//! The short run of `tina doctor --full`. It is an ordinary run with a worker and a rank on each GPU.

use std::sync::Arc;

use tina_base::{device::DeviceName, threads};
use tina_config::{Backend, RunConfig, is_public_value};
use tina_coordinator::{CoordinatorError, CoordinatorOptions, RunEvent, RunSummary, StopRequests};
use tina_metrics::{Metric, StepRecord};
use tina_model::TextModel;
use tina_prepare::StartOptions;
use tina_proto::v1::RunStatus;
use tina_results::words;
use tina_run::{StopCause, messages};
use tokio::sync::{mpsc, watch};

use super::{
    settings::{PROMPTS, SHORT, Setup},
    speed,
    trend::{Trend, WINDOW},
};
use crate::{
    Failure,
    commands::doctor::{
        Args,
        report::{Finding, Status},
    },
    shutdown::{self, Stopped},
};

pub(super) const NAME: &str = "training";
/// The run fails after this many steps in which all workers have sampled. A healthy one needs a
/// fraction of them.
const MAX_STEPS: usize = 40;
/// The report has the first warnings of a run, because later ones tend to follow from them.
const MAX_WARNINGS: usize = 20;

/// A run in a temporary folder.
pub(super) struct Trial {
    setup: Setup,
    /// The keys of `--set`. Their values may be secret.
    changed_keys: Vec<String>,
    /// Whether `--set` has brought in a program, an address or another private value. The run's errors
    /// and warnings could quote it, so they then stay out of the report.
    has_private_settings: bool,
}

/// What the run has reported so far.
#[derive(Default)]
struct Observed {
    steps: Vec<StepRecord>,
    status: Arc<RunStatus>,
    /// Whether the doctor has asked the run to stop.
    is_decided: bool,
}

impl Trial {
    pub(super) fn new(devices: &[DeviceName], args: &Args) -> Result<Self, Failure> {
        let keys = args.sets.iter().filter_map(|set| set.split('=').next());
        let changed_keys = Vec::from_iter(keys.map(|key| key.trim().to_owned()));
        // The other checks would use another model than the run does.
        if changed_keys.iter().any(|key| key == "model.source") {
            return Err("--set model.source: use `--model SOURCE` to choose the model".into());
        }

        let mut sets = args.sets.iter().filter_map(|set| set.split_once('='));
        let is_private = |(key, value): (&str, &str)| {
            key.trim().starts_with("reward") || !is_public_value(key.trim(), value.trim())
        };
        Ok(Self {
            has_private_settings: sets.any(is_private),
            setup: Setup::new(devices, &SHORT, args)?,
            changed_keys,
        })
    }

    pub(super) fn backend(&self) -> Backend {
        self.config().model.backend
    }

    fn config(&self) -> &RunConfig {
        &self.setup.settings.config
    }

    /// Trains, and reports the reward and the speed. A failed run's folder is kept for its logs.
    pub(super) async fn run(self, text: &TextModel) -> Result<Vec<Finding>, Failure> {
        let (observed, outcome) = self.train().await;
        let finding = match outcome {
            Err(error) if error.is_stop() => return Err(Stopped.into()),
            Err(error) if self.has_private_settings => {
                eprintln!("the run failed: {}", crate::chain(&error));
                let detail =
                    "the run failed; its error isn't in this report, because it may quote --set";
                Finding::new(NAME, Status::Failed, detail)
            }
            Err(error) => Finding::new(NAME, Status::Failed, crate::chain(&error)),
            Ok(summary) if summary.stopped_early && !observed.is_decided => {
                return Err(Stopped.into());
            }
            Ok(_) => self.assess(&observed),
        };

        let has_failed = finding.status == Status::Failed;
        let mut findings = vec![finding];
        findings.extend(self.warnings());
        // The first step also loads kernels and captures graphs.
        let shared = self.steps_of_all_workers(&observed);
        if let Some(timed @ [_, ..]) = shared.get(1..) {
            let learner = observed.status.learner.as_ref();
            let device = learner.and_then(|one| one.device.as_ref()?.device.parse().ok());
            let device = device.unwrap_or(self.config().learner.device);
            findings.extend(speed::compare(
                self.config(),
                device,
                text,
                PROMPTS[0],
                timed,
            ));
        }

        let logs = self.config().run_dir().join("logs");
        if has_failed && logs.exists() {
            drop(self.setup.folder.keep());
            eprintln!("the run's logs are in {}", logs.display());
        }
        Ok(findings)
    }

    /// Reads the run's file, because its events don't tell warnings from other notes, and omit restarts.
    fn warnings(&self) -> Vec<Finding> {
        let warnings = messages::warnings_within(&self.config().run_dir(), u64::MAX);
        if self.has_private_settings && !warnings.is_empty() {
            eprintln!("the run's warnings:\n{}", warnings.join("\n"));
            let detail = "they aren't in this report, because they may quote --set";
            return vec![Finding::new("run warnings", Status::Warning, detail)];
        }
        let first = warnings.iter().take(MAX_WARNINGS);
        first
            .map(|text| Finding::new("run warning", Status::Warning, messages::as_line(text)))
            .collect()
    }

    async fn train(&self) -> (Observed, Result<RunSummary, CoordinatorError>) {
        let options = CoordinatorOptions {
            start: StartOptions {
                config: self.config().clone(),
                choices: self.setup.settings.choices.clone(),
                resume: false,
                fork: None,
                overwrite: false,
                launch: true,
            },
            caller: None,
            stop_after: None,
        };
        let (events, mut received) = mpsc::unbounded_channel();
        let (stop, stops) = watch::channel(StopRequests::default());
        let signals = threads::spawn(shutdown::count_requests(None, stop.clone()));

        eprintln!("training until the reward rises");
        let mut observed = Observed::default();
        let observing = async {
            while let Some(event) = received.recv().await {
                self.observe(event, &mut observed, &stop);
            }
        };
        let (outcome, ()) = tokio::join!(tina_coordinator::run(options, events, stops), observing);
        signals.abort();
        (observed, outcome)
    }

    fn observe(
        &self,
        event: RunEvent,
        observed: &mut Observed,
        stop: &watch::Sender<StopRequests>,
    ) {
        // The step that is under way when the run is stopped doesn't count.
        if observed.is_decided {
            return;
        }
        match event {
            RunEvent::Status(status) => observed.status = status,
            RunEvent::Step(step) => {
                if let Some(reward) = step.get(Metric::RewardMean) {
                    eprintln!("step {}: reward {reward:.3}", step.step);
                }
                observed.steps.push(*step);
            }
            _ => {}
        }

        let is_at_limit = self.steps_of_all_workers(observed).len() >= MAX_STEPS;
        if is_at_limit || self.has_passed(observed) {
            observed.is_decided = true;
            stop.send_modify(|requests| requests.add(StopCause::Operator(None)));
        }
    }

    /// A run doesn't wait for a worker that is still loading, so its first steps may lack one.
    fn steps_of_all_workers<'a>(&self, observed: &'a Observed) -> Vec<&'a StepRecord> {
        let workers = self.config().rollout.workers.len();
        let steps = observed.steps.iter();
        steps.filter(|step| step.workers.len() >= workers).collect()
    }

    fn trend(&self, observed: &Observed) -> Option<Trend> {
        let algorithm = &self.config().algorithm;
        let completions = algorithm.prompts_per_step * algorithm.completions_per_prompt;
        Trend::new(&observed.steps, completions)
    }

    fn has_passed(&self, observed: &Observed) -> bool {
        let has_used_all = self.steps_of_all_workers(observed).len() > WINDOW;
        has_used_all && self.trend(observed).is_some_and(Trend::has_risen)
    }

    fn assess(&self, observed: &Observed) -> Finding {
        let steps = words::steps(observed.steps.len() as u64);
        let Some(trend) = self.trend(observed) else {
            let detail =
                format!("the run reached its limit after {steps}, too few to show a trend");
            return Finding::new(NAME, Status::Failed, detail);
        };

        let change = format!("from {:.3} to {:.3} in {steps}", trend.first, trend.latest);
        let (status, mut detail) = if self.has_passed(observed) {
            (Status::Ok, format!("the reward rose {change}"))
        } else if trend.has_risen() {
            let problem = "but not every device has taken part";
            (
                Status::Failed,
                format!("the reward rose {change}, {problem}"),
            )
        } else {
            let problem = "the reward didn't rise beyond its noise";
            (Status::Failed, format!("{problem}: it went {change}"))
        };

        let steps = observed.steps.iter();
        let mismatch = steps
            .filter_map(|step| step.get(Metric::LogprobDiffMean))
            .fold(0.0, f64::max);
        detail += &format!(
            ", on {}; the sampler's and the learner's log-probs differ by up to {mismatch:.4} nats on average",
            describe_workers(&observed.status)
        );
        if !self.changed_keys.is_empty() {
            detail += &format!("; with --set {}", self.changed_keys.join(", "));
        }
        Finding::new(NAME, status, detail).with_figures([
            ("steps", observed.steps.len() as f64),
            ("reward_first", trend.first),
            ("reward_latest", trend.latest),
            ("logprob_diff_mean", mismatch),
        ])
    }
}

fn describe_workers(status: &RunStatus) -> String {
    let busy = status.workers.iter().filter(|one| one.tokens_total > 0);
    let devices = busy.filter_map(|worker| worker.device.as_ref());
    let names = devices.map(|info| format!("{} ({})", info.device, info.numerics));
    let mut names = Vec::from_iter(names);
    names.sort();
    names.join(" and ")
}
