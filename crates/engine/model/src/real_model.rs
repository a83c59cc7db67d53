//! Compares a model that is loaded on a GPU with the same model on the CPU. This finds what the
//! miniature can't, such as errors that need large matrices or the real weights.

use std::{
    fs::{self, File},
    thread,
    time::Duration,
};

use tina_model_files::{Dtype, ModelError, OpenedModel, Result};
use tracing::info;

use crate::{
    Decoder, Device, Distribution, LoadOptions,
    memory::{cpu_available, cpu_total},
};

/// Real text is used because a model's log-probs of random tokens are more sensitive to rounding.
const TEXT: &str =
    "A farmer has 17 sheep and buys 5 more. How many sheep does the farmer have now?";
const MAX_TOKENS: usize = 24;
/// From this mean difference of log-probs on, in nats, the user is warned.
const UNUSUAL: f32 = 0.25;
/// The largest mean difference that rounding can explain. A GPU rounds keys to bf16 and the CPU to f16,
/// which matters for a model whose key biases are in the hundreds, as those of Qwen2 are.
const TOLERANCE: f32 = 1.0;
/// The CPU's copy of the model takes at most this much.
const BYTES_PER_PARAMETER: usize = 4;
/// With room for fewer copies than this, the run's processes load theirs in turns.
const CONCURRENT_COPIES: usize = 4;
/// Those processes free their copies soon, so the available memory is polled for two minutes.
const POLLS: u32 = 120;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn compare_with_cpu(model: &OpenedModel, on_gpu: &Decoder, dtype: Dtype) -> Result<()> {
    let config = &model.text.config;
    let copy_bytes = config.loaded_parameter_count() as usize * BYTES_PER_PARAMETER;
    let host_bytes = CONCURRENT_COPIES * copy_bytes;
    // Processes that all see room for one copy would otherwise exhaust the memory together.
    let is_tight = cpu_available().is_some_and(|available| available < host_bytes);
    let _turn = is_tight.then(wait_for_turn);
    if !can_hold_copy(copy_bytes, cpu_total(), cpu_available()) {
        on_gpu.add_warning(format!(
            "the model's log-probs on {} aren't compared with the CPU's, because that needs {:.0} GB of \
             free host memory",
            on_gpu.device().name(),
            (copy_bytes as f64 / 1e9).ceil()
        ));
        return Ok(());
    }
    wait_for_memory(copy_bytes, cpu_available, POLL_INTERVAL)?;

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

/// A large host waits for other programs to free their memory. On a small one, the run itself may be
/// what leaves no room, so waiting wouldn't help.
fn can_hold_copy(copy_bytes: usize, total: Option<usize>, available: Option<usize>) -> bool {
    total.is_some_and(|total| total >= CONCURRENT_COPIES * copy_bytes)
        || available.is_some_and(|available| available >= copy_bytes)
}

/// Returns a lock that one of this user's processes holds at a time, or `None` without a cache folder.
fn wait_for_turn() -> Option<File> {
    let folder = tina_base::cache_folder().ok()?;
    fs::create_dir_all(&folder).ok()?;
    let file = File::create(folder.join("cpu-comparison.lock")).ok()?;
    file.lock().ok()?;
    Some(file)
}

/// Fails if other programs keep holding the memory. Skipping the comparison instead would make it a
/// matter of chance whether a GPU is checked.
fn wait_for_memory(
    bytes: usize,
    mut available: impl FnMut() -> Option<usize>,
    interval: Duration,
) -> Result<()> {
    for poll in 0..POLLS {
        if available().is_none_or(|available| available >= bytes) {
            return Ok(());
        }
        if poll == 0 {
            info!("waiting for host memory to compare the loaded model with the CPU");
        }
        thread::sleep(interval);
    }
    Err(ModelError::Other(format!(
        "comparing the loaded model with the CPU needs {:.1} GB of host memory, but other programs use it. \
         Stop them, or set TINA_GPU=no-self-test to run without the GPU's checks",
        bytes as f64 / 1e9
    )))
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

    #[test]
    fn memory_that_another_program_holds_is_waited_for_and_never_skips_the_comparison() {
        let mut freed_soon = [10, 99, 100].into_iter();
        wait_for_memory(100, || freed_soon.next(), Duration::ZERO).unwrap();
        assert_eq!(freed_soon.len(), 0);

        let error = wait_for_memory(100, || Some(99), Duration::ZERO).unwrap_err();
        assert!(error.to_string().contains("other programs"), "{error}");
    }

    #[test]
    fn a_small_host_compares_if_one_copy_fits() {
        assert!(can_hold_copy(6, Some(12), Some(7)));
        assert!(!can_hold_copy(6, Some(12), Some(5)));
        assert!(can_hold_copy(6, Some(24), Some(5)));
    }
}
