//! A tiny random model, for tests.

use std::{collections::HashMap, fs, path::Path, sync::Arc};

use candle_core::Tensor;
use tina_config::AdapterSwap;
use tina_model::{Adapter, Decoder, LoadOptions, LoraConfig, LoraModule, MapWeights, ModelConfig};
use tina_proto::v1::PolicyVersion;

use crate::check::RunPlan;

pub(crate) const VOCAB: usize = 40;
pub(crate) const LONGEST: usize = 64;

fn config_json() -> String {
    format!(
        r#"{{"model_type": "llama", "vocab_size": {VOCAB}, "hidden_size": 64,
        "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "head_dim": 64,
        "num_key_value_heads": 1, "max_position_embeddings": 1024, "rms_norm_eps": 1e-5,
        "rope_theta": 10000.0, "hidden_act": "silu", "tie_word_embeddings": false}}"#
    )
}

fn config() -> ModelConfig {
    ModelConfig::from_hf_json(&config_json()).unwrap()
}

fn weights() -> MapWeights {
    MapWeights::random(&config(), 7).unwrap()
}

pub(crate) fn decoder() -> Arc<Decoder> {
    let options = LoadOptions::for_sampling(tina_model::Device::Cpu);
    Arc::new(Decoder::load(&config(), &weights(), &options).unwrap())
}

/// Writes the model in the layout of Hugging Face. Its tokens are letters, followed by `<26>`,
/// `<27>` ...
pub(crate) fn write_model(folder: &Path) {
    let vocab: HashMap<String, usize> = (0..VOCAB)
        .map(|id| match u8::try_from(id) {
            Ok(id) if id < 26 => (char::from(b'a' + id).to_string(), id.into()),
            _ => (format!("<{id}>"), id),
        })
        .collect();
    let tokenizer = serde_json::json!({
        "version": "1.0",
        "added_tokens": [],
        "model": {"type": "WordLevel", "vocab": vocab, "unk_token": "a"},
    });
    fs::write(folder.join("tokenizer.json"), tokenizer.to_string()).unwrap();
    fs::write(folder.join("config.json"), config_json()).unwrap();
    let weights: HashMap<String, Tensor> = weights().0.into_iter().collect();
    candle_core::safetensors::save(&weights, folder.join("model.safetensors")).unwrap();
}

pub(crate) fn plan() -> RunPlan {
    RunPlan {
        seed: 42,
        lora: LoraConfig {
            rank: 2,
            alpha: 4.0,
            dropout: 0.0,
            rslora: false,
            target_modules: LoraModule::ALL.to_vec(),
        },
        probe: vec![1, 2, 3, 4],
        vocab_size: VOCAB,
        max_sequence_tokens: LONGEST,
        swap: AdapterSwap::Drain,
    }
}

/// An adapter that changes the model's output. `shift` is added to every parameter.
pub(crate) fn adapter(shift: f64) -> (PolicyVersion, Vec<u8>) {
    let adapter = Adapter::init(&plan().lora, &config(), 3).unwrap();
    let moved = adapter
        .parameters()
        .iter()
        .map(|p| (p + shift).unwrap())
        .collect();
    let bytes = adapter
        .with_parameters(moved)
        .unwrap()
        .to_safetensors()
        .unwrap();
    (PolicyVersion::from_bytes(1, &bytes), bytes)
}
