//! A tiny random model, for tests.

use std::sync::Arc;

use tina_gpu_emulator::has_gpu;
use tina_model::{
    Adapter, Decoder, LoadOptions, LoraConfig, LoraModule, MapWeights, ModelConfig, ModelError,
};

use crate::{EngineOptions, PolicyAdapter, stop::TokenText};

pub(crate) const VOCAB: usize = 40;
pub(crate) const LONGEST: usize = 64;

/// A tokenizer in which token 0 is "a", token 1 is "b", and so on.
pub(crate) struct Letters;

impl TokenText for Letters {
    fn text(&self, tokens: &[u32]) -> Result<String, ModelError> {
        Ok(tokens
            .iter()
            .map(|&token| char::from(b'a' + (token % 26) as u8))
            .collect())
    }
}

fn config() -> ModelConfig {
    let json = format!(
        r#"{{"model_type": "llama", "vocab_size": {VOCAB}, "hidden_size": 64,
        "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "head_dim": 64,
        "num_key_value_heads": 1, "max_position_embeddings": 1024, "rms_norm_eps": 1e-5,
        "rope_theta": 10000.0, "hidden_act": "silu", "tie_word_embeddings": false}}"#
    );
    ModelConfig::from_hf_json(&json).unwrap()
}

/// Returns the configs of Qwen3.5 and LFM2, each with a recurrent layer and an attention layer.
pub(crate) fn recurrent_configs() -> [ModelConfig; 2] {
    let (keys, values) = if has_gpu() { (128, 128) } else { (8, 16) };
    let qwen3_5 = format!(
        r#"{{"model_type": "qwen3_5_text", "vocab_size": {VOCAB}, "hidden_size": 64,
        "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "head_dim": 64,
        "num_key_value_heads": 1, "max_position_embeddings": 1024, "rms_norm_eps": 1e-5,
        "hidden_act": "silu", "tie_word_embeddings": false, "partial_rotary_factor": 0.5,
        "layer_types": ["linear_attention", "full_attention"], "linear_conv_kernel_dim": 4,
        "linear_num_key_heads": 2, "linear_num_value_heads": 4, "linear_key_head_dim": {keys},
        "linear_value_head_dim": {values}}}"#
    );
    let lfm2 = format!(
        r#"{{"model_type": "lfm2", "vocab_size": {VOCAB}, "hidden_size": 64,
        "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 1,
        "num_key_value_heads": 1, "max_position_embeddings": 1024, "norm_eps": 1e-5,
        "rope_theta": 10000.0, "tie_word_embeddings": false, "conv_L_cache": 3,
        "layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": false}}"#
    );
    [qwen3_5, lfm2].map(|json| ModelConfig::from_hf_json(&json).unwrap())
}

/// Loads the same model for every test, on the GPU if the test has one and otherwise on the CPU.
pub(crate) fn decoder() -> Arc<Decoder> {
    decoder_of(&config())
}

pub(crate) fn decoder_of(config: &ModelConfig) -> Arc<Decoder> {
    let device = if has_gpu() { "cuda:0" } else { "cpu" };
    let options =
        LoadOptions::for_sampling(tina_model::Device::open(device.parse().unwrap()).unwrap());
    let weights = MapWeights::random(config, 7).unwrap();
    Arc::new(Decoder::load(config, &weights, &options).unwrap())
}

pub(crate) fn options(slots: usize) -> EngineOptions {
    EngineOptions {
        seed: 42,
        max_sequence_tokens: LONGEST,
        slots,
        // Most tests count passes, so only those of speculative decoding draft.
        draft_tokens: 0,
        ..EngineOptions::new(Arc::new(Letters))
    }
}

/// Builds an adapter that changes the model's output, by adding `shift` to every parameter.
pub(crate) fn adapter(step: u64, shift: f64) -> PolicyAdapter {
    adapter_of(&config(), step, shift)
}

pub(crate) fn adapter_of(config: &ModelConfig, step: u64, shift: f64) -> PolicyAdapter {
    let lora = LoraConfig {
        rank: 2,
        alpha: 4.0,
        dropout: 0.0,
        rslora: false,
        target_modules: LoraModule::ALL.to_vec(),
    };
    let fresh = Adapter::init(&lora, config, 3).unwrap();
    let moved = fresh.parameters().into_iter().map(|p| (p + shift).unwrap());
    let adapter = fresh.with_parameters(moved.collect()).unwrap();
    PolicyAdapter::from_weights(step, adapter).unwrap()
}
