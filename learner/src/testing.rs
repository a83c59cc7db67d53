//! A tiny random model and made-up batches for this crate's tests.

use std::{collections::HashMap, fs, path::Path, sync::Arc};

use candle_core::{Device, Tensor};
use tina_config::RunConfig;
use tina_model::{Adapter, Decoder, Distribution, LoadOptions, MapWeights, ModelConfig};
use tina_proto::v1::{PolicyVersion, RunSpec};
use tina_trainer::TrainingSequence;

use crate::{
    LearnerModel, LearnerRun,
    batch::{Batch, Group, ScoredSample, Staleness},
    checkpoint::CheckpointStore,
    settings::{Settings, TrainSettings},
};

pub(crate) fn model_config_json() -> String {
    serde_json::json!({
        "model_type": "llama", "vocab_size": 48, "hidden_size": 32, "intermediate_size": 48,
        "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8,
        "max_position_embeddings": 64, "rms_norm_eps": 1e-6, "hidden_act": "silu",
        "tie_word_embeddings": true,
    })
    .to_string()
}

pub(crate) fn decoder() -> Arc<Decoder> {
    let config = ModelConfig::from_hf_json(&model_config_json()).unwrap();
    let weights = MapWeights::random(&config, 5).unwrap();
    let options = LoadOptions::for_training(tina_model::Device::Cpu);
    Arc::new(Decoder::load(&config, &weights, &options).unwrap())
}

/// Writes the model of [`decoder`] to a folder.
pub(crate) fn write_model(folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    let json = model_config_json();
    let config = ModelConfig::from_hf_json(&json).unwrap();
    let weights = MapWeights::random(&config, 5).unwrap();
    let vocab: HashMap<String, usize> = (0..config.vocab_size)
        .map(|id| (format!("<{id}>"), id))
        .collect();
    let tokenizer = serde_json::json!({
        "version": "1.0",
        "added_tokens": [],
        "model": {"type": "WordLevel", "vocab": vocab, "unk_token": "<0>"},
    });
    fs::write(folder.join("config.json"), json).unwrap();
    fs::write(folder.join("tokenizer.json"), tokenizer.to_string()).unwrap();
    let weights: HashMap<String, candle_core::Tensor> = weights.0.into_iter().collect();
    candle_core::safetensors::save(&weights, folder.join("model.safetensors")).unwrap();
}

pub(crate) fn config() -> RunConfig {
    let text = r#"
        run = { name = "run", seed = 17 }
        model = { source = "model" }
        lora = { rank = 4, alpha = 8.0 }
        sampling = { max_tokens = 16 }
        learner = { lr = 1e-2, beta2 = 0.95, weight_decay = 0.01, micro_batch_tokens = 1000 }
    "#;
    RunConfig::from_toml(text).unwrap()
}

/// The specification of a run with the model in `folder/model`.
pub(crate) fn run_spec(folder: &Path, mut config: RunConfig) -> RunSpec {
    config.model.source = folder.join("model").display().to_string();
    RunSpec {
        run_id: "run".to_owned(),
        config: config.to_toml(),
        probe_tokens: settings().probe,
        max_sequence_tokens: 64,
        run_dir: folder.join("run").display().to_string(),
        ..RunSpec::default()
    }
}

pub(crate) fn settings() -> TrainSettings {
    TrainSettings::new(config(), vec![1, 2, 3, 4])
}

/// Returns the tiny test model ([`decoder`]), set up for a run with the given training settings.
pub(crate) fn model(train: TrainSettings) -> LearnerModel {
    let spec = run_spec(Path::new("unused"), config());
    LearnerModel {
        settings: Settings {
            train,
            ..Settings::from_spec(&spec).unwrap()
        },
        decoder: decoder(),
        digest: "model".to_owned(),
        grammars: None,
        ranks: None,
        teacher: None,
    }
}

/// Starts a new run that writes no checkpoints.
pub(crate) fn trainer(train: TrainSettings) -> LearnerRun {
    LearnerRun::open(model(train), CheckpointStore::new("unused", "run"), None).unwrap()
}

/// Returns an adapter with non-zero weights. In a fresh adapter B is 0, which would hide bugs.
pub(crate) fn nonzero_adapter(adapter: &Adapter) -> Adapter {
    let wave = |i: usize, t: &Tensor| {
        let values = (0..t.elem_count())
            .map(|j| ((i * 31 + j) as f32).sin() * 0.1)
            .collect();
        Tensor::from_vec::<_, f32>(values, t.dims(), &Device::Cpu).unwrap()
    };
    let tensors = adapter
        .parameters()
        .iter()
        .enumerate()
        .map(|(i, t)| wave(i, t))
        .collect();
    adapter.with_parameters(tensors).unwrap()
}

/// The log-probs of the completion's tokens, as sampling with `adapter` records them.
pub(crate) fn log_probs(
    decoder: &Decoder,
    adapter: Option<&Adapter>,
    prompt: &[u32],
    completion: &[u32],
    distribution: &Distribution,
) -> Vec<f32> {
    let tokens = [prompt, completion].concat();
    let all = decoder
        .sequence_log_probs(&tokens, adapter, distribution)
        .unwrap();
    all[prompt.len() - 1..].to_vec()
}

/// Makes a sample's gradient infinite, by making its importance ratio overflow f32. Only a
/// stale sample has its ratio taken against the sampler's log-probs.
pub(crate) fn make_gradient_infinite(sample: &mut ScoredSample) {
    sample.staleness = Staleness { sum: 1, max: 1 };
    Arc::make_mut(&mut sample.sequences[0].logprobs).fill(-1e30);
    sample.reward = Some(-9.0);
}

/// Groups of completions with different lengths and rewards, as if `adapter` had sampled them.
pub(crate) fn batch(decoder: &Decoder, adapter: &Adapter, version: &PolicyVersion) -> Batch {
    let distribution = Distribution {
        temperature: 0.8,
        ..Distribution::FULL
    };
    let groups = (0..3u32).map(|g| {
        let prompt: Arc<[u32]> = (0..3 + g).map(|i| (7 * i + 5 * g + 1) % 48).collect();
        let samples = (0..4u32).map(|s| {
            let tokens: Vec<u32> = (0..1 + (s * 2 + g) % 6)
                .map(|i| (11 * i + 3 * s + 13 * g + 2) % 48)
                .collect();
            ScoredSample {
                index: s,
                sequences: vec![TrainingSequence {
                    logprobs: log_probs(decoder, Some(adapter), &prompt, &tokens, &distribution)
                        .into(),
                    distribution,
                    ..TrainingSequence::new(prompt.clone(), tokens)
                }],
                // No reward equals the group's mean, so every completion has a non-zero advantage.
                reward: Some(f64::from(s * s + g)),
                truncated: false,
                staleness: Staleness::default(),
            }
        });
        let samples = samples.collect();
        Group {
            id: u64::from(100 + g),
            entropy_coef: 0.0,
            samples,
        }
    });
    Batch {
        version: version.clone(),
        groups: groups.collect(),
        held_out: Vec::new(),
        imitated: Vec::new(),
    }
}
