//! Compares a model that is loaded on a GPU with the same model on the CPU. This finds what the
//! miniature can't, such as errors that need large matrices or the real weights.

use tina_model_files::{Dtype, ModelError, OpenedModel, Result};
use tracing::info;

use crate::{Decoder, Device, Distribution, LoadOptions, memory::cpu_available};

/// Real text is used because a model's log-probs of random tokens are more sensitive to rounding.
const TEXT: &str =
    "A farmer has 17 sheep and buys 5 more. How many sheep does the farmer have now?";
const MAX_TOKENS: usize = 24;
/// The mean difference of log-probs that rounding can explain, in nats.
const TOLERANCE: f32 = 0.25;
/// The CPU's copy takes up to 4 bytes per parameter. It may use a quarter of the available memory,
/// because the run's other processes load their own copies at the same time.
const AVAILABLE_BYTES_PER_PARAMETER: u64 = 4 * 4;

pub(crate) fn compare_with_cpu(model: &OpenedModel, on_gpu: &Decoder, dtype: Dtype) -> Result<()> {
    let config = &model.text.config;
    let needed = config.parameter_count() * AVAILABLE_BYTES_PER_PARAMETER;
    if cpu_available().is_none_or(|available| (available as u64) < needed) {
        info!("the host has too little memory to compare the loaded model with the CPU");
        return Ok(());
    }
    let mut tokens = model.text.tokenizer.encode_document(TEXT)?;
    tokens.truncate(MAX_TOKENS.min(config.max_positions));
    let options = LoadOptions {
        dtype: dtype.for_native_backend(),
        ..LoadOptions::for_sampling(Device::Cpu)
    };
    let on_cpu = Decoder::load(config, &*model.weights, &options)?;
    let expected = on_cpu.sequence_log_probs(&tokens, None, &Distribution::FULL)?;
    let found = on_gpu.sequence_log_probs(&tokens, None, &Distribution::FULL)?;
    let sum: f32 = expected.iter().zip(found).map(|(a, b)| (a - b).abs()).sum();
    let difference = sum / expected.len().max(1) as f32;
    if difference <= TOLERANCE {
        info!(difference, "the loaded model agrees with the CPU");
        return Ok(());
    }
    let mismatch = format!(
        "the model's log-probs on the GPU differ from the CPU's by {difference:.2} nats per token, \
         where rounding explains up to {TOLERANCE}"
    );
    if let Device::Torch(_) = on_gpu.device() {
        let remedy = "Set model.dtype to \"f32\", upgrade PyTorch, or use `--device cpu`";
        return Err(ModelError::Other(format!("{mismatch}. {remedy}")));
    }
    Err(ModelError::WrongResults(format!(
        "{mismatch}, although a small model gave correct results"
    )))
}
