//! Checks that the check at real size raises no false alarm. `tests/gpu/real_size.rs` plants defects.

use std::{collections::BTreeMap, env};

use serde_json::json;
use tina_base::device::{DeviceName, Hardware};
use tina_gpu_emulator::with_gpu_where;
use tina_model::{
    BatchSizes, BlockFormat, Decoder, Device, Dtype, LoadOptions, LoraConfig, LoraModule,
    MapWeights, ModelConfig, Part, RealSizeReport, Tokenizer, TrainingSizes, Weights,
    check_at_real_size, open,
};

use crate::gpu::{config, gemma, gemma4, lfm2, qwen3_5};

const TORCH: DeviceName = DeviceName::Torch(Hardware::Cpu);

fn sizes(sequence_tokens: usize, decoding_rows: usize, micro_batch_tokens: usize) -> BatchSizes {
    BatchSizes {
        lora: LoraConfig {
            rank: 32,
            alpha: 128.0,
            dropout: 0.05,
            rslora: false,
            target_modules: LoraModule::ALL.to_vec(),
        },
        sequence_tokens,
        decoding_rows,
        training: Some(TrainingSizes {
            top_k: Some(32),
            micro_batch_tokens: Some(micro_batch_tokens),
            sequences: 32,
        }),
    }
}

/// Returns a tokenizer with one token for each ASCII character.
fn characters() -> Tokenizer {
    let vocab: BTreeMap<String, u8> = (0..128)
        .map(|id| (char::from(id).to_string(), id))
        .collect();
    let tokenizer = json!({
        "version": "1.0",
        "added_tokens": [],
        "model": { "type": "BPE", "vocab": vocab, "merges": [] },
    });
    Tokenizer::from_json(tokenizer.to_string().as_bytes()).unwrap()
}

fn load(device: DeviceName, config: &ModelConfig, weights: &dyn Weights, dtype: Dtype) -> Decoder {
    let options = LoadOptions {
        dtype,
        ..LoadOptions::for_training(Device::open(device).unwrap())
    };
    Decoder::load(config, weights, &options).unwrap()
}

/// Requires a margin, so that a card which rounds worse passes too.
fn pass_with_margin(
    name: &str,
    decoder: &Decoder,
    tokenizer: &Tokenizer,
    sizes: &BatchSizes,
) -> RealSizeReport {
    let report = check_at_real_size(decoder, tokenizer, sizes)
        .unwrap_or_else(|error| panic!("{name}: {error}"));
    let share = report.largest_share();
    println!(
        "{name} in {}: {:.0} % of the tolerance, in {:.0} s",
        decoder.numerics(),
        100.0 * share,
        report.seconds
    );
    for comparison in &report.comparisons {
        println!("  {comparison}");
    }
    assert!(share <= 0.6, "{name}");
    report
}

fn families() -> [(&'static str, ModelConfig); 6] {
    [
        ("Qwen2", config("qwen2", 64, 3)),
        ("Qwen3", config("qwen3", 128, 3)),
        ("Gemma 3", gemma()),
        ("Gemma 4", gemma4(256, 512)),
        ("Qwen3.5", qwen3_5()),
        ("LFM2", lfm2()),
    ]
}

#[test]
fn every_family_passes_on_a_cpu_and_every_module_is_compared() {
    for (name, config) in families() {
        let weights = MapWeights::random(&config, 1).unwrap();
        let decoder = load(DeviceName::Cpu, &config, &weights, Dtype::Bf16);
        let report = pass_with_margin(name, &decoder, &characters(), &sizes(48, 5, 600));

        let is_down_proj = |part: &Part| matches!(part, Part::Gradient { module, .. } if module == "down_proj" || module == "w2");
        let gradient = report
            .comparisons
            .iter()
            .find(|one| is_down_proj(&one.part));
        // A wide tolerance would mean that finite differences prove nothing.
        // Gemma 4's config has six layers and nine modules, whose curvature and rounding add up.
        let widest = if name == "Gemma 4" { 0.4 } else { 0.25 };
        assert!(gradient.unwrap().tolerance < widest, "{name}");
    }
}

#[test]
fn the_smallest_runs_pass() {
    let config = config("qwen2", 64, 3);
    let weights = MapWeights::random(&config, 1).unwrap();
    let decoder = load(DeviceName::Cpu, &config, &weights, Dtype::Bf16);
    for tokens in 2..12 {
        let mut sizes = sizes(tokens, 1, 1);
        sizes.lora.rank = 1;
        sizes.lora.target_modules = vec![LoraModule::Q, LoraModule::V];
        check_at_real_size(&decoder, &characters(), &sizes).unwrap();
    }
}

#[test]
#[ignore = "takes minutes; .ci/nightly runs it"]
fn every_family_passes_on_a_gpu_that_rounds_badly() -> Result<(), String> {
    with_gpu_where(&[("TINA_GPU_EMULATOR_ROUNDING", "1")], || {
        let mut cases = Vec::from(families().map(|(name, config)| (name, config, Dtype::Bf16)));
        for format in [BlockFormat::Q8_0, BlockFormat::Q4_0] {
            cases.push(("Llama", config("llama", 64, 3), Dtype::Blocks(format)));
        }
        for (name, config, dtype) in cases {
            let weights = MapWeights::random(&config, 1).unwrap();
            let decoder = load(DeviceName::Cuda(0), &config, &weights, dtype);
            // Quantized weights have other kernels for passes of more than 256 rows.
            pass_with_margin(name, &decoder, &characters(), &sizes(140, 5, 270));
        }
    })
}

/// `TINA_CALIBRATION_TOKENS` sets the length of sequences.
#[test]
#[ignore = "takes minutes, and needs PyTorch; .ci/nightly runs it"]
fn the_smollm2_models_pass_in_bf16() {
    let tokens = env::var("TINA_CALIBRATION_TOKENS").map_or(256, |tokens| tokens.parse().unwrap());
    for size in ["135M", "360M", "1.7B"] {
        let source = format!("hf:HuggingFaceTB/SmolLM2-{size}-Instruct");
        let model = open(&source.parse().unwrap()).unwrap();
        for device in [DeviceName::Cpu, TORCH] {
            let decoder = load(device, &model.text.config, &*model.weights, Dtype::Bf16);
            pass_with_margin(
                size,
                &decoder,
                &model.text.tokenizer,
                &sizes(tokens, 8, 2 * tokens),
            );
        }
    }
}

mod torch {
    use tina_model::ModelSource;

    use super::*;
    use crate::backends::each_model;

    #[test]
    #[ignore = "needs PyTorch"]
    fn every_family_passes_in_bf16() {
        for kind in ["known", "unknown"] {
            let count = each_model(kind, |name, folder| {
                let model = open(&ModelSource::Folder(folder.to_owned())).unwrap();
                let decoder = load(TORCH, &model.text.config, &*model.weights, Dtype::Bf16);
                pass_with_margin(name, &decoder, &characters(), &sizes(64, 5, 150));
            });
            assert!(count >= 5);
        }
    }
}
