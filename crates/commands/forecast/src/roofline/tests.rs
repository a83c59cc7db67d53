//! Compares the formulas with the launches of the real backend, which the emulator counts and prices.

use std::path::Path;

use serde_json::{Value, json};
use tina_gpu_emulator::dry::{self, Phase, Settings, TraceReader};
use tina_model::{
    Adapter, AllowedTokens, BlockFormat, Decoder, Device, DeviceName, Distribution, Dropout,
    ForwardOptions, LoadOptions, MapWeights, PackedRows, SampleSpec, SavePolicy, TopKRequest,
};

use super::*;

/// At this ratio a small model is like a large one on a real GPU: its matmuls are bound by FLOPs in
/// training and by bandwidth in decoding.
const SPEED: GpuSpeed = GpuSpeed {
    bandwidth: 1e12,
    flops: 6e13,
};
const DECODING_SPEED: GpuSpeed = GpuSpeed {
    bandwidth: 1.5e12,
    ..SPEED
};
/// This is a similar share of a small model's pass as 1.5 ms are of a large one's.
const DECODING_OVERHEAD: f64 = 5e-6;
const TOLERANCE: f64 = 0.03;
const PROMPT: usize = 200;
const COMPLETION: usize = 900;
const SEQUENCES: usize = 16;

fn model(family: &Value) -> ModelConfig {
    let mut json = json!({
        "vocab_size": 2048, "hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 2,
        "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 64, "hidden_act": "silu",
        "max_position_embeddings": 4096, "rms_norm_eps": 1e-6, "tie_word_embeddings": true,
    });
    for (key, value) in family.as_object().unwrap() {
        json[key] = value.clone();
    }
    ModelConfig::from_hf_json(&json.to_string()).unwrap()
}

struct Case<'a> {
    decoder: Decoder,
    adapter: &'a Adapter,
    roofline: Roofline<'a>,
    trace: &'a mut TraceReader,
}

impl Case<'_> {
    /// Returns the device time of a phase since the last call.
    fn counted(&mut self, phase: Phase) -> f64 {
        let records = self.trace.read_new().unwrap();
        let kernels = records
            .iter()
            .filter_map(|record| record.kernels.get(&phase));
        kernels.flatten().map(|(_, total)| total.seconds).sum()
    }

    fn assert_counted(&mut self, name: &str, phase: Phase, forecast: f64) {
        let error = forecast / self.counted(phase) - 1.0;
        println!("  {name}: {:+.1} %", 100.0 * error);
        assert!(error.abs() < TOLERANCE, "{name} is off by {error}");
    }

    fn train(&self, adapter: Option<&Adapter>, options: ForwardOptions) {
        let mut rows = PackedRows::new();
        let targets = rows
            .push_group(&[1; PROMPT], &[&[2; COMPLETION], &[3; COMPLETION]])
            .concat();
        let decoder = &self.decoder;
        let mut saved = decoder.forward(&rows, adapter, &options).unwrap();
        decoder
            .log_probs(&mut saved, &targets, &Distribution::FULL)
            .unwrap();
        if let Some(adapter) = adapter {
            decoder
                .backward(
                    saved,
                    &vec![1.0; targets.len()],
                    adapter,
                    &mut decoder.gradients(),
                )
                .unwrap();
        }
    }

    fn check_training(&mut self) {
        let batch = MicroBatch::new(
            PROMPT as f64,
            2.0 * COMPLETION as f64,
            COMPLETION as f64 / 2.0,
        );
        let reference = Roofline {
            lora: None,
            ..self.roofline
        };
        self.train(None, ForwardOptions::default());
        self.assert_counted("reference", Phase::Training, reference.forward(batch));

        let dropout = Some(Dropout { p: 0.05, seed: 1 });
        for (name, save, dropout) in [
            ("gradient", SavePolicy::ALL, None),
            ("dropout", SavePolicy::ALL, dropout),
            ("checkpointing", SavePolicy::INPUTS, dropout),
        ] {
            let policy = Roofline {
                has_dropout: dropout.is_some(),
                ..self.roofline
            };
            let checkpointed = f64::from(save == SavePolicy::INPUTS);
            self.train(Some(self.adapter), ForwardOptions { save, dropout });
            self.assert_counted(
                name,
                Phase::Training,
                policy.forward(batch) + policy.backward(batch, checkpointed),
            );
        }
    }

    fn check_distillation(&mut self) {
        const K: usize = 8;
        let batch = MicroBatch::new(PROMPT as f64, COMPLETION as f64, COMPLETION as f64 / 2.0);
        let mut rows = PackedRows::new();
        let targets = rows.push_group(&[1; PROMPT], &[&[2; COMPLETION]]).concat();
        let mut request = TopKRequest {
            targets: &targets,
            allowed: &[],
            distribution: Distribution::FULL,
            temperature: 1.0,
            k: K,
            tokens: None,
        };

        let mut saved = self
            .decoder
            .forward(&rows, None, &ForwardOptions::default())
            .unwrap();
        let (_, selected) = self.decoder.top_k_log_probs(&mut saved, &request).unwrap();
        let teacher = Roofline {
            lora: None,
            ..self.roofline
        };
        self.assert_counted(
            "teacher",
            Phase::Training,
            teacher.forward(batch) + teacher.top_k_selection(batch),
        );

        request.tokens = Some(&selected.tokens);
        let policy = self.roofline;
        let pure = policy.forward(batch) + policy.backward(batch, 0.0) + policy.top_k_loss(batch);
        let with_rewards = pure + policy.top_k_target_grads(batch);
        let options = ForwardOptions {
            save: SavePolicy::ALL,
            dropout: None,
        };
        for (name, target_grad, forecast) in [
            ("distillation", 0.0, pure),
            ("with rewards", 1.0, with_rewards),
        ] {
            let decoder = &self.decoder;
            let mut saved = decoder
                .forward(&rows, Some(self.adapter), &options)
                .unwrap();
            decoder.top_k_log_probs(&mut saved, &request).unwrap();
            let mut grads = vec![target_grad; targets.len()];
            grads.resize(targets.len() * (K + 2), 1.0);
            decoder
                .backward(saved, &grads, self.adapter, &mut decoder.gradients())
                .unwrap();
            self.assert_counted(name, Phase::Training, forecast);
        }
    }

    fn check_decoding(&mut self) {
        let adapter = Some(self.adapter);
        let mut cache = self.decoder.new_cache(SEQUENCES, 2 * COMPLETION).unwrap();
        let mut prompt = self
            .decoder
            .open_prompt(&mut cache, &[1; COMPLETION])
            .unwrap();
        while prompt.remaining() > 0 {
            let rows = prompt.remaining().min(tina_model::PREFILL_ROWS);
            let chunk = &mut [(&mut prompt, rows)];
            self.decoder
                .next_tokens(&mut cache, chunk, &[], &[], adapter, &mut Vec::new())
                .unwrap();
        }
        let prompt = prompt.finish().unwrap();
        let mut slots = Vec::new();
        for slot in 0..SEQUENCES {
            cache.attach(slot, &prompt).unwrap();
            slots.push((slot, &[2][..]));
        }

        let spec = [SampleSpec {
            distribution: Distribution::FULL,
            allowed: AllowedTokens::ALL,
            uniform: 0.5,
        }];
        // Only the last pass is compared, because it replays a CUDA graph, as nearly all passes of a run do.
        for _ in 0..3 {
            self.counted(Phase::Sampling);
            self.decoder
                .next_tokens(
                    &mut cache,
                    &mut [],
                    &slots,
                    &[&spec[..]; SEQUENCES],
                    adapter,
                    &mut Vec::new(),
                )
                .unwrap();
            // A training pass makes the emulator write its trace at once.
            self.train(None, ForwardOptions::default());
        }
        let roofline = Roofline {
            speed: DECODING_SPEED,
            ..self.roofline
        };
        let forecast = roofline.decoding(SEQUENCES as f64, COMPLETION as f64) + DECODING_OVERHEAD;
        self.assert_counted("decoding", Phase::Sampling, forecast);
    }
}

fn check_all_families(folder: &Path) {
    let qwen2 = json!({ "model_type": "qwen2" });
    let qwen3 = json!({ "model_type": "qwen3", "head_dim": 128 });
    let gemma3 = json!({
        "model_type": "gemma3_text", "head_dim": 256, "hidden_act": "gelu_pytorch_tanh",
        "layer_types": ["sliding_attention", "full_attention"], "sliding_window": 128,
    });
    let gemma4 = json!({
        "model_type": "gemma4_text", "head_dim": 256, "hidden_act": "gelu_pytorch_tanh", "num_hidden_layers": 4,
        "layer_types": ["sliding_attention", "full_attention", "sliding_attention", "full_attention"],
        "sliding_window": 128, "num_kv_shared_layers": 2, "use_double_wide_mlp": true,
        "vocab_size_per_layer_input": 2048, "final_logit_softcapping": 30.0,
    });
    let lfm2 = json!({
        "model_type": "lfm2", "layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": false,
    });
    let qwen3_5 = json!({
        "model_type": "qwen3_5_text", "layer_types": ["linear_attention", "full_attention"],
        "partial_rotary_factor": 0.25, "linear_num_key_heads": 2, "linear_num_value_heads": 4,
    });

    let device = Device::open(DeviceName::Cuda(0)).unwrap();
    let mut trace = TraceReader::new(folder);
    for (family, dtype) in [
        (&qwen2, Dtype::Bf16),
        (&qwen2, Dtype::Blocks(BlockFormat::Q4_0)),
        (&qwen3, Dtype::Bf16),
        (&gemma3, Dtype::Bf16),
        (&gemma4, Dtype::Bf16),
        (&lfm2, Dtype::Bf16),
        (&qwen3_5, Dtype::Bf16),
    ] {
        println!("{} in {}", family["model_type"], dtype.as_str());
        let model = model(family);
        let options = LoadOptions {
            dtype,
            ..LoadOptions::for_training(device.clone())
        };
        let weights = MapWeights::random(&model, 1).unwrap();
        let adapter = Adapter::random(16, &model, 1).unwrap();
        let mut case = Case {
            decoder: Decoder::load(&model, &weights, &options).unwrap(),
            adapter: &adapter,
            roofline: Roofline {
                model: &model,
                dtype,
                lora: Some(adapter.config()),
                has_dropout: false,
                speed: SPEED,
            },
            trace: &mut trace,
        };
        case.check_decoding();
        case.check_training();
        case.check_distillation();
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_forecast_matches_the_counted_launches() -> Result<(), String> {
    if let Some(settings) = dry::settings() {
        return tina_gpu_emulator::with_gpu(|| check_all_families(&settings.folder));
    }

    // This process only owns the trace's folder, and starts the one that runs on the emulator.
    let folder = tempfile::tempdir().unwrap();
    let settings = json!(Settings {
        folder: folder.path().to_owned(),
        bandwidth: SPEED.bandwidth,
        flops: SPEED.flops,
        decoding_bandwidth: DECODING_SPEED.bandwidth,
        decoding_overhead_seconds: DECODING_OVERHEAD,
        pcie_bandwidth: SPEED.bandwidth,
        eos_token: 0,
        median_length: 100.0,
        length_sigma: 1.0,
        check_bounds: false,
    });
    tina_gpu_emulator::with_gpu_where(&[(dry::VARIABLE, &settings.to_string())], || unreachable!())
}
