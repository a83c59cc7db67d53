//! A training run, from its config to its summary.
//!
//! 1. [`run()`] loads the tokenizer, the chat template and the dataset.
//! 2. If `data.pass_rate` is set, it evaluates the initial policy and filters out examples that are too
//!    easy or too hard.
//! 3. A fork is checked against its parent.
//! 4. [`drive`] runs the training loop.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tina_config::{FrozenPolicy, RunConfig};
use tina_data::Dataset;
use tina_prepare::{
    EarlierStart, Inputs, RunHistory, StartOptions, describe_data, describe_eval_reward,
    earlier_steps,
    fork::Parent,
    inherited_overlap,
    initial_policy::{InitialAdapter, InitialPolicy, PassRates, are_inherited, are_outdated},
    settle_steps, sft_examples,
};
use tina_remote_store::SnapshotWriter;
use tina_run::{
    ProgramIdentity,
    folder::{JOURNAL_FILE, RunFolder},
    journal::{self, JournalReader},
};
use tina_run_store::StoredRun;
use tina_scoring::{ProgramSnapshot, TestCheck};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};

use crate::{
    CoordinatorError, RunEvent, RunSummary, StopRequests,
    caller::Caller,
    driver::{PreparedRun, RunMode, Training, drive, notes_to},
    initial_policy::pass_rates,
    services::Services,
};

#[derive(Clone, Debug)]
pub struct CoordinatorOptions {
    pub start: StartOptions,
    /// The program that requests each step, if the run doesn't proceed by itself.
    pub caller: Option<Caller>,
    /// A step after which to evaluate and end, with the schedule of the whole run.
    pub stop_after: Option<u64>,
}

/// Runs the coordinator until training finishes, is stopped or fails. Completed work stays in the
/// run directory.
///
/// `events` receives progress updates. `shutdown` counts stop requests (Ctrl-C): the first finishes
/// and saves the current step, and the second ends the run immediately.
pub fn run(
    options: CoordinatorOptions,
    events: mpsc::UnboundedSender<RunEvent>,
    shutdown: watch::Receiver<StopRequests>,
) -> BoxFuture<'static, Result<RunSummary, CoordinatorError>> {
    // The future is boxed so that it is compiled once here, not in every program that awaits it.
    Box::pin(train(options, events, shutdown))
}

async fn train(
    options: CoordinatorOptions,
    events: mpsc::UnboundedSender<RunEvent>,
    mut shutdown: watch::Receiver<StopRequests>,
) -> Result<RunSummary, CoordinatorError> {
    let started = Instant::now();
    let CoordinatorOptions {
        start: options,
        caller,
        stop_after,
    } = options;
    let (folder, saver) = claim(&options).await?;

    let note = &notes_to(&events);
    let earlier = options.earlier_start(&folder, note)?;
    let mut inputs = options
        .load_inputs(&earlier, note.clone(), &mut shutdown)
        .await?;
    let fallbacks = options.fit_to_devices(&earlier, &mut inputs, note)?;
    options.check_changes(&earlier, &inputs)?;

    TestCheck::before_training(&inputs.config, &inputs.data, note).await?;
    let filtering = filter_examples(&options, &earlier, &mut inputs, &events, &mut shutdown);
    let measured = within_limit(&options.config, started, filtering).await?;
    let inherited = settle_data(&earlier, &mut inputs, note)?;
    describe_eval_reward(&inputs.config, &options.choices, note);
    let fingerprint = options.fingerprint(&earlier, &inputs.config);
    if measured.replace_earlier {
        journal::switch_dataset(&folder.journal(), &fingerprint, &inputs.data.digest())?;
    }
    if let Some(caller) = &caller {
        follow_caller(caller, &mut inputs.data, &folder, &fingerprint, note)?;
    }

    let fork = options.plan_fork(&earlier, &mut inputs, note)?;
    let fork_caveat = fork.as_ref().and_then(|fork| fork.warning.clone());
    let stage = inputs.stage(earlier.steps_done);
    let examples = sft_examples(&earlier, &stage, &inputs, &measured, note)?;
    let history = RunHistory::new(
        &earlier,
        &inputs.record,
        stage,
        options.choices,
        fork,
        measured.copies,
        read_programs(&inputs.config, caller.as_ref()),
    );

    let prepared = PreparedRun {
        fingerprint,
        config: Arc::new(inputs.config),
        text: inputs.text,
        data: inputs.data,
        discard_previous: !options.resume,
        launch: options.launch,
        fallbacks,
        mode: RunMode::Training(Box::new(Training {
            sft_schedule: examples,
            record: inputs.record,
            history,
            saver,
            caller,
            stop_after,
        })),
    };
    let mut summary = drive(prepared, folder, started, events, shutdown).await?;
    summary.caveats.extend(inherited);
    summary.caveats.extend(fork_caveat);
    Ok(summary)
}

/// Claims the run's folder, and its place in `run.store`.
async fn claim(
    options: &StartOptions,
) -> Result<(RunFolder, Option<SnapshotWriter>), CoordinatorError> {
    let folder = options.claim_folder()?;
    let saver = tina_run_store::claim(&options.config, stored_run(options), &folder).await?;
    // Check that the port is available before the slow loading starts. Release the port again,
    // because clients that connect would otherwise hang until loading finishes.
    drop(Services::bind(&options.config.cluster).await?);
    Ok((folder, saver))
}

/// Describes the examples that are left, and plans the steps on them. Returns a caveat if the run has
/// inherited training on its held-out examples.
fn settle_data(
    earlier: &EarlierStart,
    inputs: &mut Inputs,
    note: &impl Fn(String),
) -> Result<Option<String>, CoordinatorError> {
    describe_data(&inputs.config, &inputs.data, note)?;
    let inherited = inherited_overlap(inputs);
    inherited.clone().map(note);

    inputs.data.continue_after(earlier_steps(earlier));
    settle_steps(&mut inputs.config, &inputs.data, note);
    Ok(inherited)
}

/// Only a script can tell the code of its reward functions.
fn read_programs(config: &RunConfig, caller: Option<&Caller>) -> ProgramSnapshot {
    let mut snapshot = ProgramSnapshot::take(config);
    let digests = caller.iter().flat_map(|one| &one.options.reward_digests);
    for ((at, reward), digest) in config.reward.iter().enumerate().zip(digests) {
        let entry = ProgramIdentity::entry_name(&reward.name, &format!("reward.{at}.name"));
        snapshot.identity.insert(entry, digest.clone());
    }
    snapshot
}

fn stored_run(options: &StartOptions) -> StoredRun {
    if options.resume {
        StoredRun::Resume
    } else if options.overwrite {
        StoredRun::Overwrite
    } else {
        StoredRun::Protect
    }
}

/// Ends a measurement at the run's limit of time or cost, because it may take hours. Its journal survives
/// that as it would a crash.
async fn within_limit(
    config: &RunConfig,
    started: Instant,
    measuring: impl Future<Output = Result<PassRates, CoordinatorError>>,
) -> Result<PassRates, CoordinatorError> {
    let Some((seconds, key)) = config.time_limit(0.0) else {
        return measuring.await;
    };
    let limit = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
    match timeout(limit.saturating_sub(started.elapsed()), measuring).await {
        Ok(measured) => measured,
        Err(_) => Err(CoordinatorError::LimitDuringPassRates { key }),
    }
}

/// Applies `data.pass_rate`, if it is set. A resumed run or a fork keeps its rates, unless it has
/// invalidated them.
async fn filter_examples(
    options: &StartOptions,
    earlier: &EarlierStart,
    inputs: &mut Inputs,
    events: &mpsc::UnboundedSender<RunEvent>,
    shutdown: &mut watch::Receiver<StopRequests>,
) -> Result<PassRates, CoordinatorError> {
    let config = &inputs.config;
    let Some(range) = config.data.pass_rate else {
        return Ok(PassRates::default());
    };
    let run_dir = config.run_dir();
    check_before_measuring(options, earlier, inputs, events)?;

    let adapter = InitialAdapter::find(config, &inputs.text.config, earlier.initial_adapter)?;
    let parent = options.fork.as_ref().map(|source| &*source.folder);
    let mut policy = InitialPolicy {
        run: config,
        text: &inputs.text,
        adapter: adapter.as_ref(),
        earlier_run: parent.or(options.resume.then_some(&*run_dir)),
    };

    let of_fork;
    if let Some(source) = &options.fork {
        let parent = Parent::open(source, earlier)?;
        let has_other_rows = inputs.record.changed_rows_warning().is_some();
        if has_other_rows
            || !parent.keeps_pass_rates(config)
            || !are_inherited(policy, &inputs.data)?
        {
            policy.earlier_run = None;
            if source.step > 0 && config.data.pass_rate_policy == FrozenPolicy::Initial {
                of_fork = InitialAdapter::from_parent(config, parent.adapter()?);
                policy.adapter = Some(&of_fork);
            }
        }
    }

    let replace_earlier = options.resume && are_outdated(policy, inputs, earlier)?;
    if replace_earlier {
        let note = "data.pass_rate: the reward has changed, so the examples are chosen again";
        let _ = events.send(RunEvent::Note(note.to_owned()));
        policy.earlier_run = None;
    }

    let measuring = pass_rates::measure(policy, &inputs.data, options.launch, events, shutdown);
    let measured = PassRates {
        replace_earlier,
        ..measuring.await?
    };
    match inputs.data.keep_pass_rates(&measured.rates, range) {
        Err(error) if replace_earlier => {
            return Err(CoordinatorError::TooFewAfterRewardEdit(error));
        }
        kept => kept?,
    }
    if let Some(address) = measured.workers_address {
        inputs.config.cluster.listen = address.to_string();
    }
    Ok(measured)
}

/// The measurement may take hours, so what the run would only say afterwards is said first.
fn check_before_measuring(
    options: &StartOptions,
    earlier: &EarlierStart,
    inputs: &Inputs,
    events: &mpsc::UnboundedSender<RunEvent>,
) -> Result<(), CoordinatorError> {
    let config = &inputs.config;
    if options.resume
        && let Some(journal) = JournalReader::open(&config.run_dir().join(JOURNAL_FILE))?
    {
        journal.check_resumable(&options.fingerprint(earlier, config), None)?;
    }
    for warning in inputs.record.template_warnings(config) {
        let _ = events.send(RunEvent::Note(warning));
    }
    Ok(())
}

/// Lets the caller decide which rows each step trains on, also in a run that began with other rows.
fn follow_caller(
    caller: &Caller,
    data: &mut Dataset,
    folder: &RunFolder,
    fingerprint: &str,
    note: impl Fn(String),
) -> Result<(), CoordinatorError> {
    if let Some(batches) = &caller.options.batches {
        data.set_batches(batches)?;
    }
    if journal::switch_dataset(&folder.journal(), fingerprint, &data.digest())? {
        note(
            "the dataset's rows or their order have changed since the run began; training continues \
             at the same position in the new rows"
                .to_owned(),
        );
    }
    Ok(())
}
