//! Writes the run that is profiled by default: the paper's step, with random weights and prompts.

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
};

use candle_core::{DType, Tensor};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use tina_model::{MapWeights, ModelConfig};

use crate::{Result, gpu::Bench, stand_in, up::set_path};

const CONFIG: &str = include_str!("../../../gpu/paper.toml");
const REWARD: &str = include_str!("../../../gpu/reward.py");
/// The tokenizer has a token for each byte, which the model of `--quick` has no room for.
const MIN_VOCAB_SIZE: usize = 512;
const PROMPTS: usize = 1024;
const PROMPT_TOKENS: usize = 200;

/// Returns the config's path, and its overrides.
pub(super) fn write(bench: &Bench<'_>, folder: &Path) -> Result<(PathBuf, Vec<String>)> {
    let mut model = bench.model()?.for_text();
    model.vocab_size = model.vocab_size.max(MIN_VOCAB_SIZE);
    let model_folder = folder.join("model");
    write_model(&model, &model_folder)?;
    fs::write(folder.join("prompts.jsonl"), prompts(model.vocab_size))?;
    fs::write(folder.join("reward.py"), REWARD)?;
    let config = folder.join("paper.toml");
    fs::write(&config, CONFIG)?;

    let mut sets = vec![
        set_path("model.source", &model_folder),
        format!("model.dtype={}", bench.args.dtype.as_str()),
        format!("lora.rank={}", bench.args.rank),
    ];
    if bench.args.quick {
        sets.push("algorithm.prompts_per_step=1".to_owned());
        sets.push("sampling.max_tokens=8".to_owned());
    }
    Ok((config, sets))
}

fn write_model(config: &ModelConfig, folder: &Path) -> Result<()> {
    fs::create_dir(folder)?;
    let mut files = stand_in::text_files(config.vocab_size);
    files.insert(
        "config.json",
        stand_in::config_file(config, stand_in::EOS_TOKEN)?,
    );
    for (name, text) in files {
        fs::write(folder.join(name), text)?;
    }

    let mut weights = MapWeights::random(config, 1)?;
    let mut tensors = HashMap::new();
    for stored in config.stored_tensors() {
        let names = stored.parts.iter().map(|(name, _)| name);
        let parts: Vec<Tensor> = names.filter_map(|name| weights.0.remove(name)).collect();
        tensors.insert(stored.name, Tensor::cat(&parts, 0)?.to_dtype(DType::BF16)?);
    }
    Ok(candle_core::safetensors::save(
        &tensors,
        folder.join("model.safetensors"),
    )?)
}

fn prompts(vocab_size: usize) -> String {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut lines = String::new();
    for _ in 0..PROMPTS {
        let tokens: Vec<usize> = (0..PROMPT_TOKENS)
            .map(|_| random.random_range(0..vocab_size))
            .collect();
        lines += &format!("{}\n", json!({ "input_ids": tokens, "answer": "0" }));
    }
    lines
}
