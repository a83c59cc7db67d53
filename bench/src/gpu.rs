//! `tina-bench gpu`: a self-test of a GPU's correctness and speed. The models have random weights,
//! so nothing is downloaded.
//!
//! - `check`: compares small models with the CPU backend
//! - `speed`: measures decoding and training at a real model's size; `decoding` sets up the
//!   sequences
//! - `ops`: checks and times each operation
//! - `profile`: times every kernel of a real training run
//! - `report`: stores the results after every row
//!
//! Each test runs in its own process, because a CUDA error leaves the GPU unusable for the rest of
//! the process.

mod check;
mod decoding;
mod ops;
mod profile;
mod report;
mod speed;

use std::{
    env, fs,
    path::PathBuf,
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use serde_json::json;
use tina_model::{
    Adapter, Decoder, Device, Dtype, Gpu, GpuSpeed, LoadOptions, MapWeights, ModelConfig,
};

use self::{decoding::Decoding, report::GpuReport};
use crate::Result;

/// Check a GPU's results against the CPU and measure its speed, using random weights
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// Run a small version of every test, on a tiny model unless --model is given
    #[arg(long)]
    quick: bool,
    /// The GPU to test
    #[arg(long, default_value = "cuda:0")]
    device: tina_model::DeviceName,
    /// Path of the Markdown report; a JSON copy is written with the extension `.json`
    #[arg(long, default_value = "gpu.md")]
    report: PathBuf,
    /// Run only the test with this name, and append its results to the report
    #[arg(long, value_parser = PARTS)]
    part: Option<String>,
    /// The name of a built-in model shape, or the path of a config.json
    #[arg(long, default_value = SHAPES[0].0)]
    model: String,
    /// Batch sizes for decoding
    #[arg(long, value_delimiter = ',', default_value = "1,32,128,512")]
    batch: Vec<usize>,
    /// Context length of each sequence, in tokens
    #[arg(long, default_value_t = 1024)]
    context: usize,
    /// Data type of the weights for the speed measurements
    #[arg(long, default_value = "bf16")]
    dtype: Dtype,
    /// LoRA rank, applied to all linear layers; 0 disables the adapter
    #[arg(long, default_value_t = 32)]
    rank: usize,
    /// Also check and time each operation with these kernels: `portable`, or the suffix of `NAME__SUFFIX`
    #[arg(long, value_delimiter = ',')]
    variants: Vec<String>,
    #[command(flatten)]
    profile: profile::ProfileArgs,
}

/// The names of the GPU tests that `--part` can select, most important first.
const PARTS: [&str; 13] = [
    "gpu", "llama", "qwen2", "qwen3", "q8_0", "q4_0", "qwen3_5", "gemma3", "lfm2", "ops",
    "decoding", "learning", "profile",
];
/// The name of the model that `--quick` uses.
const TINY: &str = "tiny model";
/// The time limit for one GPU test. A test that exceeds it is killed, so that a hang doesn't block
/// the remaining tests.
const PART_TIMEOUT: Duration = Duration::from_secs(150);

/// The GPU under test and the command-line options.
struct Bench<'a> {
    args: &'a Args,
    device: Device,
}

/// Describes a model architecture as a tuple: the name, the `model_type`, the sizes, and whether
/// the embeddings are tied. The sizes are vocabulary size, hidden size, intermediate size, layers,
/// attention heads, KV heads and head dimension.
type ModelShape = (&'static str, &'static str, [usize; 7], bool);

/// The built-in model architectures, with sizes copied from the models' `config.json` files.
#[rustfmt::skip] // A row for each model.
const SHAPES: [ModelShape; 8] = [
    ("Qwen2.5-1.5B", "qwen2", [151_936, 1536, 8960, 28, 12, 2, 128], true),
    ("Qwen2.5-0.5B", "qwen2", [151_936, 896, 4864, 24, 14, 2, 64], true),
    ("Qwen2.5-7B", "qwen2", [152_064, 3584, 18_944, 28, 28, 4, 128], false),
    ("Qwen3-4B", "qwen3", [151_936, 2560, 9728, 36, 32, 8, 128], true),
    ("Llama-3.2-1B", "llama", [128_256, 2048, 8192, 16, 32, 8, 64], true),
    ("Llama-3.1-8B", "llama", [128_256, 4096, 14_336, 32, 32, 8, 128], false),
    ("Qwen2.5-3B", "qwen2", [151_936, 2048, 11_008, 36, 16, 2, 128], true),
    ("DeepSeek-R1-Distill-Qwen-1.5B", "qwen2", [151_936, 1536, 8960, 28, 12, 2, 128], false),
];

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut args = args.clone();
    if args.quick {
        (args.batch, args.context, args.rank) = (vec![1, 3], 32, 4);
        if args.model == SHAPES[0].0 {
            args.model = TINY.to_owned();
        }
    }
    let Some(name) = &args.part else {
        return run_parts(&args);
    };
    let device = Device::open(args.device)?;
    let bench = Bench {
        args: &args,
        device,
    };
    if let Device::Cuda(gpu) = &bench.device {
        gpu.log_kernels()?;
    }
    let mut report = GpuReport::open(&args.report);
    bench.run_part(name, &mut report)
}

/// Runs each GPU test in its own process. Failed tests are listed in the report.
fn run_parts(args: &Args) -> Result<()> {
    // Check the device up front, so that a missing GPU is reported only once.
    Device::open(args.device)?;
    let mut failed = Vec::new();
    GpuReport::begin(&args.report)?;
    for name in PARTS {
        if name == "profile" && args.profile.no_profile {
            continue;
        }
        let mut part = Command::new(env::current_exe()?)
            .args(env::args_os().skip(1))
            .args(["--part", name])
            .spawn()?;
        let began = Instant::now();
        let ended = loop {
            if let Some(status) = part.try_wait()? {
                break status.to_string();
            }
            if began.elapsed() > PART_TIMEOUT {
                part.kill()?;
                part.wait()?;
                break format!("stopped after {} s", PART_TIMEOUT.as_secs());
            }
            thread::sleep(Duration::from_millis(50));
        };
        if ended != "exit status: 0" {
            let row = json!({ "part": name, "ended": ended });
            GpuReport::open(&args.report).add("Failed", row)?;
            failed.push(name);
        }
    }
    println!("\nFull report: {}", args.report.display());
    if failed.is_empty() {
        return Ok(());
    }
    Err(format!("failed: {}", failed.join(", ")).into())
}

impl Bench<'_> {
    fn run_part(&self, part: &str, report: &mut GpuReport) -> Result<()> {
        let (family, heads, width) = match part {
            "gpu" => return self.describe(report),
            "decoding" => return speed::decoding(self, report),
            "learning" => return speed::learning(self, report),
            "ops" => return ops::run(self, report),
            "profile" => return profile::run(self, report),
            "qwen2" => ("qwen2", 6, 64),
            "qwen3" => ("qwen3", 3, 128),
            "qwen3_5" => ("qwen3_5_text", 3, 256),
            "gemma3" => ("gemma3_text", 3, 256),
            "q8_0" | "q4_0" => ("llama", 3, 64),
            other => (other, 3, 64),
        };
        // The tests `q8_0` and `q4_0` are named after the quantization type that they check. The
        // other tests use bf16.
        let dtype = part.parse().unwrap_or(Dtype::Bf16);
        check::run(self, report, part, (&small(family, heads, width)?, dtype))
    }

    fn gpu(&self) -> Result<&Arc<Gpu>> {
        match &self.device {
            Device::Cuda(gpu) => Ok(gpu),
            _ => Err("`--device` must be a GPU, such as cuda:0".into()),
        }
    }

    /// Measures a large copy and a large matmul, which no operation can beat by much.
    fn limits(&self) -> Result<GpuSpeed> {
        Ok(self
            .gpu()?
            .measure(if self.args.quick { 64 } else { 8192 })?)
    }

    fn describe(&self, report: &mut GpuReport) -> Result<()> {
        let (gpu, speed) = (self.gpu()?, self.limits()?);
        let row = json!({
            "GPU": gpu.describe()?,
            "GB/s copied": speed.bandwidth / 1e9,
            "TFLOP/s multiplied": speed.flops / 1e12,
        });
        report.add("GPU", row)
    }

    /// Returns the config of the model used for the speed measurements.
    fn model(&self) -> Result<ModelConfig> {
        if self.args.model == TINY {
            return small("qwen2", 6, 64);
        }
        shape(&self.args.model)
    }

    /// Creates the model for the speed measurements with random weights, and a random LoRA adapter
    /// unless `--rank` is 0.
    fn decoder(&self) -> Result<(Decoder, Option<Adapter>)> {
        let model = self.model()?;
        let options = LoadOptions {
            dtype: self.args.dtype,
            ..LoadOptions::for_training(self.device.clone())
        };
        let decoder = Decoder::load(&model, &MapWeights::random(&model, 1)?, &options)?;
        let rank = self.args.rank;
        let adapter = (rank > 0).then(|| Adapter::random(rank, &model, 1));
        Ok((decoder, adapter.transpose()?))
    }
}

/// Returns the config of a model that is small enough to run quickly on a CPU.
fn small(family: &str, heads: usize, width: usize) -> Result<ModelConfig> {
    config(family, [200, 192, 320, 2, heads, heads / 3, width], false)
}

/// Looks up a built-in model shape by name, or else reads `name` as a `config.json`.
pub(crate) fn shape(name: &str) -> Result<ModelConfig> {
    if let Some((_, family, sizes, tied)) = SHAPES.iter().find(|shape| shape.0 == name) {
        return config(family, *sizes, *tied);
    }
    let known = SHAPES.map(|shape| shape.0).join(", ");
    let text = fs::read_to_string(name)
        .map_err(|e| format!("the model `{name}` is neither a readable config.json ({e}) nor one of the built-in models: {known}"))?;
    Ok(ModelConfig::from_hf_json(&text)?)
}

/// Builds a model config. `sizes` is ordered as in [`ModelShape`].
fn config(family: &str, sizes: [usize; 7], tied: bool) -> Result<ModelConfig> {
    let [vocab, hidden, inner, layers, heads, key_heads, width] = sizes;
    let mut config = json!({
        "model_type": family, "vocab_size": vocab, "hidden_size": hidden, "intermediate_size": inner,
        "num_hidden_layers": layers, "num_attention_heads": heads, "num_key_value_heads": key_heads,
        "head_dim": width, "max_position_embeddings": 32768, "rms_norm_eps": 1e-6, "hidden_act": "silu",
        "tie_word_embeddings": tied,
    });
    // Hybrid models get one layer of each type.
    let own = match family {
        "qwen3_5_text" => json!({
            "layer_types": ["linear_attention", "full_attention"], "partial_rotary_factor": 0.25,
            "linear_num_key_heads": 2, "linear_num_value_heads": 4,
        }),
        "gemma3_text" => json!({
            "layer_types": ["sliding_attention", "full_attention"], "sliding_window": 24,
            "hidden_act": "gelu_pytorch_tanh",
        }),
        "lfm2" => json!({
            "layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": false,
        }),
        _ => json!({}),
    };
    for (key, value) in own.as_object().into_iter().flatten() {
        config[key] = value.clone();
    }
    Ok(ModelConfig::from_hf_json(&config.to_string())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_shapes_have_as_many_weights_as_their_names_say() {
        let weights = SHAPES.map(|shape| {
            let config = super::shape(shape.0).unwrap();
            (config.parameter_count() as f64 / 1e7).round() / 100.0
        });
        assert_eq!(weights, [1.54, 0.49, 7.62, 4.02, 1.24, 8.03, 3.09, 1.78]);
    }
}
