//! `tina-bench gpu`: what ten minutes on a GPU can tell. Is it right, and how fast is it? Models have random weights, so
//! nothing is fetched.
//!
//! - `check`: small models beside the CPU
//! - `speed`: decoding and learning at a real model's size; `decoding` has the sequences
//! - `report`: what was found, kept after every line
//!
//! Each part has a process of its own: a GPU that faults is of no use to the process that it faulted in.

mod check;
mod decoding;
mod report;
mod speed;

use std::{
    env, fs,
    path::PathBuf,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use serde_json::json;
use tina_model::{
    Adapter, Decoder, Device, Dtype, LoadOptions, MapWeights, ModelConfig, parse_device,
};

use self::{decoding::Decoding, report::GpuReport};
use crate::Result;

/// Find out what a GPU computes and how fast, in ten minutes, with random weights
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// All of it in small, and on a tiny model unless another is named, to see that it runs
    #[arg(long)]
    quick: bool,
    /// The GPU
    #[arg(long, default_value = "cuda:0")]
    device: String,
    /// What is found goes to this file, and with `.json` for `.md` to another
    #[arg(long, default_value = "gpu.md")]
    report: PathBuf,
    /// This part alone, added to the report
    #[arg(long, value_parser = PARTS)]
    part: Option<String>,
    /// A model of which the shape is known here, or a config.json
    #[arg(long, default_value = SHAPES[0].0)]
    model: String,
    /// Sequences that decode together
    #[arg(long, value_delimiter = ',', default_value = "1,32,128,512")]
    batch: Vec<usize>,
    /// Tokens that each sequence has
    #[arg(long, default_value_t = 1024)]
    context: usize,
    /// The type of the weights for speeds
    #[arg(long, default_value = "bf16")]
    dtype: Dtype,
    /// Rank of the adapter, on all linear layers; 0: none
    #[arg(long, default_value_t = 32)]
    rank: usize,
}

/// In the order of what is worth most.
const PARTS: [&str; 12] = [
    "gpu", "llama", "qwen2", "qwen3", "q8_0", "q4_0", "qwen3_5", "gemma3", "lfm2", "wide",
    "decoding", "learning",
];
/// The model of `--quick`.
const TINY: &str = "a tiny one";
/// A part that takes longer hangs, or keeps those behind it from their time.
const PART_TIMEOUT: Duration = Duration::from_secs(150);

/// The GPU, and what is asked of it.
struct Bench<'a> {
    args: &'a Args,
    device: Device,
}

/// Name and `model_type`; vocabulary, hidden and inner width, layers, heads, key heads, width of a head; whether the
/// output projection is the embedding.
type ModelShape = (&'static str, &'static str, [usize; 7], bool);

/// As the models' `config.json` have them.
#[rustfmt::skip] // A row for each model.
const SHAPES: [ModelShape; 6] = [
    ("Qwen2.5-1.5B", "qwen2", [151_936, 1536, 8960, 28, 12, 2, 128], true),
    ("Qwen2.5-0.5B", "qwen2", [151_936, 896, 4864, 24, 14, 2, 64], true),
    ("Qwen2.5-7B", "qwen2", [152_064, 3584, 18_944, 28, 28, 4, 128], false),
    ("Qwen3-4B", "qwen3", [151_936, 2560, 9728, 36, 32, 8, 128], true),
    ("Llama-3.2-1B", "llama", [128_256, 2048, 8192, 16, 32, 8, 64], true),
    ("Llama-3.1-8B", "llama", [128_256, 4096, 14_336, 32, 32, 8, 128], false),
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
    let device = parse_device(&args.device)?;
    let bench = Bench {
        args: &args,
        device,
    };
    let mut report = GpuReport::open(&args.report);
    bench.run_part(name, &mut report)
}

/// All parts, each in its process; what fails is in the report, too.
fn run_parts(args: &Args) -> Result<()> {
    // What is missing is said once.
    parse_device(&args.device)?;
    let mut failed = Vec::new();
    GpuReport::begin(&args.report)?;
    for name in PARTS {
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
    println!("\nAll of it: {}", args.report.display());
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
            "wide" => {
                let mut two_layers = self.model()?;
                two_layers.layers = 2;
                let name = format!("{}, two layers", self.args.model);
                return check::run(self, report, &name, (&two_layers, Dtype::Bf16));
            }
            "qwen2" => ("qwen2", 6, 64),
            "qwen3" => ("qwen3", 3, 128),
            "qwen3_5" => ("qwen3_5_text", 3, 256),
            "gemma3" => ("gemma3_text", 3, 256),
            "q8_0" | "q4_0" => ("llama", 3, 64),
            other => (other, 3, 64),
        };
        // Two parts are types of weights.
        let dtype = part.parse().unwrap_or(Dtype::Bf16);
        check::run(self, report, part, (&small(family, heads, width)?, dtype))
    }

    fn describe(&self, report: &mut GpuReport) -> Result<()> {
        let Device::Cuda(gpu) = &self.device else {
            return Err("`--device` is cuda:N here".into());
        };
        let speed = gpu.measure(if self.args.quick { 64 } else { 8192 })?;
        let row = json!({
            "GPU": gpu.describe()?,
            "GB/s copied": speed.bandwidth / 1e9,
            "TFLOP/s multiplied": speed.flops / 1e12,
        });
        report.add("GPU", row)
    }

    /// The model that speed is measured with.
    fn model(&self) -> Result<ModelConfig> {
        if self.args.model == TINY {
            return small("qwen2", 6, 64);
        }
        shape(&self.args.model)
    }

    /// That model, and an adapter.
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

/// Of a model that a CPU computes in no time.
fn small(family: &str, heads: usize, width: usize) -> Result<ModelConfig> {
    config(family, [200, 192, 320, 2, heads, heads / 3, width], false)
}

/// The shape that goes by this name, or that the file has.
fn shape(name: &str) -> Result<ModelConfig> {
    if let Some((_, family, sizes, tied)) = SHAPES.iter().find(|shape| shape.0 == name) {
        return config(family, *sizes, *tied);
    }
    let known = SHAPES.map(|shape| shape.0).join(", ");
    let text = fs::read_to_string(name)
        .map_err(|e| format!("`{name}` is neither a config.json ({e}) nor one of {known}"))?;
    Ok(ModelConfig::from_hf_json(&text)?)
}

/// `sizes` as in [`ModelShape`].
fn config(family: &str, sizes: [usize; 7], tied: bool) -> Result<ModelConfig> {
    let [vocab, hidden, inner, layers, heads, key_heads, width] = sizes;
    let mut config = json!({
        "model_type": family, "vocab_size": vocab, "hidden_size": hidden, "intermediate_size": inner,
        "num_hidden_layers": layers, "num_attention_heads": heads, "num_key_value_heads": key_heads,
        "head_dim": width, "max_position_embeddings": 32768, "rms_norm_eps": 1e-6, "hidden_act": "silu",
        "tie_word_embeddings": tied,
    });
    // With layers of each kind.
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
        assert_eq!(weights, [1.54, 0.49, 7.62, 4.02, 1.24, 8.03]);
    }
}
