//! `tina eval`: evaluates adapters on benchmarks or held-out examples, with confidence intervals.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use tina_base::{device::DeviceName, shell, threads};
use tina_config::{AdapterName, PromptStyle, RunConfig, overrides_with_devices};
use tina_data::{
    suites::{HELD_OUT, names_benchmark},
    synthetic::Price,
};
use tina_eval::{
    COMPLETIONS_FILE, EvaluationOptions, EvaluationResult, FLIPPED_FILE, RunArgument,
    baseline::{self, Baseline, BaselineOptions, SuiteComparison},
    evaluate, forecast,
};
use tina_forecast::GpuKind;
use tina_prepare::load_config;
use tina_run::open::{BASE, Overrides, Run};

use super::{check, data::print_note};
use crate::{
    Failure,
    arguments::{self, UsageError},
    cpu_threads, invocation,
    shutdown::{self, Stopped},
    terminal::run_display::RunDisplay,
};

/// How examples are turned into prompts.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum PromptFormat {
    /// The Tina paper's user message, without a system message
    Paper,
    /// The prompt template of the run's config
    Config,
}

impl From<PromptFormat> for PromptStyle {
    fn from(format: PromptFormat) -> Self {
        match format {
            PromptFormat::Paper => Self::Paper,
            PromptFormat::Config => Self::Config,
        }
    }
}

/// Evaluate adapters on benchmarks or held-out data: pass@1 and pass@k with 95 % confidence
/// intervals
///
/// Given a run's folder, it defaults to the run's held-out examples and evaluation settings. Given
/// a config, it defaults to the evaluation settings of the Tina paper.
///
/// Completions are sampled on the workers of the config (rollout.workers); nothing is trained. After an
/// interruption, the same command continues where it stopped. The report is printed, and saved in
/// runs/NAME/evals/ID as report.json and report.md. That folder also gets each completion with its scores
/// (completions.jsonl), and the examples on which an adapter differs from the first one (flipped.jsonl).
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Suites: aime24, aime25, amc23, math500, minerva, gpqa, gsm8k, held-out (the run's held-out examples), or \
a .jsonl or .parquet file.
Adapters: base (the model without an adapter), a step of the run, best, latest, another run's as RUN@NAME, or a folder in PEFT's format.")]
pub(crate) struct Args {
    /// Run, e.g. runs/NAME to compare its best adapter with the base model, NAME@latest or NAME@15; or a
    /// config file that sets the model, the LoRA shape, the workers and the seed
    #[arg(value_name = "RUN|CONFIG")]
    config: PathBuf,
    /// Evaluation suites, separated by commas [default: held-out]
    #[arg(long = "suite", value_name = "NAME|FILE", value_delimiter = ',')]
    suites: Vec<String>,
    /// Adapters, separated by commas; the first is the baseline that the others are compared with [default: base,
    /// and the run's best if it has one]
    #[arg(long = "adapter", value_name = "NAME|DIR", value_delimiter = ',')]
    adapters: Vec<String>,
    /// New location of the run's base model, if it was moved after training
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    /// Completions per example [default: eval.samples of a run, 1 for a config]
    #[arg(long, value_name = "K")]
    samples: Option<u32>,
    /// Sampling temperature; 0: greedy [default: eval.temperature of a run, 0.6 for a config]
    #[arg(long, value_name = "T")]
    temperature: Option<f64>,
    /// Nucleus sampling: keep the most likely tokens up to this cumulative probability [default:
    /// eval.top_p of a run, 0.95 for a config]
    #[arg(long, value_name = "P")]
    top_p: Option<f64>,
    /// Maximum length of a completion; capped by the model's context length [default:
    /// eval.max_tokens of a run, 32768 for a config]
    #[arg(long, value_name = "TOKENS")]
    max_tokens: Option<u32>,
    /// Prompt format; held-out examples always use the run's format [default: eval.suite_prompt,
    /// else paper for a config or a named benchmark, and config for a run's other files]
    #[arg(long, value_enum)]
    prompt: Option<PromptFormat>,
    /// Folder with suites as NAME.jsonl or NAME.parquet [default: eval.suite_dir]
    #[arg(long, value_name = "DIR")]
    suite_dir: Option<PathBuf>,
    /// Download missing suites from the Hugging Face hub
    #[arg(long)]
    download: bool,
    /// Use only the first N examples of each suite
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// Folder for the evaluation's files [default: evals/ID in the run's folder]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Batch inference: write only completions.jsonl, without running any reward. Rows need no reference answer
    /// [default adapter: only the run's best]
    #[arg(long, conflicts_with = "against")]
    no_score: bool,
    /// Don't launch workers; start them yourself with tina rollout-worker
    #[arg(long)]
    no_launch: bool,
    /// Override a config key: section.key=value
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Sample on these devices: cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps, or several, such as cuda:0,cuda:1.
    /// Sets learner.device and rollout.workers, and for several GPUs learner.ranks
    #[arg(long = "device", value_name = "DEVICE", value_delimiter = ',')]
    devices: Vec<DeviceName>,
    /// Print only the report, as one JSON object
    #[arg(long)]
    json: bool,
    /// Only estimate the time and cost on this kind of GPU, such as L40S or H100. The adapters needn't exist yet
    #[arg(long, value_name = "KIND", conflicts_with = "against")]
    gpu: Option<GpuKind>,
    /// Median completion length for --gpu, in tokens [default: 70 % of sampling.max_tokens]
    #[arg(long, value_name = "TOKENS", requires = "gpu")]
    completion_tokens: Option<usize>,
    #[command(flatten)]
    against: AgainstArgs,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Comparison with another model")]
struct AgainstArgs {
    /// URL of an OpenAI-compatible API whose model is evaluated on the same examples
    #[arg(long, value_name = "URL")]
    against: Option<String>,
    /// Model name, if the API serves several
    #[arg(long, value_name = "NAME", requires = "against")]
    against_model: Option<String>,
    /// Environment variable that holds the API key
    #[arg(long, value_name = "VARIABLE", requires = "against")]
    against_key_env: Option<String>,
    /// Price in dollars per million input and output tokens, e.g. 0.15,0.6
    #[arg(long, value_name = "INPUT,OUTPUT", requires = "against")]
    against_price: Option<Price>,
    /// Token limit of its replies, including any reasoning [default: that of the adapters, and at
    /// least 2048]
    #[arg(long, value_name = "N", requires = "against", value_parser = clap::value_parser!(u32).range(1..))]
    against_max_tokens: Option<u32>,
}

impl AgainstArgs {
    fn options(&self) -> Option<BaselineOptions> {
        Some(BaselineOptions {
            url: self.against.clone()?,
            model: self.against_model.clone(),
            key_env: self.against_key_env.clone(),
            price: self.against_price,
            max_tokens: self.against_max_tokens,
        })
    }
}

/// Returns the config of the argument, and the run if the argument is one.
fn load(args: &Args, folder: PathBuf) -> Result<(RunConfig, Option<RunArgument>), Failure> {
    let sets = overrides_with_devices(&args.devices, &args.sets);
    let model = args.model.clone();
    if !Run::exists(&folder) && !args.config.is_dir() {
        if model.is_some() {
            return Err(arguments::MODEL_NEEDS_RUN.into());
        }
        return Ok((load_config(&args.config, &sets)?, None));
    }
    let overrides = Overrides {
        model: model.as_deref(),
        sets: &sets,
    };
    let config = Run::open(&folder, overrides)?.config().clone();
    Ok((
        config,
        Some(RunArgument {
            folder,
            model,
            sets,
        }),
    ))
}

/// `named` is the adapter of `RUN@ADAPTER`.
fn default_adapters(config: &RunConfig, named: Option<AdapterName>) -> Vec<String> {
    let mut adapters = vec![BASE.to_owned()];
    if let Some(name) = named {
        adapters.push(name.to_string());
        adapters.dedup();
        return adapters;
    }

    // If a copy of the run has lost the link `best`, the evaluation says so.
    let saved = std::fs::read_dir(config.run_dir().join("adapters"));
    let mut saved = saved.into_iter().flatten().flatten();
    if saved.any(|entry| entry.path().join(tina_model::ADAPTER_WEIGHTS).exists()) {
        adapters.push(AdapterName::DEFAULT.to_string());
    }
    adapters
}

fn chosen_adapters(args: &Args, config: &RunConfig, named: Option<AdapterName>) -> Vec<String> {
    if !args.adapters.is_empty() {
        return args.adapters.clone();
    }
    let mut adapters = default_adapters(config, named);
    if args.no_score {
        // Without scores there is nothing to compare with the base model.
        adapters.drain(..adapters.len() - 1);
    }
    adapters
}

fn options(args: &Args) -> Result<EvaluationOptions, Failure> {
    let reference = arguments::reference(&args.config, None)?;
    if reference.adapter.is_some() && !args.adapters.is_empty() {
        return Err(UsageError::two_adapters(&args.config).into());
    }
    let (config, run) = load(args, reference.path)?;

    let mut suites = args.suites.clone();
    if suites.is_empty() {
        suites.push(HELD_OUT.to_owned());
    }
    let adapters = chosen_adapters(args, &config, reference.adapter);

    // A config defaults to the settings of the Tina paper, which don't suit the examples of a task that
    // has its own metrics, nor batch inference.
    let has_own_examples = !suites.iter().all(|suite| names_benchmark(suite));
    let has_own_metrics = config.data.task.is_some_and(|task| task.has_own_metrics());
    let is_run = run.is_some() || (has_own_metrics || args.no_score) && has_own_examples;
    let mut samples = 1;
    let mut temperature = 0.6;
    let mut top_p = 0.95;
    let mut max_tokens = 32_768;
    if is_run {
        samples = config.eval.samples;
        temperature = config.eval.temperature;
        top_p = config.eval.top_p.unwrap_or(config.sampling.top_p);
        max_tokens = config.eval_max_tokens();
    } else if let Some(set) = args.sets.iter().find(|set| needs_run(set)) {
        eprintln!(
            "warning: --set {set} has no effect, because a config is evaluated with the paper's settings and \
             verifier; give the run's folder to use its own"
        );
    }

    let own_rewards = is_run && has_own_examples;
    let chosen_prompt = args.prompt.map(Into::into).or(config.eval.suite_prompt);
    let usual_prompt = if own_rewards {
        PromptStyle::Config
    } else {
        PromptStyle::Paper
    };
    let configured_dir = config.eval.suite_dir.as_ref().map(PathBuf::from);
    Ok(EvaluationOptions {
        launch: !args.no_launch && config.cluster.launch,
        run,
        config,
        suites,
        own_rewards,
        is_scored: !args.no_score,
        suite_dir: args.suite_dir.clone().or(configured_dir),
        download: args.download,
        adapters,
        announce: print_note,
        samples: args.samples.unwrap_or(samples),
        temperature: args.temperature.unwrap_or(temperature),
        top_p: args.top_p.unwrap_or(top_p),
        max_tokens: args.max_tokens.unwrap_or(max_tokens),
        prompt: chosen_prompt.unwrap_or(usual_prompt),
        benchmark_prompt: chosen_prompt.unwrap_or(PromptStyle::Paper),
        limit: args.limit,
        out: args.out.clone(),
        keeps_examples: false,
    })
}

/// Whether an override only applies to the evaluation of a run.
fn needs_run(set: &str) -> bool {
    set.starts_with("eval.") && !set.starts_with("eval.suite_") || set.starts_with("reward")
}

/// Evaluates the remote model given by `--against`. A shutdown signal cancels the evaluation.
async fn evaluate_baseline(
    baseline: Baseline,
    evaluated: EvaluationResult,
) -> Result<Vec<SuiteComparison>, Failure> {
    eprintln!("evaluating the remote model (--against)");
    let task = threads::run_blocking(move || baseline.evaluate(&evaluated, &print_note));
    tokio::select! {
        results = task => Ok(results??),
        () = shutdown::requested(None) => Err(Stopped.into()),
    }
}

async fn print_forecast(
    args: &Args,
    options: EvaluationOptions,
    gpu: GpuKind,
) -> Result<(), Failure> {
    let median = args.completion_tokens;
    let task = threads::run_blocking(move || {
        forecast(options, gpu, median, &print_note).map_err(Box::new)
    });
    let estimate = task.await??;
    if args.json {
        println!("{}", serde_json::json!({ "estimate": estimate }));
    } else {
        println!("{}", check::text::evaluation(&estimate));
    }
    Ok(())
}

fn print_report(evaluated: &EvaluationResult) {
    println!("\n{}", evaluated.report.markdown());
    let folder = shell::short_path(&evaluated.folder);
    for (label, name) in [
        ("Completions", COMPLETIONS_FILE),
        ("Flipped examples", FLIPPED_FILE),
    ] {
        if evaluated.folder.join(name).exists() {
            println!("{label}: {}", folder.join(name).display());
        }
    }
    println!("Report: {}/report.md", folder.display());
}

fn print_completions_file(args: &Args, evaluated: &EvaluationResult) {
    let file = shell::short_path(&evaluated.folder).join(COMPLETIONS_FILE);
    if args.json {
        println!(
            "{}",
            serde_json::json!({ "completions": file.to_string_lossy() })
        );
    } else {
        println!("Completions: {}", file.display());
    }
}

async fn print_results(
    args: &Args,
    evaluated: &EvaluationResult,
    baseline: Option<Baseline>,
) -> Result<(), Failure> {
    if !args.json {
        print_report(evaluated);
    }
    let mut json = serde_json::to_value(&evaluated.report)?;
    if let Some(baseline) = baseline
        && !evaluated.stopped_early
    {
        let results = evaluate_baseline(baseline, evaluated.clone()).await?;
        if !args.json {
            println!("\n{}", baseline::table(&evaluated.report, &results));
        }
        json["against"] = serde_json::to_value(results)?;
    }
    if args.json {
        println!("{json}");
    }
    Ok(())
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let mut options = options(args)?;
    if let Some(gpu) = args.gpu {
        return print_forecast(args, options, gpu).await;
    }
    let remote = args.against.options();
    let baseline = remote
        .map(|remote| Baseline::new(&remote, &options))
        .transpose()?;
    options.keeps_examples = baseline.is_some();

    let planned = Arc::new(OnceLock::new());
    let view = RunDisplay::for_evaluation(args.json, planned.clone(), options.launch);
    cpu_threads::follow(&options.config);
    if !options.launch {
        cpu_threads::warn_of_manual_processes(&options.config);
    }
    let plan = |plan| drop(planned.set(plan));
    let evaluated = view.during(|events, stops| evaluate(options, plan, events, stops));
    let evaluated = match evaluated.await {
        Err(error) if error.is_stop() => {
            eprintln!("{error}");
            return Err(Stopped.into());
        }
        outcome => outcome?,
    };

    if args.no_score {
        print_completions_file(args, &evaluated);
    } else {
        print_results(args, &evaluated, baseline).await?;
    }
    if evaluated.stopped_early {
        eprintln!(
            "Stopped early. Continue with: {}",
            invocation::same_command()
        );
        return Err(Stopped.into());
    }
    Ok(())
}
