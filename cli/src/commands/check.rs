//! `tina check`: prints the resolved config with the origin of each key, or all of its errors. It
//! also prints the run's GPU memory, time and disk use, as [`tina_eval::resources`] estimates them.

use std::path::{Path, PathBuf};

use tina_config::{RunConfig, overrides_with_devices};
use tina_data::suites::SuiteFinder;
use tina_eval::resources::{
    AssumedLengths, DiskUse, GpuForecast, GpuKind, GpuRun, LayoutComparison, assumed_distribution,
    gpus,
};
use tina_model::{
    BackendNeeds, Device, DeviceName, FallbackReason, ModelConfig, ModelError, TorchFallback,
    gpu_plan::{CONTEXT, PeakMemory},
};
use tina_prepare::{Fallbacks, LocalDevices, StartFrom, explain_config, resolve_settings};
use tina_results::{advice::notes::percent, words};
use tina_scoring::python::inspection::check_functions;

use crate::{Failure, block_on, cpu_threads};

/// The size of the square matrices in the GPU benchmark, large enough to saturate a big GPU.
const BENCHMARK_MATRIX_SIZE: usize = 4096;

/// Validate a config without running it: print all resolved values, or all errors
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Config file of the run
    #[arg(required_unless_present = "keys")]
    config: Option<PathBuf>,
    /// Override a config key: section.key=value, e.g. learner.lr=1e-5 or reward.0.weight=2
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Devices of the run: cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps, or several, such as cuda:0,cuda:1.
    /// Sets learner.device and rollout.workers, and for several GPUs learner.ranks
    #[arg(long = "device", value_name = "DEVICE", value_delimiter = ',')]
    devices: Vec<DeviceName>,
    /// Print only the resolved config, as one JSON object
    #[arg(long, conflicts_with_all = ["keys", "gpu", "prompt_tokens", "completion_tokens"])]
    json: bool,
    /// Print the reference of all config keys instead, with defaults, units and descriptions
    /// (Markdown)
    #[arg(long, conflicts_with = "config")]
    keys: bool,
    /// With --keys: print only the keys whose name or description contains this text
    #[arg(long, value_name = "TEXT", requires = "keys")]
    find: Option<String>,
    /// Estimate the run's memory, time and cost on this kind of GPU instead: a name such as "RTX
    /// 3060" or H100, or a size such as 12GB. Without KIND, this machine's GPU is benchmarked
    #[arg(long, value_name = "KIND", num_args = 0..=1)]
    gpu: Option<Option<GpuKind>>,
    /// Number of GPUs for which --gpu compares layouts of the learner and the workers [default: as
    /// many as the config uses]
    #[arg(long, value_name = "N", requires = "gpu", value_parser = clap::value_parser!(u32).range(1..=64))]
    cards: Option<u32>,
    /// Prompt length that the estimates assume, in tokens
    #[arg(long, default_value_t = 200)]
    prompt_tokens: usize,
    /// Completion length that the estimates assume, in tokens. For time it is the median [default:
    /// sampling.max_tokens, and for time 70 % of that]
    #[arg(long)]
    completion_tokens: Option<usize>,
}

impl Args {
    fn overrides(&self) -> Vec<String> {
        overrides_with_devices(&self.devices, &self.sets)
    }

    fn resolve(&self, path: &Path) -> Result<RunConfig, Failure> {
        Ok(resolve_settings(path, &self.overrides(), StartFrom::Scratch, |_| ())?.config)
    }

    fn gpu_run(&self, config: RunConfig) -> Result<GpuRun, Failure> {
        let longest = config.max_tokens() as usize;
        let lengths = AssumedLengths {
            prompt: self.prompt_tokens,
            completion: self.completion_tokens.unwrap_or(longest),
        };
        let distribution = assumed_distribution(&config, self.completion_tokens);
        Ok(GpuRun::open(config, lengths, distribution)?)
    }
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    match (&args.config, args.gpu) {
        (Some(path), Some(kind)) => print_forecast(path, kind.map_or_else(this_gpu, Ok)?, args)?,
        (Some(path), None) if args.json => {
            let config = args.resolve(path)?;
            check_reward_functions(&config)?;
            warn_of_settings(&config);
            match open_and_warn(&config) {
                Ok(model) => drop(report_backends(&config, &model)),
                Err(error) => eprintln!("warning: the model can't be checked: {error}"),
            }
            println!("{}", serde_json::json!({"config": config.to_table()}));
        }
        (Some(path), None) => {
            let explained = explain_config(path, &args.overrides())?;
            let mut config = args.resolve(path)?;
            check_reward_functions(&config)?;
            print!("{explained}");
            if config.learner.lr.is_none() || config.sampling.max_tokens.is_none() {
                println!(
                    "\n# The learning rates and sampling.max_tokens, if unset, are derived from the model and the \
                     dataset; `tina data` shows them."
                );
            }
            if config.data.pass_rate.is_some() {
                println!(
                    "\n# data.pass_rate: before step 1, the base model is sampled a few times on every \
                     training example, unless an earlier run cached the pass rates."
                );
            }
            warn_of_settings(&config);
            match open_and_warn(&config) {
                Ok(model) => {
                    print_disk_use(&config, &model, args);
                    config = report_backends(&config, &model).apply(&config);
                }
                Err(error) => {
                    let reason = error.to_string().replace('\n', " ");
                    println!("\n# Disk use can't be estimated: {reason}");
                }
            }
            if !gpus(&config).is_empty() {
                let found = memory(config, args);
                let unknown = |error| format!("# GPU memory can't be estimated: {error}");
                println!("\n{}", found.unwrap_or_else(unknown));
            }
        }
        (None, _) => match args.find.as_deref().map(RunConfig::find_keys) {
            Some(found) if found.is_empty() => {
                return Err(
                    "no config key matches this text; `tina check --keys` lists all keys".into(),
                );
            }
            Some(found) => print!("{found}"),
            None => print!("{}", RunConfig::reference()),
        },
    }
    Ok(())
}

/// Imports the files of `python` rewards.
fn check_reward_functions(config: &RunConfig) -> Result<(), Failure> {
    let findings = block_on(async { Ok(check_functions(config).await) })?;
    for warning in findings.warnings {
        eprintln!("warning: {warning}");
    }
    if findings.errors.is_empty() {
        return Ok(());
    }
    Err(findings.errors.join("\n").into())
}

fn warn_of_settings(config: &RunConfig) {
    if let Some(warning) = tina_trackers::missing_tracker_warning(config) {
        eprintln!("warning: {warning}");
    }
    for warning in cpu_threads::warnings(config) {
        eprintln!("warning: {warning}");
    }
    if let Some(warning) = config.nccl_warning() {
        eprintln!("warning: {warning}");
    }
    if let Some(warning) = config.kl_penalty_warning() {
        eprintln!("warning: {warning}");
    }
}

/// Returns the model's shape, and warns of a chat template or reasoning format that doesn't fit it.
fn open_and_warn(config: &RunConfig) -> Result<ModelConfig, Failure> {
    let model = tina_model::open_text(&config.model.source.parse()?)?;
    let warnings = tina_data::model_fit_warnings(config, &model);
    for warning in warnings.unwrap_or_else(|error| vec![error.to_string()]) {
        eprintln!("warning: {warning}");
    }
    if !config.eval.suites.is_empty() {
        match SuiteFinder::for_training(config).find_all(&config.eval.suites) {
            Ok(_) => eprintln!(
                "note: the estimates don't include eval.suites, whose files aren't read here"
            ),
            Err(error) => eprintln!("warning: {error}"),
        }
    }
    Ok(model.config)
}

/// Says which GPUs of this machine would need PyTorch. The config may be meant for another machine, so
/// an obstacle is only a warning.
fn report_backends(config: &RunConfig, model: &ModelConfig) -> Fallbacks {
    match LocalDevices::for_training(config).choose_backends(model, None) {
        Ok(fallbacks) => {
            if let Some(note) = fallbacks.note() {
                eprintln!("note: {note}. There is no estimate of PyTorch's memory");
            }
            fallbacks
        }
        Err(error) => {
            eprintln!("warning: on this machine, {error}");
            Fallbacks::default()
        }
    }
}

fn print_disk_use(config: &RunConfig, model: &ModelConfig, args: &Args) {
    let longest = if config.has_environment() {
        config.environment.max_tokens
    } else {
        config.max_tokens()
    };
    let lengths = AssumedLengths {
        prompt: args.prompt_tokens,
        completion: args.completion_tokens.unwrap_or(longest as usize),
    };

    let disk = DiskUse::new(config, model, lengths);
    println!("\n{}", disk.describe(config));
    if let Some(warning) = disk.warning(config) {
        eprintln!("warning: {warning}");
    }
}

/// Describes the run's GPU memory use as TOML comments. If the config uses a GPU that this machine
/// doesn't have, an estimate is given for each common GPU memory size.
fn memory(config: RunConfig, args: &Args) -> Result<String, Failure> {
    let run = args.gpu_run(config)?;
    let mut lines = Vec::new();
    for device in gpus(&run.config) {
        let found = match Device::open(device).ok().and_then(|gpu| gpu_bytes(&gpu)) {
            Some(bytes) => format!("{device}  {}", run.describe_fit(device, bytes)?),
            None => run.table(device)?,
        };
        lines.extend(found.lines().map(|line| format!("# {line}")));
    }
    Ok(lines.join("\n"))
}

/// Returns the GPU memory that would be available to a run on this machine.
fn gpu_bytes(device: &Device) -> Option<f64> {
    match device {
        // Add back the memory of this process's CUDA context, which is freed before the run starts.
        Device::Cuda(gpu) => Some((gpu.free_bytes()? + CONTEXT) as f64),
        Device::Cpu | Device::Torch(_) => None,
    }
}

fn this_gpu() -> Result<GpuKind, Failure> {
    let name = DeviceName::Cuda(0);
    if let Some(fallback) =
        TorchFallback::choose(name, &BackendNeeds::default()).map_err(ModelError::from)?
    {
        let remedy =
            "The forecast is only for Tina's own kernels; `tina doctor --full` measures this GPU";
        return Err(format!("{fallback}. {remedy}").into());
    }
    let device = Device::open(name)?;
    let Device::Cuda(gpu) = &device else {
        return Err("no GPU found".into());
    };
    Ok(GpuKind {
        name: Some("this machine's"),
        memory: gpu_bytes(&device).unwrap_or_default(),
        speed: Some(gpu.measure(BENCHMARK_MATRIX_SIZE)?),
    })
}

fn print_forecast(path: &Path, kind: GpuKind, args: &Args) -> Result<(), Failure> {
    let mut config = args.resolve(path)?;
    let model = open_and_warn(&config)?;
    if let Some(reason) = FallbackReason::for_model(&model) {
        return Err(format!(
            "{reason}. A run on `cuda:N` uses PyTorch, for which there is no forecast"
        )
        .into());
    }
    let given = config.clone();
    // The forecast is for Tina's own kernels. A role that doesn't use them is put on the first GPU.
    let on_gpu = |device: DeviceName| DeviceName::Cuda(device.native_gpu().unwrap_or(0));
    config.learner.device = on_gpu(config.learner.device);
    for worker in &mut config.rollout.workers {
        worker.device = on_gpu(worker.device);
    }
    let opened = args.gpu_run(config)?;
    let bytes = kind.memory as usize;
    let run = opened.with_resolved_dtype(bytes);
    let name = match kind.name {
        Some(name) => name.to_owned(),
        None => format!("{:.0} GB", kind.memory / 1e9),
    };
    println!(
        "Estimate for GPUs like {name}, with prompts of {} and completions of {} tokens (not verified on a GPU):",
        run.lengths.prompt, run.lengths.completion
    );
    let devices = gpus(&run.config);
    for &device in &devices {
        println!("{device}   {}", run.describe_fit(device, kind.memory)?);
        if let Some(peak) = run.peak_memory(device, bytes)? {
            print_peak_memory(peak);
        }
    }
    let Some(speed) = kind.speed else {
        if args.cards.is_some() {
            return Err(
                "--cards needs the GPU's speed: give --gpu its name instead of its size".into(),
            );
        }
        return Ok(());
    };
    let lengths = run.distribution;
    println!(
        "lengths  for time, assumed to be log-normal with a median of {:.0} tokens (--completion-tokens) and \
         sigma {}; {} are truncated at {}",
        lengths.median,
        lengths.sigma,
        percent(lengths.truncated_share()),
        lengths.limit
    );
    if let Some(estimate) = run.forecast(bytes, speed)? {
        print_time_and_cost(&run.config, &estimate);
    }

    let cards = args.cards.unwrap_or(devices.len() as u32);
    let mut as_given = opened;
    as_given.config = given;
    let comparison = LayoutComparison::new(&as_given, cards, bytes, speed)?;
    let noun = if cards == 1 { "GPU" } else { "GPUs" };
    println!("\nLayouts for {cards} {noun}:\n{}", comparison.to_text());
    Ok(())
}

fn print_peak_memory(peak: PeakMemory) {
    let [total, fixed, training, kv_cache] =
        [peak.total, peak.fixed, peak.training, peak.kv_cache].map(|bytes| bytes as f64 / 1e9);
    println!(
        "         peak memory {total:.1} GB: {fixed:.1} for weights and buffers, and up to {training:.1} for \
         training and {kv_cache:.1} for the KV cache"
    );
}

fn print_time_and_cost(config: &RunConfig, estimate: &GpuForecast) {
    let forecast = &estimate.forecast;
    let overlap = if config.algorithm.max_staleness > 0 {
        " (during sampling)"
    } else {
        ""
    };
    println!(
        "per step {:.2} s: sampling {:.2}, training {:.2}, host {:.2}{overlap}",
        forecast.step, forecast.sampling, forecast.training, estimate.host
    );
    if forecast.is_limited_by_kv_cache {
        println!(
            "         samples wait for room in the KV cache, so more memory would shorten a step"
        );
    }
    let steps = config.run.steps;
    let seconds = steps as f64 * forecast.step;
    let price = match config.cost.usd_per_hour {
        0.0 => "no price (set cost.usd_per_hour)".to_owned(),
        hourly => words::dollars(hourly * seconds / 3600.0),
    };
    println!(
        "total    {} in {}, {price}; excluding evaluations and data.pass_rate",
        words::steps(steps),
        words::clock(seconds)
    );
}
