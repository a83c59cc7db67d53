//! Drives a run from a loaded dataset to its summary. [`crate::training`] and [`crate::evaluation`]
//! both build a [`PreparedRun`] and pass it to [`drive`]:
//!
//! 1. It opens the gRPC services and the journal, and starts the local processes (`launch`).
//! 2. `event_loop` runs until the last step is done, or the run is stopped or fails.
//! 3. `shutdown` ends the processes, the services and the journal, in that order.
//!
//! The event loop has these components:
//! - `prompts` provides the prompts of each step and evaluation. `episodes` runs multi-turn
//!   episodes in an environment. [`caller`] talks to the Python script that drives the run.
//! - `roles` holds the gRPC streams to the workers and the learner.
//! - `scoring` holds the rewards, and makes the tasks that score completions.
//! - `policies` manages the adapters.
//! - `thread_shares` divides the CPU threads among the local processes.
//! - `reporter` records steps, evaluations and costs, and publishes them as `events`.
//!
//! `plan` derives limits from the config and the model. `provenance` stores what the run and its
//! adapters are made from, and `end_record` why it ended. `suites` adds benchmarks to the evaluations.
//! `overwritten` keeps the run that `--overwrite` replaces until the first step is done.

pub mod caller;
mod end_record;
mod episodes;
mod event_log;
mod event_loop;
mod events;
pub(crate) mod launch;
mod newest_completions;
mod overwritten;
pub(crate) mod plan;
pub(crate) mod policies;
mod prepared;
mod prompts;
mod provenance;
mod reporter;
mod roles;
mod round_tasks;
mod save_schedule;
mod scoring;
mod shutdown;
mod suites;
mod teacher;
mod thread_shares;

use std::sync::Arc;

use futures::future::BoxFuture;
use tina_net::{adapters::AdapterStore, refusals::RefusalLog};
use tina_proto::v1;
use tina_run::{
    folder::RunFolder,
    journal::{Journal, ResumeState},
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

pub use self::events::{RunEvent, RunSummary, TeacherKl};
use self::{
    end_record::EndRecord,
    event_loop::{Channels, EventLoop, Scaling, TaskResult},
    launch::Launcher,
    overwritten::OverwrittenRun,
    shutdown::{GrpcTask, Shutdown},
};
pub(crate) use self::{
    events::notes_to,
    prepared::{Evaluation, PreparedRun, RunMode, Training},
};
use crate::{
    CoordinatorError, StopRequests,
    services::{Inbound, ModelFiles, ServiceError, Services, Shared},
    supervise::Supervisor,
};

/// Opens services and journal, runs the event loop to its end, and closes everything.
pub(crate) fn drive(
    prepared: PreparedRun,
    folder: RunFolder,
    started: Instant,
    events: mpsc::UnboundedSender<RunEvent>,
    shutdown: watch::Receiver<StopRequests>,
) -> BoxFuture<'static, Result<RunSummary, CoordinatorError>> {
    // The future is boxed so that it is compiled once here, not in every caller.
    Box::pin(async move {
        let longest = plan::longest_sequence(&prepared)?;
        let keep_workers = prepared.keeps_workers();
        let services = bind(&prepared).await?;
        let (results, mut received) = mpsc::unbounded_channel();
        let (journal, resumed) = open_run(&prepared, &folder, results.clone()).await?;

        let record = EndRecord::begin(&folder, &resumed);
        let failed = |error: &CoordinatorError| record.record_failed_start(&folder, error);
        let (status, reports) = watch::channel(Arc::new(v1::RunStatus::default()));
        let (inbound, mut arrivals) = mpsc::channel(1024);
        let spec = run_spec(&prepared, &folder, &resumed, longest);
        let shared = shared_state(&prepared, spec, inbound, reports, &record, journal.clone());
        let mut launcher = Launcher::new(&prepared, &folder, &resumed.run_id, &services);
        let processes = launcher.processes(&prepared).inspect_err(failed)?;
        let serving = serve(&prepared, &folder, services, &shared, &events);
        let server = serving.await.inspect_err(failed)?;

        let (exited, exits) = mpsc::unbounded_channel();
        let statuses = status.subscribe();
        let supervisor = Supervisor::new(exited, statuses.clone());
        let inherited = resumed.inherited_steps;
        let overwritten =
            OverwrittenRun::delete_after_first_step(&folder, &journal, inherited, statuses);
        let channels = Channels {
            shared,
            status,
            events,
            results,
            scaling: Scaling::new(launcher, supervisor.clone()),
        };
        let event_loop = EventLoop::new(prepared, &folder, resumed, channels, started);
        let mut event_loop = event_loop.await.inspect_err(failed)?;
        for process in processes {
            supervisor.start(process);
        }
        let reason = event_loop
            .run(&mut arrivals, &mut received, exits, shutdown.clone())
            .await;

        let open = Shutdown {
            supervisor,
            event_loop,
            overwritten,
            server,
            arrivals,
            record,
            journal,
            results: received,
            keep_workers,
            folder,
        };
        open.run(reason, shutdown).await
    })
}

async fn bind(prepared: &PreparedRun) -> Result<Services, ServiceError> {
    let config = &prepared.config;
    // An evaluation with its own workers may run while training occupies the config's port.
    let has_own_workers = prepared.launches() && !config.rollout.workers.is_empty();
    if has_own_workers && !prepared.trains() && !prepared.keeps_workers() {
        return Services::bind_or_free_port(&config.cluster).await;
    }
    Services::bind(&config.cluster).await
}

/// Starts the gRPC server and announces its address.
async fn serve(
    prepared: &PreparedRun,
    folder: &RunFolder,
    services: Services,
    shared: &Arc<Shared>,
    events: &mpsc::UnboundedSender<RunEvent>,
) -> Result<GrpcTask, CoordinatorError> {
    let address = services.listener.address();
    let url = services.listener.local_url();
    folder.write_address(&url, prepared.config.cluster.advertise.as_deref())?;

    let stop = CancellationToken::new();
    let task = services.serve(shared.clone(), stop.clone()).await;
    let run_dir = folder.path().to_owned();
    let _ = events.send(RunEvent::Bound { address, run_dir });
    Ok(GrpcTask { task, stop })
}

/// Prepares the folder of a new, forked or resumed run, and records this start in it.
async fn open_run(
    prepared: &PreparedRun,
    folder: &RunFolder,
    results: mpsc::UnboundedSender<TaskResult>,
) -> Result<(Journal, ResumeState), CoordinatorError> {
    overwritten::make_room(prepared, folder)?;
    if let Some(training) = prepared.training() {
        provenance::inherit(prepared, training, folder).await?;
    }

    let (journal, mut resumed) = open_journal(prepared, folder, results)?;
    plan::check_time(&prepared.config, folder, &resumed)?;
    match &prepared.mode {
        RunMode::Training(training) => {
            provenance::write(prepared, training, folder, &journal, &mut resumed).await?;
            suites::discard_changed_evaluation(prepared, &journal, &mut resumed).await?;
        }
        RunMode::Evaluation(evaluation) => {
            if let Some(digest) = evaluation.required_model_digest.clone() {
                resumed.restored.model_digest.get_or_insert(digest);
            }
        }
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

    let saver = prepared
        .training()
        .and_then(|training| training.saver.as_ref());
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
        store: saver.map(|saver| saver.store.clone()),
    })
}

/// Builds the description of the run that is sent to the workers and the learner.
fn run_spec(
    prepared: &PreparedRun,
    folder: &RunFolder,
    resumed: &ResumeState,
    max_sequence_tokens: u32,
) -> v1::RunSpec {
    v1::RunSpec {
        run_id: resumed.run_id.clone(),
        config: prepared.config_of_processes().to_toml(),
        probe_tokens: plan::probe(prepared),
        max_sequence_tokens,
        run_dir: folder.path().display().to_string(),
        teacher: teacher::identity(prepared, folder, resumed),
        suite_digests: prepared
            .data
            .suites()
            .iter()
            .map(|suite| suite.digest.clone())
            .collect(),
    }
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
                Err(error) => TaskResult::Failed(error.into()),
            });
        },
    );
    Ok(opened?)
}
