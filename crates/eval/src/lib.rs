//! Standalone evaluation (`tina eval`): scores adapters on benchmark suites without training.
//!
//! 1. [`evaluate`] finds the suites (`suites`), opens the run and its model (`subject`), finds the
//!    adapters (`adapters`), and tokenizes the prompts.
//! 2. It starts a run with one evaluation round per adapter, over the examples of all suites. It
//!    uses the same workers and journal as training, so repeating the command resumes after a
//!    crash.
//! 3. It reads the results from the journal (`report`, with `majority` for voting) and writes them
//!    as JSON and Markdown (`table`), with what undermines them (`caveats`).
//!
//! The initial policy can also be evaluated on the training set before a run (`measurement`).
//! `data.pass_rate` uses all examples for difficulty filtering (`pass_rates`). `tina try` uses a
//! few (`trial`) to forecast the fraction of groups with a nonzero advantage (`signal`) and to
//! recommend a config change (`advice`).

mod adapters;
mod advice;
mod caveats;
mod majority;
mod report;
mod signal;
mod subject;
mod suites;
mod table;
mod trial;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use tina_base::digest::{hex, sha256};
use tina_config::RunConfig;
use tina_coordinator::{
    StopRequests,
    driver::{
        CoordinatorError, FixedPolicy, PreparedRun, RunEvent, check_backends,
        check_evaluation_gpus, drive, run_unless_stopped,
    },
};
use tina_data::{Dataset, Example, ProgressCallback, Prompt, PromptRenderer, SftSchedule};
use tina_model::{LoraConfig, TextModel};
use tina_results::{measure::Measure, summary::comparable};
use tina_reward::{Accuracy, ReferenceAnswer, Reward, RewardKind};
use tina_run::{
    folder::{EVALUATIONS, JOURNAL_FILE, RunFolder},
    journal::JournalReader,
    open::Run,
};
use tina_scoring::program_files::ProgramDigests;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use toml::{Table, Value};

use self::subject::Subject;
pub use self::{
    advice::Advice,
    report::{AccuracyChange, AdapterReport, EvaluationReport, SuiteReport},
    suites::{HELD_OUT, PromptStyle},
    trial::{Trial, TrialCompletion, TrialExample, TrialOptions, try_out},
};

/// The file names of the report in the evaluation directory.
const REPORT_JSON: &str = "report.json";
const REPORT_MARKDOWN: &str = "report.md";
/// The suffix added to a suite's name when the suite is sampled without the run's constrained
/// decoding. Stored evaluations are identified by this text, so it must not change.
const UNCONSTRAINED: &str = " without form";
/// The maximum number of characters that suite names contribute to an evaluation's directory name.
const NAME_LENGTH: usize = 48;

/// A run's folder that the user gave, with the overrides.
#[derive(Clone, Debug)]
pub struct RunArgument {
    pub folder: PathBuf,
    pub model: Option<String>,
    pub sets: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct EvaluationOptions {
    /// The run that `config` comes from, or `None` if it comes from a config file.
    pub run: Option<RunArgument>,
    /// The run's config. Its model, workers and seed are used.
    pub config: RunConfig,
    /// The benchmarks to evaluate on. Each entry is the name of a suite, [`HELD_OUT`], or a file
    /// path.
    pub suites: Vec<String>,
    /// Whether to score completions with the run's own rewards instead of the accuracy verifier.
    pub own_rewards: bool,
    /// A directory with suites as `NAME.jsonl` or `NAME.parquet`.
    pub suite_dir: Option<PathBuf>,
    /// Whether to download missing suites from the Hugging Face Hub.
    pub download: bool,
    /// The adapters to evaluate. Each entry is `base`, a step of the run, `best`, `latest`, or a
    /// directory in PEFT format.
    pub adapters: Vec<String>,
    /// The number of completions per example.
    pub samples: u32,
    /// A temperature of 0 selects greedy decoding.
    pub temperature: f64,
    pub top_p: f64,
    /// The completion limit in tokens. It is reduced if it doesn't fit in the model's context.
    pub max_tokens: u32,
    pub prompt: PromptStyle,
    /// The maximum number of examples per suite.
    pub limit: Option<usize>,
    /// The output directory. If `None`, the output goes to a subdirectory of the run that is named
    /// after the suites and settings.
    pub out: Option<PathBuf>,
    /// Whether to start the local workers listed in the config.
    pub launch: bool,
    /// Whether to fill in [`EvaluationResult::examples`].
    pub keeps_examples: bool,
}

/// The examples of a suite, kept for evaluating another model on them.
#[derive(Clone, Debug)]
pub struct SuiteExamples {
    pub name: String,
    /// Each example with its system message.
    pub examples: Vec<(Example, Option<String>)>,
    /// The reference answers of the training set. The list is empty unless the suite is the run's
    /// held-out set.
    pub references: Vec<ReferenceAnswer>,
}

fn suite_error(name: &str, message: &str) -> CoordinatorError {
    CoordinatorError::Other(format!("suite {name}: {message}"))
}

/// Creates an error for an invalid command-line option.
fn option_error(option: &str, message: &str) -> CoordinatorError {
    CoordinatorError::Other(format!("--{option}: {message}"))
}

#[derive(Clone, Debug)]
pub struct EvaluationResult {
    /// The results of the adapters whose evaluation has finished.
    pub report: EvaluationReport,
    /// The evaluation directory, which also contains the report files.
    pub folder: PathBuf,
    /// Whether the evaluation was stopped early. Repeating the command resumes it.
    pub stopped_early: bool,
    /// The examples of each suite. The list is empty unless [`EvaluationOptions::keeps_examples`]
    /// is set.
    pub examples: Vec<SuiteExamples>,
}

/// What a display of an evaluation's progress needs to know.
#[derive(Clone, Debug)]
pub struct EvaluationPlan {
    /// The names of the adapters, in the order of their evaluations.
    pub names: Vec<String>,
    pub run_measure: Measure,
}

/// An evaluation whose inputs have been loaded and validated.
struct LoadedEvaluation {
    prepared: PreparedRun,
    spec: report::EvaluationSpec,
    examples: Vec<SuiteExamples>,
    model_digest: Option<String>,
}

/// Runs an evaluation until it finishes, is stopped or fails, reusing the results of earlier
/// attempts. `plan` is called before sampling starts. `events`
/// and `shutdown` work as in [`tina_coordinator::run()`].
///
/// # Errors
/// See [`CoordinatorError`]. Partial results stay in the evaluation directory.
pub async fn evaluate(
    options: EvaluationOptions,
    plan: impl FnOnce(EvaluationPlan),
    events: mpsc::UnboundedSender<RunEvent>,
    mut shutdown: watch::Receiver<StopRequests>,
) -> Result<EvaluationResult, CoordinatorError> {
    let started = Instant::now();
    check(&options)?;
    // Printing the report of a finished evaluation needs no workers, so postpone the GPU check if
    // the evaluation may already be finished.
    let may_be_finished =
        options.config.run_dir().exists() || options.out.as_deref().is_some_and(Path::exists);
    if options.launch && !may_be_finished {
        check_evaluation_gpus(&options.config)?;
    }
    let _ = events.send(RunEvent::Note(format!(
        "opening the model {} (downloaded first if necessary)",
        options.config.model.source
    )));
    let sender = events.clone();
    let note = move |text| drop(sender.send(RunEvent::Note(text)));
    let loaded = run_unless_stopped(&mut shutdown, move || load(options, &note)).await?;
    let mut prepared = loaded.prepared;
    let asked = loaded.spec;
    plan(EvaluationPlan {
        names: asked.names.clone(),
        run_measure: asked.run_measure,
    });

    let begun = prepared.config.run_dir().join(JOURNAL_FILE).exists();
    let run_folder = RunFolder::claim(&prepared.config, begun, false)?;
    prepared.discard_previous = !begun;
    let folder = run_folder.path().to_owned();
    let mut stopped_early = false;
    if adapters_done(&folder, &prepared, loaded.model_digest.as_deref())? < asked.names.len() {
        if prepared.launch {
            check_evaluation_gpus(&prepared.config)?;
            check_backends(&prepared.config, &prepared.text.config, &[])?;
        }
        let done = drive(prepared, run_folder, started, events, shutdown).await?;
        stopped_early = done.stopped_early;
    } else {
        let _ = events.send(RunEvent::Note(format!(
            "this evaluation has been done before; to sample and score it again, delete {}",
            folder.display()
        )));
    }
    let report = report::read(&folder.join(JOURNAL_FILE), &asked)?;
    report::write(&folder, &report)?;
    Ok(EvaluationResult {
        report,
        folder,
        stopped_early,
        examples: loaded.examples,
    })
}

/// Counts the adapters that an earlier attempt has finished. Fails if the directory contains a
/// different evaluation.
fn adapters_done(
    folder: &Path,
    prepared: &PreparedRun,
    model_digest: Option<&str>,
) -> Result<usize, CoordinatorError> {
    let Some(reader) = JournalReader::open(&folder.join(JOURNAL_FILE))? else {
        return Ok(0);
    };
    let mut differences = reader.differences(&prepared.fingerprint, &prepared.data.digest())?;
    if reader
        .model_digest()?
        .zip(model_digest)
        .is_some_and(|(was, is)| was != is)
    {
        differences.push("  the base model's weights".to_owned());
    }
    let earlier = ProgramDigests::from_json(&reader.program_digests()?);
    let programs = ProgramDigests::compute(&prepared.config);
    let edited = programs.changed_since(&earlier);
    differences.extend(edited.map(|file| format!("  the program file {file}")));
    if !differences.is_empty() {
        return Err(CoordinatorError::Other(format!(
            "{} contains another evaluation, with other settings:\n{}\nRestore them to continue it, or use another \
             folder (--out)",
            folder.display(),
            differences.join("\n")
        )));
    }
    Ok(reader.evals()?.len())
}

/// Describes the weights and reward programs that differ from those of the stored evaluation in
/// `folder`. Whoever opens the evaluation reports a damaged journal.
fn changed_content(
    options: &EvaluationOptions,
    folder: &Path,
    model_digest: Option<&str>,
) -> String {
    let Ok(Some(journal)) = JournalReader::open(&folder.join(JOURNAL_FILE)) else {
        return String::new();
    };
    let mut changed = String::new();
    if let (Ok(Some(was)), Some(is)) = (journal.model_digest(), model_digest)
        && was != is
    {
        changed += is;
    }

    let earlier = ProgramDigests::from_json(&journal.program_digests().unwrap_or_default());
    let programs = ProgramDigests::compute(&options.config);
    if programs.changed_since(&earlier).next().is_some() {
        changed += &programs.to_json();
    }
    changed
}

fn check(options: &EvaluationOptions) -> Result<(), CoordinatorError> {
    let (samples, temperature) = (options.samples, options.temperature);
    let (option, message) = if samples == 0 {
        ("samples", "must be 1 or more")
    } else if temperature < 0.0 || !temperature.is_finite() {
        ("temperature", "must be 0 or more")
    } else if samples > 1 && temperature == 0.0 {
        let message = "sampling more than 1 completion per example needs a temperature above 0: greedy completions of one prompt are all the same";
        ("samples", message)
    } else if !(options.top_p > 0.0 && options.top_p <= 1.0) {
        ("top-p", "must be above 0 and at most 1")
    } else if options.max_tokens == 0 {
        ("max-tokens", "must be 1 or more")
    } else if options.limit == Some(0) {
        ("limit", "must be 1 or more")
    } else if options.suites.is_empty() {
        ("suite", "at least one suite is required")
    } else if options.adapters.is_empty() {
        ("adapter", "at least one adapter is required")
    } else {
        return Ok(());
    };
    Err(option_error(option, message))
}

fn find_suites(options: &EvaluationOptions) -> Result<Vec<suites::Suite>, CoordinatorError> {
    let mut found: Vec<suites::Suite> = Vec::new();
    for wanted in &options.suites {
        let suite = suites::find(wanted, options.suite_dir.as_deref(), options.download)?;
        if found.iter().any(|other| other.name == suite.name) {
            return Err(suite_error(
                &suite.name,
                "the suite is listed twice; remove the duplicate",
            ));
        }
        found.push(suite);
    }
    Ok(found)
}

/// Loads and validates everything that doesn't need a worker. This function blocks.
fn load(
    mut options: EvaluationOptions,
    note: &ProgressCallback<'_>,
) -> Result<LoadedEvaluation, CoordinatorError> {
    let found = find_suites(&options)?;
    let subject = Subject::open(&options, note)?;
    options.config = subject.config.clone();
    let (options, run, mut text) = (&options, subject.run.as_ref(), subject.text.clone());
    let lora = LoraConfig::from(&options.config.lora);
    let adapters = adapters::load(&subject.adapters, &lora, &text.config)?;
    let (names, fixed_policies): (Vec<String>, Vec<FixedPolicy>) = adapters.into_iter().unzip();

    let mut problems = Vec::new();
    let (prompts, sizes) = prompts(options, run, &found, &mut text, &mut problems, note)?;
    let mut caveats = caveats::of_templates(options, &subject, &found)?;
    for warning in &caveats {
        note(format!("warning: {warning}"));
    }
    caveats.extend(caveats::of_evaluation(options, &subject, &found, &prompts)?);

    let data = Dataset::to_evaluate(&prompts);
    let counts = sizes.iter().map(|(name, count)| format!("{name} {count}"));
    note(format!(
        "{} examples ({}), {} each, for {}",
        data.held_out_len(),
        counts.collect::<Vec<_>>().join(", "),
        table::completions(options.samples),
        names.join(", "),
    ));
    let max_tokens = fit_into_context(options.max_tokens, &text, &data, note)?;
    let named = names.iter().zip(&fixed_policies);
    let fingerprint = fingerprint(options, max_tokens, named, &sizes);
    let settings = format!("{fingerprint}{}", data.digest());
    let folder = folder(options, &sizes, &settings, subject.model_digest.as_deref());
    let mut config = config(options, max_tokens, &folder, &data);
    config.run.steps = names.len().saturating_sub(1) as u64;
    let config = Arc::new(config);
    let digests = fixed_policies.iter().map(|policy| policy.version.digest);
    let asked = report::EvaluationSpec {
        config: config.clone(),
        prompt: options.prompt,
        names,
        digests: digests.collect(),
        caveats,
        run_measure: run_measure(options, run)?,
        suites: sizes,
        prompts: data.held_out(usize::MAX),
    };
    let prepared = PreparedRun {
        config,
        fingerprint,
        text,
        data,
        sft_schedule: SftSchedule::default(),
        fixed_policies,
        discard_previous: false,
        keep_workers: false,
        saver: None,
        caller: None,
        earlier_programs: ProgramDigests::default(),
        history: tina_coordinator::start::history::RunHistory::default(),
        record: None,
        stop_after: None,
        required_model_digest: subject.required_model_digest,
        launch: options.launch,
    };
    Ok(LoadedEvaluation {
        prepared,
        spec: asked,
        examples: problems,
        model_digest: subject.model_digest,
    })
}

/// Returns the measure of the run's own evaluations, if they have the rewards of this one.
fn run_measure(
    options: &EvaluationOptions,
    run: Option<&Run>,
) -> Result<Measure, CoordinatorError> {
    let Some(journal) = run.and_then(Run::journal) else {
        return Ok(Measure::default());
    };
    let earlier = ProgramDigests::from_json(&journal.program_digests()?);
    let programs = ProgramDigests::compute(&options.config);
    let mut sets = options.run.iter().flat_map(|given| &given.sets);
    let is_overridden = sets.any(|set| set.starts_with("reward") || set.starts_with("eval.reward"));
    if !options.own_rewards
        || is_overridden
        || programs.has_other_eval_program(&earlier, &options.config)
    {
        return Ok(Measure::default());
    }
    Ok(Measure::from_evals(comparable(&journal.evals()?)))
}

/// Lowers the completion limit `wanted` to what the model's context leaves after the longest prompt.
fn fit_into_context(
    wanted: u32,
    text: &TextModel,
    data: &Dataset,
    note: &ProgressCallback<'_>,
) -> Result<u32, CoordinatorError> {
    let room = text.config.max_positions;
    let longest = data.longest_prompt();
    let left = u32::try_from(room.saturating_sub(longest)).unwrap_or(u32::MAX);
    if left == 0 {
        let message = format!(
            "a prompt of {longest} tokens leaves no room for a completion in \
            the model's context of {room} tokens"
        );
        return Err(option_error("suite", &message));
    }
    let max_tokens = wanted.min(left);
    if max_tokens < wanted {
        note(format!(
            "completions end after {max_tokens} tokens instead of {wanted}: the model's context is \
             {room} tokens, and the longest prompt takes {longest}"
        ));
    }
    Ok(max_tokens)
}

/// Returns the prompts of a suite, and also its examples if `keeps_examples` is set.
fn read_suite(
    options: &EvaluationOptions,
    stored_run: Option<&Run>,
    suite: &suites::Suite,
    renderer: &PromptRenderer<'_>,
    note: &ProgressCallback<'_>,
) -> Result<(Vec<Prompt>, Option<SuiteExamples>), CoordinatorError> {
    let (run, name) = (&options.config, suite.name.clone());
    let limit = options.limit.unwrap_or(usize::MAX);
    if let Some(source) = &suite.source {
        let system = match options.prompt {
            PromptStyle::Config => run.data.system_prompt.clone(),
            PromptStyle::Paper => None,
        };
        let problems = suites::read(suite, source, run, options.prompt, limit)?;
        let prompts = problems
            .iter()
            .map(|one| renderer.render_as(one, system.as_deref()));
        let prompts = prompts.collect::<Result<_, _>>()?;
        let problems = problems.into_iter().map(|one| (one, system.clone()));
        let kept = options.keeps_examples.then(|| SuiteExamples {
            name,
            examples: problems.collect(),
            references: Vec::new(),
        });
        return Ok((prompts, kept));
    }
    let dataset = || -> Result<Dataset, CoordinatorError> {
        Ok(match stored_run {
            Some(stored) => stored.dataset(renderer, note)?,
            None => Dataset::read_again(run, renderer, note, None)?,
        })
    };
    let mut prompts = match stored_run {
        Some(stored) => stored.held_out(renderer, note)?,
        None => dataset()?.held_out(limit),
    };
    prompts.truncate(limit);
    let mut kept = None;
    if options.keeps_examples {
        let data = dataset()?;
        let references = data.train().map(|prompt| prompt.reference.clone());
        kept = Some(SuiteExamples {
            name,
            examples: data.examples_of(&prompts, run, renderer)?,
            references: references.collect(),
        });
    }
    Ok((
        prompts.into_iter().map(Arc::unwrap_or_clone).collect(),
        kept,
    ))
}

/// Returns the prompts of all suites, with ids prefixed by the suite name, and the size of each
/// suite. If `keeps_examples` is set, the examples are appended to `problems`.
#[allow(clippy::type_complexity, reason = "two lists that belong together")]
fn prompts(
    options: &EvaluationOptions,
    stored_run: Option<&Run>,
    suites: &[suites::Suite],
    text: &mut TextModel,
    problems: &mut Vec<SuiteExamples>,
    note: &ProgressCallback<'_>,
) -> Result<(Vec<Prompt>, Vec<(String, usize)>), CoordinatorError> {
    let run = &options.config;
    // The paper evaluates with the base model's chat template, whichever one training used.
    let mut for_benchmarks = run.clone();
    if options.prompt == PromptStyle::Paper && text.chat.is_some() {
        for_benchmarks.data.chat_template = None;
    }
    let mut base_text = text.clone();
    let benchmark_renderer = PromptRenderer::new(&for_benchmarks, &mut base_text)?;
    let run_renderer = PromptRenderer::new(run, text)?;
    let (mut all, mut sizes) = (Vec::new(), Vec::new());
    for suite in suites {
        let renderer = match suite.source {
            Some(_) => &benchmark_renderer,
            None => &run_renderer,
        };
        let (rendered, kept) = read_suite(options, stored_run, suite, renderer, note)?;
        problems.extend(kept);
        if rendered.is_empty() {
            let message = "the suite has no examples; for the held-out suite, check data.held_out";
            return Err(suite_error(&suite.name, message));
        }
        let mut add = |name: String, grammar: &dyn Fn(&Prompt) -> String| {
            all.extend(rendered.iter().map(|prompt| Prompt {
                id: format!("{name}/{}", prompt.id),
                grammar: grammar(prompt),
                ..prompt.clone()
            }));
            sizes.push((name, rendered.len()));
        };
        let own_grammar = |prompt: &Prompt| match &*prompt.grammar {
            "" => run.grammar(),
            grammar => grammar.to_owned(),
        };
        // A run that uses constrained decoding is evaluated both with and without the constraint.
        if suite.source.is_none()
            && rendered
                .iter()
                .any(|prompt| !own_grammar(prompt).is_empty())
        {
            add(suite.name.clone(), &own_grammar);
            add(format!("{}{UNCONSTRAINED}", suite.name), &|_| String::new());
        } else {
            if !run.grammar().is_empty() {
                note(format!(
                    "{} is sampled without constrained decoding: sampling.choices, sampling.regex and \
                     sampling.schema only apply to the held-out suite",
                    suite.name
                ));
            }
            add(suite.name.clone(), &|_| String::new());
        }
    }
    Ok((all, sizes))
}

/// Serializes everything that affects the results, except the text of the examples. A different
/// fingerprint means a different evaluation.
fn fingerprint<'a>(
    options: &EvaluationOptions,
    max_tokens: u32,
    adapters: impl Iterator<Item = (&'a String, &'a FixedPolicy)>,
    suites: &[(String, usize)],
) -> String {
    let run = &options.config;
    let adapters = adapters.map(|(name, own)| format!("{name} {}", hex(&own.version.digest)));
    let suites = suites
        .iter()
        .map(|(name, count)| format!("{name}, {count} problems"));
    let all = [
        ("model", Value::from(&*run.model.source)),
        ("dtype", run.model.dtype.as_str().into()),
        ("seed", (run.run.seed as i64).into()),
        ("adapters", adapters.collect::<Vec<_>>().into()),
        ("suites", suites.collect::<Vec<_>>().into()),
        ("prompt", options.prompt.as_str().into()),
        ("samples", options.samples.into()),
        ("temperature", options.temperature.into()),
        ("top_p", options.top_p.into()),
        ("max_tokens", max_tokens.into()),
    ];
    let rewards = run.reward.iter().map(|reward| {
        let keys = reward.entries().into_iter();
        Value::Table(keys.map(|(key, value)| (key.to_owned(), value)).collect())
    });
    let rewards = ("rewards", Value::Array(rewards.collect()));
    // The key is left out by default, so that stored evaluations keep their fingerprints.
    let reasoning = ("require_reasoning", Value::from(true));
    let table: Table = all
        .into_iter()
        .chain(options.own_rewards.then_some(rewards))
        .chain(run.data.require_reasoning.then_some(reasoning))
        .map(|(key, value)| (key.to_owned(), value))
        .collect();
    table.to_string()
}

/// Returns the evaluation's directory. By default it is named after the suites and a hash of
/// `settings`, so that repeating the command finds it.
fn folder(
    options: &EvaluationOptions,
    suites: &[(String, usize)],
    settings: &str,
    model_digest: Option<&str>,
) -> PathBuf {
    if let Some(out) = &options.out {
        return out.clone();
    }
    let names: Vec<&str> = suites.iter().map(|(name, _)| name.as_str()).collect();
    let plain = |c: char| match c {
        '+' | '-' | '_' | '.' => c,
        c if c.is_alphanumeric() => c,
        _ => '-',
    };
    let names: String = names
        .join("+")
        .chars()
        .take(NAME_LENGTH)
        .map(plain)
        .collect();
    let folder_for = |settings: &str| {
        let hash = hex(&sha256(settings.as_bytes())[..4]);
        let name = format!("{names}-k{}-{hash}", options.samples);
        options.config.run_dir().join(EVALUATIONS).join(name)
    };
    let usual = folder_for(settings);
    // The settings have the locations of the model and of programs, whose files may have changed since.
    let changed = changed_content(options, &usual, model_digest);
    folder_for(&format!("{settings}{changed}"))
}

/// Returns the run's config with the evaluation's directory, sampling parameters and verifier.
fn config(
    options: &EvaluationOptions,
    max_tokens: u32,
    folder: &Path,
    data: &Dataset,
) -> RunConfig {
    let mut config = options.config.clone();
    let text = |part: Option<&Path>| part.map_or_else(String::new, |p| p.display().to_string());
    config.run.dir = text(folder.parent());
    config.run.name = text(folder.file_name().map(Path::new));
    // The time and cost limits apply to training only.
    (config.run.max_hours, config.cost.budget_usd) = (None, None);

    config.sampling.max_tokens = Some(max_tokens);
    // Each prompt carries its own grammar, so clear the global constraints.
    config.sampling.choices.clear();
    (config.sampling.regex, config.sampling.schema) = (None, None);
    config.sampling.top_k = 0;
    config.sampling.min_p = 0.0;
    let eval = &mut config.eval;
    eval.problems = Some(data.held_out(usize::MAX).len());
    eval.samples = options.samples;
    eval.temperature = options.temperature;
    eval.top_p = Some(options.top_p);
    eval.max_tokens = Some(max_tokens);
    (eval.before, eval.after, eval.every) = (true, true, 1);
    if options.own_rewards {
        return config;
    }
    config.environment.command.clear();
    config.data.task = None;
    let judge = Reward::from(RewardKind::Accuracy(Accuracy {
        judge: None,
        after: Vec::new(),
        compat: None,
    }));
    eval.reward = Some(judge.name.clone());
    config.reward = vec![judge];
    config
}
