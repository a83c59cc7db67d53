//! Compares a device of PyTorch with the CPU backend, on a small random model.

use std::path::{Path, PathBuf};

use candle_core::Tensor;
use serde_json::json;
use tina_base::device::Hardware;
use tina_model_files::{
    ModelConfig, ModelError, Result,
    weights::{MapWeights, Weights},
};

use crate::{
    Adapter, Decoder, Device, Distribution, ForwardOptions, LoadOptions, PackedRows, SavePolicy,
};

const PROMPT: [u32; 6] = [3, 14, 15, 92, 65, 35];
const COMPLETIONS: [&[u32]; 3] = [&[89, 79, 32], &[38, 46], &[26, 43, 38, 32]];
/// The largest relative error that rounding to bf16 explains.
const TOLERANCE: f32 = 0.05;

/// Weights that are both in memory and in a folder.
struct SavedWeights {
    weights: MapWeights,
    folder: PathBuf,
}

impl Weights for SavedWeights {
    fn load(&self, name: &str, expected: &[usize]) -> Result<Tensor> {
        self.weights.load(name, expected)
    }

    fn is_wide(&self, name: &str) -> bool {
        self.weights.is_wide(name)
    }

    fn folder(&self) -> Option<&Path> {
        Some(&self.folder)
    }
}

/// Tests decoding, log-probs and gradients. Returns the numerics of the device, and its largest
/// error as a share of the tolerance.
///
/// # Errors
/// Fails if the device is unavailable, or its results are wrong.
pub fn torch_self_test(hardware: Hardware) -> Result<(String, f32)> {
    let text = json!({
        "model_type": "llama", "vocab_size": 128, "hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2,
        "num_attention_heads": 2, "num_key_value_heads": 1, "max_position_embeddings": 256,
    });
    let config = ModelConfig::from_hf_json(&text.to_string())?;
    let folder = tempfile::tempdir().map_err(ModelError::io(Path::new("the temporary folder")))?;
    let weights = SavedWeights {
        weights: MapWeights::random(&config, 1)?,
        folder: folder.path().to_owned(),
    };
    let config_file = folder.path().join("config.json");
    std::fs::write(&config_file, text.to_string()).map_err(ModelError::io(&config_file))?;
    let tensors = weights.weights.0.clone().into_iter().collect();
    candle_core::safetensors::save(&tensors, folder.path().join("model.safetensors"))?;

    let adapter = Adapter::random(8, &config, 2)?;
    let load = |device| Decoder::load(&config, &weights, &LoadOptions::for_training(device));
    let (on_cpu, on_device) = (load(Device::Cpu)?, load(Device::Torch(hardware))?);
    let mut largest = 0f32;
    for ((name, expected), (_, found)) in results(&on_cpu, &adapter)?
        .into_iter()
        .zip(results(&on_device, &adapter)?)
    {
        let squared_error: f32 = expected
            .iter()
            .zip(found)
            .map(|(a, b)| (a - b).powi(2))
            .sum();
        let error = (squared_error / expected.iter().map(|a| a * a).sum::<f32>()).sqrt();
        if error.is_nan() || error > TOLERANCE {
            return Err(ModelError::Other(format!(
                "the {name} differ from the CPU's by {error:.3}, where rounding explains up to {TOLERANCE}"
            )));
        }
        largest = largest.max(error);
    }
    Ok((on_device.numerics(), largest / TOLERANCE))
}

fn results(decoder: &Decoder, adapter: &Adapter) -> Result<[(&'static str, Vec<f32>); 3]> {
    let mut cache = decoder.new_cache(2, 16)?;
    for (slot, (prompt, _)) in decoder
        .prefill(&mut cache, &[&PROMPT, &PROMPT[..4]], Some(adapter))?
        .iter()
        .enumerate()
    {
        cache.attach(slot, prompt)?;
    }
    let mut logits = Vec::new();
    for token in COMPLETIONS[0] {
        decoder.decode(
            &mut cache,
            &[(0, *token), (1, *token)],
            Some(adapter),
            &mut logits,
        )?;
    }

    let mut rows = PackedRows::new();
    let targets = rows.push_group(&PROMPT, &COMPLETIONS).concat();
    let options = ForwardOptions {
        save: SavePolicy::INPUTS,
        dropout: None,
    };
    let mut saved = decoder.forward(&rows, Some(adapter), &options)?;
    let scores = decoder.log_probs(&mut saved, &targets, &Distribution::FULL)?;
    let mut gradients = decoder.gradients();
    decoder.backward(saved, &vec![1.0; targets.len()], adapter, &mut gradients)?;
    let mut values = Vec::new();
    for tensor in gradients.into_tensors(adapter)?.unwrap_or_default() {
        values.extend(tensor.flatten_all()?.to_vec1::<f32>()?);
    }
    let log_probs = scores.iter().map(|score| score.logprob).collect();
    Ok([
        ("logits of decoding", logits),
        ("log-probs", log_probs),
        ("gradients", values),
    ])
}
