//! Drives a run from a loaded dataset to its summary. Training ([`crate::training`]) and evaluation
//! (`tina-eval`) both build a [`PreparedRun`] and pass it to [`drive`]:
//!
//! 1. It opens the gRPC services and the journal, and starts the local processes.
//! 2. `event_loop` runs until the last step is done, or the run is stopped or fails.
//! 3. It shuts down the processes, the services and the journal, in that order.
//!
//! The event loop has these components:
//! - `roles` holds the gRPC streams to the workers and the learner.
//! - `reporter` records steps, evaluations and costs, and publishes the status. `trackers`
//!   sends them to TensorBoard and W&B.
//! - `prompts` provides the prompts of each step and evaluation. `episodes` runs multi-turn
//!   episodes in an environment, and `caller_episodes` in the Python script that drives the run.
//! - `batch` makes the messages of a step's batch for the learner.
//! - `policies` manages the adapters. `store_uploader` copies the run to `run.store`.
//!
//! `plan` derives limits from the config and the model, and `launch` describes the local processes.
//! `records` stores what the run and its adapters are made from, and `end_record` why it ended.

mod batch;
mod caller_episodes;
mod end_record;
mod episodes;
mod error;
mod event_loop;
mod launch;
mod plan;
mod policies;
mod prompts;
mod records;
mod reporter;
mod roles;
pub(crate) mod store_uploader;
mod trackers;

use std::{future::pending, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use futures::future::{BoxFuture, OptionFuture};
use tina_base::threads;
use tina_config::RunConfig;
use tina_data::{Dataset, SftSchedule};
use tina_model::{ModelError, TextModel};
use tina_net::{adapters::AdapterStore, refusals::RefusalLog};
use tina_proto::v1;
use tina_remote_store::SnapshotWriter;
use tina_results::statistics::Estimate;
use tina_run::{
    EndReason,
    folder::RunFolder,
    journal::{Journal, ResumeState},
    open::RunRecord,
};
use tina_scoring::{caller::Caller, program_files::ProgramDigests};
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use self::{
    end_record::EndRecord,
    event_loop::{EventLoop, TaskResult, first_failure},
};
pub use self::{
    error::{CoordinatorError, Interruption},
    launch::{check_backends, check_evaluation_gpus},
    policies::{FixedPolicy, Weights, base_adapter},
    store_uploader::restore,
    trackers::missing_tracker_warning,
};
pub(crate) use self::{
    launch::check_training_gpus, prompts::without_row as prompt_without_row,
    store_uploader::claim as claim_store,
};
use crate::{
    StopRequests,
    services::{Inbound, ModelFiles, Services, Shared},
    start::{history::RunHistory, overwrite, overwrite::OverwrittenRun, teacher::PromptPrefixes},
    supervise::Supervisor,
};

#[derive(Clone, Debug)]
pub enum RunEvent {
    /// The coordinator is listening, so the workers and the learner can connect.
    Bound {
        /// The bound address, including the port that was chosen.
        address: SocketAddr,
        run_dir: PathBuf,
    },
    /// The latest status. It is sent whenever the phase or step changes, and several times per
    /// second.
    Status(Arc<v1::RunStatus>),
    /// The measurement of `data.pass_rate` is listening at this address, so workers can connect. The
    /// learner can connect after [`RunEvent::Bound`].
    PassRateBound(SocketAddr),
    /// The status of the evaluation that measures `data.pass_rate` before the run starts.
    PassRateStatus(Arc<v1::RunStatus>),
    Step(Box<v1::StepRecord>),
    Eval(Box<v1::EvalRecord>),
    Note(String),
}

#[derive(Clone, Debug, PartialEq)]
pub struct RunSummary {
    /// The number of held-out examples evaluated, or 0 if there was no evaluation.
    pub eval_examples: u32,
    /// pass@1 on the held-out set before the first step.
    pub accuracy_before: Option<Estimate>,
    /// The evaluation between SFT and RL.
    pub after_sft: Option<v1::EvalRecord>,
    /// pass@1 after the latest step.
    pub accuracy_after: Option<Estimate>,
    /// The mean reward on the held-out set before the first step, if the reward is not binary.
    pub reward_before: Option<Estimate>,
    /// The mean reward after the latest step.
    pub reward_after: Option<Estimate>,
    /// Per-label accuracy after the latest step, for classification datasets.
    pub labels: Vec<v1::LabelRecord>,
    /// The accuracy on each dataset of a mixture after the latest step.
    pub sources: Vec<v1::SourceAccuracy>,
    /// The metrics of `data.task` before the first step.
    pub metrics_before: Vec<v1::TaskMetric>,
    /// The metrics of `data.task` after the latest step.
    pub metrics_after: Vec<v1::TaskMetric>,
    /// The loss on held-out examples, if the latest step was an SFT step that measured it.
    pub held_out_loss: Option<f64>,
    /// Sentences about what undermines these figures, such as unscored completions.
    pub caveats: Vec<String>,
    /// The evaluation of `adapters/best`, if that isn't the latest adapter.
    pub earlier_best: Option<v1::EvalRecord>,
    pub steps: u64,
    pub planned_steps: u64,
    /// Wall-clock time, summed over the first start and all resumes.
    pub seconds: f64,
    pub tokens: u64,
    pub cost_usd: f64,
    /// The directory of the latest adapter, in PEFT format.
    pub adapter: Option<PathBuf>,
    pub end: EndReason,
    /// Whether the run was stopped on request before its last step. `--resume` continues it.
    pub stopped_early: bool,
    /// The error, if the final state could not be uploaded to `run.store`.
    pub unsaved: Option<String>,
    pub run_dir: PathBuf,
}

/// Runs slow work on a blocking thread, and returns early if the user requests a stop. The first
/// Ctrl-C takes effect immediately, because there is no training step to finish yet.
pub async fn run_unless_stopped<T: Send + 'static>(
    shutdown: &mut watch::Receiver<StopRequests>,
    load: impl FnOnce() -> Result<T, CoordinatorError> + Send + 'static,
) -> Result<T, CoordinatorError> {
    let loading = threads::run_blocking(load);
    tokio::select! {
        biased;
        Ok(_) = shutdown.wait_for(StopRequests::any) => Err(CoordinatorError::NotStarted),
        loaded = loading => {
            loaded.map_err(|error| CoordinatorError::Other(format!("loading: {error}")))?
        }
    }
}

/// Returns a function that prefixes a model error with `model.source`.
pub fn model_error(config: &RunConfig) -> impl Fn(ModelError) -> CoordinatorError {
    |error| CoordinatorError::Other(format!("model {}: {error}", config.model.source))
}

/// A training run or standalone evaluation whose tokenizer and dataset are loaded.
pub struct PreparedRun {
    pub config: Arc<RunConfig>,
    /// The part of the config that determines the results, from
    /// [`tina_run::journal::fingerprint`]. Evaluations compute their own fingerprint.
    pub fingerprint: String,
    pub text: TextModel,
    pub data: Dataset,
    pub sft_schedule: SftSchedule,
    /// The adapters to evaluate. This is empty for training, where the learner produces the
    /// policies.
    pub fixed_policies: Vec<FixedPolicy>,
    /// Whether to delete what a previous run left in the folder.
    pub discard_previous: bool,
    /// Whether another run follows on the same address. Manually started workers are then told to
    /// reconnect instead of exiting.
    pub keep_workers: bool,
    pub saver: Option<SnapshotWriter>,
    /// Whether to start the local processes listed in the config.
    pub launch: bool,
    /// The program that requests each step, if the run doesn't proceed by itself.
    pub caller: Option<Caller>,
    /// The files of the reward programs when a resumed run was last started.
    pub earlier_programs: ProgramDigests,
    pub history: RunHistory,
    /// A step after which a training run ends, before its last one.
    pub stop_after: Option<u64>,
    /// What a training run stores about its inputs.
    pub record: Option<RunRecord>,
    /// The base model that an evaluation's workers must have, if it evaluates a run.
    pub required_model_digest: Option<String>,
}

impl PreparedRun {
    pub(crate) fn trains(&self) -> bool {
        self.fixed_policies.is_empty()
    }

    /// Returns the maximum length of a conversation, if the caller runs the episodes.
    fn caller_episode_tokens(&self) -> Option<u32> {
        self.caller.as_ref()?.options.episode_tokens
    }

    async fn bind(&self) -> Result<Services, CoordinatorError> {
        let cluster = &self.config.cluster;
        // An evaluation with its own workers may run while training occupies the config's port.
        let has_own_workers = self.launches() && !self.config.rollout.workers.is_empty();
        if has_own_workers && !self.trains() && !self.keep_workers {
            return Ok(Services::bind_or_free_port(cluster).await?);
        }
        Ok(Services::bind(cluster).await?)
    }
}

/// Opens services and journal, runs the event loop to its end, and closes everything.
pub fn drive(
    prepared: PreparedRun,
    folder: RunFolder,
    started: Instant,
    events: mpsc::UnboundedSender<RunEvent>,
    shutdown: watch::Receiver<StopRequests>,
) -> BoxFuture<'static, Result<RunSummary, CoordinatorError>> {
    // The future is boxed so that it is compiled once here, not in every caller.
    Box::pin(async move {
        plan::check_caller(&prepared)?;
        let longest = plan::longest_sequence(&prepared)?;
        let keep_workers = prepared.keep_workers;
        let services = prepared.bind().await?;
        let (results, mut received) = mpsc::unbounded_channel();
        let (journal, resumed) = open_run(&prepared, &folder, results.clone()).await?;

        let record = EndRecord::begin(&folder, &resumed);
        let failed = |error: &CoordinatorError| record.record_failed_start(&folder, error);
        let (status, reports) = watch::channel(Arc::new(v1::RunStatus::default()));
        let (inbound, mut arrivals) = mpsc::channel(1024);
        let config = &prepared.config;
        let spec = run_spec(&prepared, &folder, &resumed.run_id, longest).inspect_err(failed)?;
        let shared = shared_state(&prepared, spec, inbound, reports, &record, journal.clone());
        let address = services.listener.address();
        let url = services.listener.local_url();
        let processes = launch::processes(
            &prepared,
            &folder,
            &shared.spec.run_id,
            &url,
            services.secret.as_deref(),
        );
        let processes = processes.inspect_err(failed)?;
        let written = folder.write_address(&url, config.cluster.advertise.as_deref());
        written.map_err(Into::into).inspect_err(failed)?;
        let stop = CancellationToken::new();
        let server = services.serve(shared.clone(), stop.clone()).await;
        let server = server.map_err(Into::into).inspect_err(failed)?;
        let run_dir = folder.path().to_owned();
        let _ = events.send(RunEvent::Bound { address, run_dir });

        let (exited, exits) = mpsc::unbounded_channel();
        let statuses = status.subscribe();
        let overwritten = OverwrittenRun::delete_after_first_step(
            &folder,
            &journal,
            resumed.inherited_steps,
            statuses.clone(),
        );
        let event_loop = EventLoop::new(
            prepared, &folder, resumed, shared, status, events, results, started,
        );
        let mut event_loop = event_loop.await.inspect_err(failed)?;
        let supervisor = Supervisor::start(processes, &exited, &statuses);
        let outcome = event_loop
            .run(&mut arrivals, &mut received, exits, shutdown.clone())
            .await;

        supervisor.expect_end();
        let uploader = event_loop.uploader.take();
        let tracker_tasks = event_loop.tracker_tasks.take();
        let reason = event_loop.end_reason(&outcome);
        let end = event_loop.end(outcome, &folder, &mut received);
        let summary = drain_until(&mut arrivals, end).await;
        // If the channel were dropped earlier, a process that is still sending would get an error
        // instead of the stop command.
        drop(arrivals);
        let summary = overwritten.finish(summary, &folder).await;
        let is_interrupted = matches!(summary, Err(CoordinatorError::Interrupted(_)));
        supervisor.end(keep_workers || is_interrupted).await;
        let unsaved =
            OptionFuture::from(uploader.map(|uploader| uploader.close(is_interrupted))).await;
        let summary = with_store(summary, unsaved.flatten(), first_failure(&mut received));

        stop.cancel();
        folder.forget_address();
        if let Some(tasks) = tracker_tasks {
            record.save_early(reason.clone(), &summary);
            tasks.close(&summary, shutdown).await;
        }
        journal.close().await;
        // Write the reason last. If the disk is full, the files that were just removed make room
        // for it.
        record.finish(folder, reason, &summary);
        close(server).await;
        summary
    })
}

/// Prepares the folder of a new, forked or resumed run, and records this start in it.
async fn open_run(
    prepared: &PreparedRun,
    folder: &RunFolder,
    results: mpsc::UnboundedSender<TaskResult>,
) -> Result<(Journal, ResumeState), CoordinatorError> {
    overwrite::make_room(prepared, folder)?;
    records::inherit(prepared, folder).await?;

    let (journal, mut resumed) = open_journal(prepared, folder, results)?;
    plan::check_time(&prepared.config, &resumed)?;
    records::write(prepared, folder, &journal, &mut resumed).await?;
    if let Some(digest) = prepared.required_model_digest.clone() {
        resumed.restored.model_digest.get_or_insert(digest);
    }

    folder.create_dirs(&prepared.config)?;
    Ok((journal, resumed))
}

/// Creates the state that the gRPC services share with the event loop.
fn shared_state(
    prepared: &PreparedRun,
    spec: v1::RunSpec,
    inbound: mpsc::Sender<Inbound>,
    status: watch::Receiver<Arc<v1::RunStatus>>,
    record: &EndRecord,
    journal: Journal,
) -> Arc<Shared> {
    let (config, model) = (&prepared.config, &prepared.text.config);
    let to_event_loop = inbound.clone();
    let runtime = tokio::runtime::Handle::current();
    // A refusal is reported only once, so it waits for room in the queue. The log bounds their number.
    let refusals = RefusalLog::new(move |text| {
        let to_event_loop = to_event_loop.clone();
        runtime.spawn(async move { drop(to_event_loop.send(Inbound::Refused(text)).await) });
    });
    Arc::new(Shared {
        refusals,
        model: ModelFiles::new(&config.model.source),
        inbound,
        streams: 1.into(),
        limits: plan::limits(prepared, &spec),
        spec,
        heartbeat_ms: config.cluster.heartbeat_ms,
        adapters: Arc::new(AdapterStore::new(plan::adapter_bytes(config, model))),
        status,
        end: record.subscribe(),
        journal,
        store: prepared.saver.as_ref().map(|saver| saver.store.clone()),
    })
}

/// Adds the outcome of the final upload to `run.store` to the summary. The run fails if another
/// machine has taken it over.
fn with_store(
    summary: Result<RunSummary, CoordinatorError>,
    unsaved: Option<String>,
    failure: Option<String>,
) -> Result<RunSummary, CoordinatorError> {
    let summary = summary?;
    if unsaved.is_some()
        && let Some(reason) = failure
    {
        return Err(CoordinatorError::Failed {
            reason,
            steps: summary.steps,
            run_dir: summary.run_dir,
        });
    }
    Ok(RunSummary { unsaved, ..summary })
}

/// Waits up to a second for the server to stop. All clients already have the final status, so a
/// stream that stays open must not delay the shutdown.
async fn close<T>(mut server: JoinHandle<T>) {
    let _ = tokio::time::timeout(Duration::from_secs(1), &mut server).await;
    server.abort();
}

/// Awaits `end` while discarding incoming messages, which would otherwise block their senders.
async fn drain_until<A, T>(arrivals: &mut mpsc::Receiver<A>, end: impl Future<Output = T>) -> T {
    let unread = async {
        while arrivals.recv().await.is_some() {}
        pending().await
    };
    tokio::select! {
        biased;
        ended = end => ended,
        ended = unread => ended,
    }
}

/// Builds the description of the run that is sent to the workers and the learner.
fn run_spec(
    prepared: &PreparedRun,
    folder: &RunFolder,
    run_id: &str,
    max_sequence_tokens: u32,
) -> Result<v1::RunSpec, CoordinatorError> {
    let prefixes = PromptPrefixes::new(&prepared.config, &prepared.text)?;
    Ok(v1::RunSpec {
        run_id: run_id.to_owned(),
        config: prepared.config.to_toml(),
        probe_tokens: plan::probe(prepared),
        max_sequence_tokens,
        run_dir: folder.path().display().to_string(),
        policy_beginning: prefixes.policy,
        teacher_beginning: prefixes.teacher,
    })
}

/// Opens the run's journal, which reports each commit or error to `results`.
fn open_journal(
    prepared: &PreparedRun,
    folder: &RunFolder,
    results: mpsc::UnboundedSender<TaskResult>,
) -> Result<(Journal, ResumeState), CoordinatorError> {
    let opened = Journal::open(
        &folder.journal(),
        &prepared.fingerprint,
        &prepared.data.digest(),
        &folder.new_run_id(),
        move |written| {
            let _ = results.send(match written {
                Ok((samples, took)) => TaskResult::Recorded(samples, took),
                Err(error) => TaskResult::Failed(error.to_string()),
            });
        },
    );
    Ok(opened?)
}
