//! A training run, from its config to its summary.
//!
//! 1. [`run()`] loads the tokenizer, the chat template and the dataset.
//! 2. If `data.pass_rate` is set, it evaluates the initial policy and filters out examples that are too
//!    easy or too hard.
//! 3. [`drive`] runs the training loop.

use std::sync::Arc;

use futures::future::BoxFuture;
use tina_config::RunConfig;
use tina_data::{Dataset, PromptFrame, ReferenceReport, sft_schedule};
use tina_model::TextModel;
use tina_run::{
    RunRecord,
    overlap::{EvaluatedPrompts, HELD_OUT},
};
use tina_run_state::{folder::RunFolder, journal};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use crate::{
    Caller, StopRequests,
    derive::{fill_unset, learning_rate_advice},
    driver::{
        CoordinatorError, PreparedRun, RunEvent, RunSummary, check_backends, check_training_gpus,
        claim_store, drive, run_unless_stopped,
    },
    evaluation::{
        initial_adapter::InitialAdapter,
        measurement::InitialPolicy,
        pass_rates::{self, PassRates},
    },
    given_adapters,
    inputs::{EarlierStart, Inputs, check_weights},
    overwrite,
    services::Services,
    weight_type,
};

#[derive(Clone, Debug)]
pub struct CoordinatorOptions {
    pub config: RunConfig,
    pub resume: bool,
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
        let saver = claim_store(&options, &folder).await?;
        // Check that the port is available before the slow loading starts. Release the port again,
        // because clients that connect would otherwise hang until loading finishes.
        drop(Services::bind(&options.config.cluster).await?);
        let note = |text: String| drop(events.send(RunEvent::Note(text)));
        let earlier = earlier_start(&options, &folder, note)?;
        let Inputs {
            mut config,
            text,
            mut data,
            record,
        } = load_inputs(&options, &earlier, &events, &mut shutdown).await?;
        let mut measured = PassRates::default();
        if let Some(range) = config.data.pass_rate {
            // The run records this warning only after the measurement, which may take hours.
            record.initial_template_warning(&config).map(&note);
            let adapter = InitialAdapter::find(&config, &text.config, earlier.initial_adapter)?;
            let policy = InitialPolicy {
                run: &config,
                text: &text,
                adapter: adapter.as_ref(),
                is_resumed: options.resume && folder.journal().exists(),
            };
            measured =
                pass_rates::measure(policy, &data, options.launch, &events, &mut shutdown).await?;
            data.keep_pass_rates(&measured.rates, range)?;
            if let Some(address) = measured.workers_address {
                config.cluster.listen = address.to_string();
            }
        }
        describe_data(&config, &data, note)?;
        let inherited = inherited_overlap(&config, &text, &data, &record);
        inherited.clone().map(&note);
        settle_steps(&mut config, &data, note);
        let fingerprint = journal::fingerprint(&config);
        if let Some(caller) = &options.caller {
            follow_caller(caller, &mut data, &folder, &fingerprint, note)?;
        }
        let examples = sft_schedule(&config, &text, &data, &measured.answers)?;
        if let Some(warning) = &examples.warning {
            note(warning.clone());
        }
        let prepared = PreparedRun {
            fingerprint,
            config: Arc::new(config),
            text,
            data,
            sft_schedule: examples,
            fixed_policies: Vec::new(),
            discard_previous: !options.resume,
            keep_workers: false,
            saver,
            launch: options.launch,
            caller: options.caller,
            earlier_programs: earlier.programs,
            record: Some(record),
            stop_after: options.stop_after,
            required_model_digest: None,
        };
        let mut summary = drive(prepared, folder, started, events, shutdown).await?;
        summary.caveats.extend(inherited);
        Ok(summary)
    })
}

fn earlier_start(
    options: &CoordinatorOptions,
    folder: &RunFolder,
    note: impl Fn(String),
) -> Result<EarlierStart, CoordinatorError> {
    if options.resume {
        return EarlierStart::read(&folder.journal());
    }
    if !options.overwrite && folder.journal().exists() {
        note(
            "an earlier attempt at this run completed no steps, so it starts from scratch"
                .to_owned(),
        );
    }
    Ok(EarlierStart::default())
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
    if options.launch {
        check_backends(config, &text.config, &config.learner_devices())?;
    }
    derive_defaults(config, text, data, note);
    let longest = data.longest_prompt() + config.max_tokens() as usize;
    weight_type::select_quantization(config, &text.config, longest, earlier.weight_type).map(&note);
    Ok(inputs)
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
    let advice = learning_rate_advice(config, text.config.hidden_size);
    let derived = fill_unset(config, text, data);
    if !derived.is_empty() {
        note(format!("derived from the model: {}", derived.join(", ")));
    }
    if let Some(advice) = advice {
        note(advice);
    }
}

fn inherited_overlap(
    config: &RunConfig,
    text: &TextModel,
    data: &Dataset,
    record: &RunRecord,
) -> Option<String> {
    let held_out = data.held_out(config.eval_examples());
    let texts = held_out.iter().map(|prompt| &*prompt.text);
    let prompts = EvaluatedPrompts::new(HELD_OUT, &PromptFrame::new(config, text), texts);
    prompts.initial_adapter_caveat(record.origin.initial_adapter.as_ref())
}

/// Computes `run.steps` from `data.epochs`, if that is set.
pub(crate) fn settle_steps(config: &mut RunConfig, data: &Dataset, note: impl Fn(String)) {
    if let Some(epochs) = config.data.epochs {
        config.settle_steps(data.train_len());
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
    match ReferenceReport::new(config, data, false).error_message() {
        // SFT trains without rewards, so only its evaluations are affected.
        Some(message) if config.is_sft_only() => {
            note(format!("evaluations will say little, because {message}"))
        }
        Some(message) => return Err(CoordinatorError::for_key("reward", &message)),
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
        check_training_gpus(&options.config)?;
    }
    let folder = RunFolder::claim(&options.config, options.resume, options.overwrite)?;
    folder.check_links()?;
    if options.overwrite || folder.overwritten_run().is_some() {
        overwrite::check(&options.config, &folder)?;
    }
    Ok(folder)
}
