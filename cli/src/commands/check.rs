//! `tina check`: prints the resolved config with the origin of each key, or why `tina up` would refuse
//! it. It also prints the run's GPU memory, time and disk use, as [`tina_forecast`] estimates them.

mod checks;
mod gpu;
pub(super) mod text;

use std::path::{Path, PathBuf};

use serde_json::json;
use tina_config::{RunConfig, overrides_with_devices};
use tina_forecast::{AssumedLengths, DiskUse, GpuKind};
use tina_model::DeviceName;
use tina_prepare::{Inspection, PromptLengths, StartFrom, explain_config, resolve_settings};

use self::checks::{Checked, Target};
use crate::{Failure, arguments::UsageError};

/// The prompt length that is assumed if the dataset isn't on this machine.
const ASSUMED_PROMPT_TOKENS: usize = 200;

/// Validate a config without running it: print all resolved values, or all errors
///
/// This makes the checks of `tina up`, with the dataset and the model's tokenizer, but not its weights. What only
/// this machine lacks, such as a file or a GPU, is a warning. With --gpu, the exit status is also 1 if the run doesn't fit.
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
    /// Print one JSON object, with the resolved config and the estimate of --gpu
    #[arg(long, conflicts_with = "keys")]
    json: bool,
    /// Print the reference of all config keys instead, with defaults, units and descriptions
    /// (Markdown)
    #[arg(long, conflicts_with = "config")]
    keys: bool,
    /// With --keys: print only the keys whose name or description contains this text
    #[arg(long, value_name = "TEXT", requires = "keys")]
    find: Option<String>,
    /// Estimate the run's memory, time and cost on this kind of GPU instead: a name such as "RTX
    /// 3060", H100 or "H100 PCIe", or a size such as 12GB. Without KIND, this machine's GPU is benchmarked
    #[arg(long, value_name = "KIND", num_args = 0..=1)]
    gpu: Option<Option<GpuKind>>,
    /// Number of GPUs for which --gpu compares layouts of the learner and the workers [default: as
    /// many as the config uses]
    #[arg(long, value_name = "N", requires = "gpu", value_parser = clap::value_parser!(u32).range(1..=64))]
    cards: Option<u32>,
    /// Mean prompt length, in tokens. Memory is planned for this or the dataset's longest prompt, whichever is
    /// longer [default: that of the dataset, or 200 without it]
    #[arg(long)]
    prompt_tokens: Option<usize>,
    /// Median completion length, in tokens, for the estimates of time and disk use. Memory is always planned for
    /// sampling.max_tokens [default: 70 % of sampling.max_tokens for time, and all of it for disk use]
    #[arg(long)]
    completion_tokens: Option<usize>,
}

impl Args {
    fn overrides(&self) -> Vec<String> {
        overrides_with_devices(&self.devices, &self.sets)
    }

    fn prompt_lengths(&self, inspection: &Inspection) -> PromptLengths {
        match (self.prompt_tokens, inspection.prompt_lengths()) {
            (None, Some(found)) => found,
            (given, found) => {
                let mean = given.unwrap_or(ASSUMED_PROMPT_TOKENS);
                let longest = found.map_or(mean, |found| found.longest.max(mean));
                PromptLengths { mean, longest }
            }
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let Some(path) = &args.config else {
        return print_keys(args.find.as_deref());
    };
    if args.cards.is_some() && args.gpu.flatten().is_some_and(|kind| kind.speed.is_none()) {
        let problem = "--cards needs the GPU's speed: give --gpu its name instead of its size";
        return Err(UsageError(problem.to_owned()).into());
    }
    let config = resolve_settings(path, &args.overrides(), StartFrom::Scratch, |_| ())?.config;

    if let Some(kind) = args.gpu {
        let kind = kind.map_or_else(gpu::measure_local, Ok)?;
        let checked = Checked::new(config, path, Target::KindOfGpu)?;
        return gpu::print_estimate(&checked, kind, args);
    }
    let checked = Checked::new(config, path, Target::ThisMachine)?;
    if args.json {
        print_json(&to_json(&checked));
        return Ok(());
    }
    print_config(&checked, path, args)
}

fn print_keys(wanted: Option<&str>) -> Result<(), Failure> {
    let keys = wanted.map_or_else(RunConfig::reference, RunConfig::find_keys);
    if keys.is_empty() {
        return Err("no config key matches this text; `tina check --keys` lists all keys".into());
    }
    print!("{keys}");
    Ok(())
}

fn print_json(json: &serde_json::Value) {
    println!("{}", tina_base::without_passwords(&json.to_string()));
}

fn to_json(checked: &Checked) -> serde_json::Value {
    json!({"config": checked.config.to_table(), "obstacles": checked.obstacles})
}

/// Prints the config as TOML, with the estimates as comments.
fn print_config(checked: &Checked, path: &Path, args: &Args) -> Result<(), Failure> {
    print!("{}", explain_config(path, &args.overrides())?);
    let config = &checked.config;
    let derived = checked.inspection.as_ref().map(|found| &found.derived);
    if let Some(derived) = derived.filter(|derived| !derived.is_empty()) {
        let keys = derived.join(", ");
        println!("\n# Derived from the model and the dataset: {keys}");
    } else if config.learner.lr.is_none() || config.sampling.max_tokens.is_none() {
        println!(
            "\n# The learning rates and sampling.max_tokens, if unset, are derived from the model and the dataset."
        );
    }
    if config.data.pass_rate.is_some() {
        println!(
            "\n# data.pass_rate: before step 1, the base model is sampled a few times on every \
             training example, unless an earlier run cached the pass rates."
        );
    }

    let Some(inspection) = &checked.inspection else {
        println!("\n# Memory and disk use can't be estimated without the model.");
        return Ok(());
    };
    print_disk_use(inspection, args);
    gpu::print_memory(inspection, &checked.fallbacks, args);
    Ok(())
}

fn print_disk_use(inspection: &Inspection, args: &Args) {
    let config = &inspection.config;
    let limit = if config.has_environment() {
        config.environment.max_tokens
    } else {
        config.max_tokens()
    } as usize;
    let lengths = AssumedLengths {
        prompt: args.prompt_lengths(inspection).mean,
        completion: args.completion_tokens.unwrap_or(limit).min(limit),
    };

    let disk = DiskUse::new(config, &inspection.model, lengths);
    println!("\n{}", disk.describe());
    if inspection.data.is_none() {
        print!("{}", DiskUse::caveats_without_dataset(config));
    }
    if let Some(warning) = disk.warning(config) {
        eprintln!("warning: {warning}");
    }
}
