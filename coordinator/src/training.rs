//! A training run, from its config to its summary.
//!
//! 1. [`run()`] loads the tokenizer, the chat template and the dataset.
//! 2. If `data.pass_rate` is set, it evaluates the initial policy and filters out examples that are too
//!    easy or too hard.
//! 3. A fork is checked against its parent.
//! 4. [`drive`] runs the training loop.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tina_config::{Choices, FrozenPolicy, Importance, RunConfig};
use tina_data::{Dataset, PromptFrame, ReferenceReport, SftSchedule, sft_schedule};
use tina_model::TextModel;
use tina_run::{
    folder::{JOURNAL_FILE, RunFolder},
    fork::ForkSource,
    journal::{self, JournalReader},
    open::overlap::{EvaluatedPrompts, HELD_OUT},
    settings_history::Stage,
};
use tina_run_store::StoredRun;
use tina_scoring::TestCheck;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};

use crate::{
    CoordinatorError, Fallbacks, LocalDevices, RunEvent, RunSummary, StopRequests,
    caller::Caller,
    driver::{PreparedRun, RunMode, Training, drive},
    initial_policy::{
        initial_adapter::InitialAdapter,
        measurement::InitialPolicy,
        pass_rates::{self, PassRates},
    },
    services::Services,
    start::{
        derive::fill_unset,
        fork::{Fork, Parent, refuse_unless_forkable},
        given_adapters,
        history::{RunHistory, earlier_steps},
        inputs::{EarlierStart, Inputs, check_weights},
        overwrite, weight_type,
    },
    stop_requests::run_unless_stopped,
};

#[derive(Clone, Debug)]
pub struct CoordinatorOptions {
    pub config: RunConfig,
    /// The run records these for its later starts and its forks.
    pub choices: Choices,
    pub resume: bool,
    /// The run and the step that a new run starts from, if it is a fork.
    pub fork: Option<ForkSource>,
    /// Whether to delete an existing run of this name.
    pub overwrite: bool,
    /// Whether to start the local processes listed in the config.
    pub launch: bool,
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
    mut shutdown: watch::Receiver<StopRequests>,
) -> BoxFuture<'static, Result<RunSummary, CoordinatorError>> {
    // The future is boxed so that it is compiled once here, not in every program that awaits it.
    Box::pin(async move {
        let started = Instant::now();
        let folder = claim_folder(&options)?;
        let saver = tina_run_store::claim(&options.config, stored_run(&options), &folder).await?;
        // Check that the port is available before the slow loading starts. Release the port again,
        // because clients that connect would otherwise hang until loading finishes.
        drop(Services::bind(&options.config.cluster).await?);

        let note = |text: String| drop(events.send(RunEvent::Note(text)));
        let earlier = earlier_start(&options, &folder, note)?;
        let mut inputs = load_inputs(&options, &earlier, &events, &mut shutdown).await?;
        let fallbacks = fit_to_devices(&options, &earlier, &mut inputs, note)?;
        if let Some(source) = &options.fork {
            Parent::open(source, &earlier)?.check_settings(&inputs)?;
        } else if options.resume {
            let fingerprint = start_fingerprint(&options, &earlier, &inputs.config);
            refuse_unless_forkable(&earlier, &inputs, &fingerprint)?;
        }

        TestCheck::before_training(&inputs.config, &inputs.data, note).await?;
        let filtering = filter_examples(&options, &earlier, &mut inputs, &events, &mut shutdown);
        let measured = within_limit(&options.config, started, filtering).await?;
        describe_data(&inputs.config, &inputs.data, note)?;
        let inherited = inherited_overlap(&inputs);
        inherited.clone().map(&note);
        inputs.data.continue_after(earlier_steps(&earlier));
        settle_steps(&mut inputs.config, &inputs.data, note);
        let fingerprint = start_fingerprint(&options, &earlier, &inputs.config);
        if let Some(caller) = &options.caller {
            follow_caller(caller, &mut inputs.data, &folder, &fingerprint, note)?;
        }

        let fork = plan_fork(&options, &earlier, &mut inputs, note)?;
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
                caller: options.caller,
                stop_after: options.stop_after,
            })),
        };
        let mut summary = drive(prepared, folder, started, events, shutdown).await?;
        summary
            .caveats
            .extend(inherited.into_iter().chain(fork_caveat));
        Ok(summary)
    })
}

fn stored_run(options: &CoordinatorOptions) -> StoredRun {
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

/// Applies `data.pass_rate`, if it is set. A resumed run keeps its rates, and so does a fork unless it
/// has invalidated them.
async fn filter_examples(
    options: &CoordinatorOptions,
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

    // The measurement may take hours, so what the run would only say afterwards is said first.
    if options.resume
        && let Some(journal) = JournalReader::open(&run_dir.join(JOURNAL_FILE))?
    {
        journal.check_resumable(&start_fingerprint(options, earlier, config), None)?;
    }
    for warning in inputs.record.template_warnings(config) {
        let _ = events.send(RunEvent::Note(warning));
    }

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
        if !parent.keeps_pass_rates(config) || !pass_rates::are_inherited(policy, &inputs.data)? {
            policy.earlier_run = None;
            if source.step > 0 && config.data.pass_rate_policy == FrozenPolicy::Initial {
                of_fork = InitialAdapter::from_parent(config, parent.adapter()?);
                policy.adapter = Some(&of_fork);
            }
        }
    }

    let measuring = pass_rates::measure(policy, &inputs.data, options.launch, events, shutdown);
    let measured = measuring.await?;
    inputs.data.keep_pass_rates(&measured.rates, range)?;
    if let Some(address) = measured.workers_address {
        inputs.config.cluster.listen = address.to_string();
    }
    Ok(measured)
}

fn plan_fork(
    options: &CoordinatorOptions,
    earlier: &EarlierStart,
    inputs: &mut Inputs,
    note: impl Fn(String),
) -> Result<Option<Fork>, CoordinatorError> {
    let Some(source) = &options.fork else {
        return Ok(None);
    };
    let fork = Parent::open(source, earlier)?.plan(inputs)?;
    fork.notes().into_iter().for_each(note);
    inputs.record.accept_changes();
    Ok(Some(fork))
}

fn sft_examples(
    earlier: &EarlierStart,
    current: &Stage,
    inputs: &Inputs,
    measured: &PassRates,
    note: impl Fn(String),
) -> Result<SftSchedule, CoordinatorError> {
    let last_step = inputs.config.sft.steps;
    let mut config = inputs.config.clone();
    // A fork that has inherited all SFT steps can at most replay them, and only on the same dataset.
    if (1..=earlier.inherited_steps).contains(&last_step)
        && let Some(inherited) = earlier.settings.stage_of(last_step)
    {
        if inherited.digests.dataset != current.digests.dataset {
            let steps = (1..=last_step).filter(|step| config.is_offline_sft_step(*step));
            return Ok(SftSchedule {
                steps: vec![Vec::new(); steps.count()],
                ..SftSchedule::default()
            });
        }
        config.sampling.max_tokens = inherited.config.sampling.max_tokens;
    }

    let examples = sft_schedule(&config, &inputs.text, &inputs.data, &measured.answers)?;
    examples.warning.clone().map(note);
    Ok(examples)
}

fn earlier_start(
    options: &CoordinatorOptions,
    folder: &RunFolder,
    note: impl Fn(String),
) -> Result<EarlierStart, CoordinatorError> {
    if options.resume {
        return EarlierStart::read(&folder.journal());
    }
    if let Some(source) = &options.fork {
        return EarlierStart::of_parent(source);
    }
    if !options.overwrite && folder.journal().exists() {
        note(
            "an earlier attempt at this run completed no steps, so it starts from scratch"
                .to_owned(),
        );
    }
    Ok(EarlierStart::default())
}

fn start_fingerprint(
    options: &CoordinatorOptions,
    earlier: &EarlierStart,
    config: &RunConfig,
) -> String {
    match earlier.settings.latest() {
        Some(previous) if options.resume => {
            journal::resumed_fingerprint(config, &options.choices, previous, &earlier.fingerprint)
        }
        _ => journal::fingerprint(config),
    }
}

/// Loads the run's inputs, and fills in the config keys that are derived from them.
async fn load_inputs(
    options: &CoordinatorOptions,
    earlier: &EarlierStart,
    events: &mpsc::UnboundedSender<RunEvent>,
    shutdown: &mut watch::Receiver<StopRequests>,
) -> Result<Inputs, CoordinatorError> {
    let note = |text: String| drop(events.send(RunEvent::Note(text)));
    let source = &options.config.model.source;
    note(format!(
        "opening the model {source} (downloaded first if necessary)"
    ));
    let load = loader(options.config.clone(), earlier, options.launch, events);
    let mut inputs = run_unless_stopped(shutdown, load).await?;
    let Inputs {
        config, text, data, ..
    } = &mut inputs;
    derive_defaults(config, text, data, note);
    uncorrected_staleness(config, earlier).map(&note);
    Ok(inputs)
}

/// Chooses the backends and the weight type for this machine's GPUs.
fn fit_to_devices(
    options: &CoordinatorOptions,
    earlier: &EarlierStart,
    inputs: &mut Inputs,
    note: impl Fn(String),
) -> Result<Fallbacks, CoordinatorError> {
    let (config, model) = (&mut inputs.config, &inputs.text.config);
    let begun_with = earlier.weight_type;
    let mut fallbacks = Fallbacks::default();
    if options.launch {
        fallbacks = LocalDevices::for_training(config).choose_backends(model, begun_with)?;
        fallbacks.note().map(&note);
    }

    let longest = inputs.data.longest_prompt() + config.max_tokens() as usize;
    weight_type::select_quantization(config, model, longest, begun_with, &fallbacks).map(&note);
    Ok(fallbacks)
}

/// Warns if a synchronous run resumes with staleness. It keeps its `algorithm.importance`, whereas a
/// new run would get a correction.
fn uncorrected_staleness(config: &RunConfig, earlier: &EarlierStart) -> Option<String> {
    let was_synchronous = earlier.settings.latest()?.algorithm.max_staleness == 0;
    let algorithm = &config.algorithm;
    let is_uncorrected = algorithm.max_staleness > 0 && algorithm.importance() == Importance::None;
    if !was_synchronous || !is_uncorrected {
        return None;
    }
    Some(format!(
        "the run was synchronous, and goes on with algorithm.max_staleness = {} but without importance \
         sampling. A fork (--from) gets that correction by default; --set algorithm.max_staleness=0 \
         keeps the run on-policy",
        algorithm.max_staleness
    ))
}

/// Returns the blocking work of loading the run's inputs. `has_local_roles` is false if only other
/// machines need the weights.
fn loader(
    config: RunConfig,
    earlier: &EarlierStart,
    has_local_roles: bool,
    events: &mpsc::UnboundedSender<RunEvent>,
) -> impl FnOnce() -> Result<Inputs, CoordinatorError> + use<> {
    let (earlier, events) = (earlier.clone(), events.clone());
    move || {
        let inputs = Inputs::load(config, earlier.clone(), &events)?;
        if !has_local_roles {
            return Ok(inputs);
        }
        if let Some(recorded) = &earlier.model_digest {
            check_weights(&inputs.config, recorded)?;
        }
        given_adapters::check(&inputs.config, &inputs.text.config, &earlier)?;
        let note = |text: String| drop(events.send(RunEvent::Note(text)));
        given_adapters::announce(&inputs.config, &earlier, note);
        Ok(inputs)
    }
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

pub(crate) fn derive_defaults(
    config: &mut RunConfig,
    text: &TextModel,
    data: &Dataset,
    note: impl Fn(String),
) {
    let derived = fill_unset(config, text, data);
    if !derived.is_empty() {
        note(format!("derived from the model: {}", derived.join(", ")));
    }
}

fn inherited_overlap(inputs: &Inputs) -> Option<String> {
    let Inputs {
        config,
        text,
        data,
        record,
    } = inputs;
    let held_out = data.held_out(config.eval_examples());
    let texts = held_out.iter().map(|prompt| &*prompt.text);
    let prompts = EvaluatedPrompts::new(HELD_OUT, &PromptFrame::new(config, text), texts);
    prompts.initial_adapter_caveat(record.origin.initial_adapter.as_ref())
}

/// Computes `run.steps` from `data.epochs`, if that is set.
pub(crate) fn settle_steps(config: &mut RunConfig, data: &Dataset, note: impl Fn(String)) {
    if let Some(epochs) = config.data.epochs {
        config.settle_steps_after(data.train_len(), data.surplus_prompts());
        let steps = config.run.steps;
        note(format!("data.epochs = {epochs}: run.steps = {steps}"));
    }
}

/// Tells the user what the run trains on and how it is evaluated. Fails if the rewards can't score
/// the dataset's reference answers.
pub(crate) fn describe_data(
    config: &RunConfig,
    data: &Dataset,
    note: impl Fn(String),
) -> Result<(), CoordinatorError> {
    note(data.summary());
    for suite in data.suites() {
        let scorer = if suite.is_benchmark() {
            "the answer verifier"
        } else {
            "the run's reward (for a math benchmark, set eval.suite_prompt = \"paper\")"
        };
        let examples = tina_results::words::count(suite.prompts.len() as u64, "example");
        note(format!(
            "suite {}: {examples}, scored by {scorer}",
            suite.name
        ));
    }
    if config.sft.source.is_some() && config.sft.steps == 0 {
        note("sft.source isn't used, because sft.steps is 0".to_owned());
    }

    if let Some(name) = config.doubtful_eval_reward()
        && config.eval_examples() > 0
    {
        note(format!(
            "evaluations count a completion as correct if the reward {name:?} gives it 1; if that \
             doesn't check the answer, set eval.reward to a reward that does"
        ));
    }

    if let Some(name) = config.doubtful_eval_reward()
        && config.explores()
    {
        note(format!(
            "exploration measures success by the reward {name:?} alone; eval.reward selects another"
        ));
    }

    match ReferenceReport::new(config, data, false).error_message() {
        // SFT trains without rewards, so only its evaluations are affected.
        Some(message) if config.is_sft_only() => {
            note(format!("evaluations will say little, because {message}"))
        }
        Some(report) => return Err(CoordinatorError::UnusableReferences { report }),
        None => {}
    }

    for row in data.report().first_bad() {
        note(format!("skipped: {row}"));
    }
    Ok(())
}

/// Locks the run's folder, and makes the checks that need neither the model nor the dataset.
fn claim_folder(options: &CoordinatorOptions) -> Result<RunFolder, CoordinatorError> {
    if options.launch {
        LocalDevices::for_training(&options.config).check()?;
    }
    let folder = RunFolder::claim(&options.config, options.resume, options.overwrite)?;
    folder.check_links()?;
    if let Some(source) = &options.fork {
        overwrite::check_parent(source, &folder)?;
    }
    if options.overwrite || folder.overwritten_run().is_some() {
        overwrite::check(&options.config, &folder)?;
    }
    Ok(folder)
}
