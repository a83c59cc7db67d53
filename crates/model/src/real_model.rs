//! Compares a model that is loaded on a GPU with the same model on the CPU. This finds what the
//! miniature can't, such as errors that need large matrices or the real weights.

use tina_model_files::{Dtype, OpenedModel, Result};
use tracing::info;

use crate::{Decoder, Device, Distribution, LoadOptions, memory::cpu_available};

/// Real text is used because a model's log-probs of random tokens are more sensitive to rounding.
const TEXT: &str =
    "A farmer has 17 sheep and buys 5 more. How many sheep does the farmer have now?";
const MAX_TOKENS: usize = 24;
/// From this mean difference of log-probs on, in nats, the user is warned.
const UNUSUAL: f32 = 0.25;
/// The largest mean difference that rounding can explain. A GPU rounds keys to bf16 and the CPU to f16,
/// which matters for a model whose key biases are in the hundreds, as those of Qwen2 are.
const TOLERANCE: f32 = 1.0;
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
    if let Some(warning) = check_difference(difference, on_gpu.device())? {
        on_gpu.add_warning(warning);
    }
    Ok(())
}

/// Returns a warning if the difference is unusual, and fails if rounding can't explain it.
fn check_difference(difference: f32, device: &Device) -> Result<Option<String>> {
    if difference <= UNUSUAL {
        info!(difference, "the loaded model agrees with the CPU");
        return Ok(None);
    }

    let mismatch = format!(
        "the model's log-probs on {} differ from the CPU's by {difference:.2} nats per token",
        device.name()
    );
    if difference <= TOLERANCE {
        return Ok(Some(format!(
            "{mismatch}, which is unusual, but rounding to 16 bits can explain it"
        )));
    }
    let mut finding = format!("{mismatch}, where rounding explains up to {TOLERANCE}");
    if let Device::Cuda(_) = device {
        finding += ", although a small model gave correct results";
    }
    Err(device.wrong_results(finding))
}

#[cfg(test)]
mod tests {
    use tina_base::device::Hardware;

    use super::*;

    #[test]
    fn a_difference_that_rounding_can_explain_is_only_a_warning() {
        let gpu = Device::Torch(Hardware::Cuda(1));
        assert_eq!(check_difference(0.2, &gpu).unwrap(), None);
        let warning = check_difference(0.6, &gpu).unwrap().unwrap();
        assert!(
            warning.contains("torch:cuda:1 differ from the CPU's by 0.60"),
            "{warning}"
        );
        assert!(check_difference(1.1, &gpu).is_err() && check_difference(f32::NAN, &gpu).is_err());
    }
}
