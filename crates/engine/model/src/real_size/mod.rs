//! Checks a loaded model against itself, at the batch sizes of a run.
//!
//! The self-test compares a small model with the CPU, but a GPU uses other matmul kernels, more
//! thread blocks and larger offsets at real sizes, where a CPU would need hours. This check therefore
//! computes the same thing in two ways on the device alone, with a strong random adapter.
//!
//! How much rounding explains depends on the weights. Each comparison measures it on the model
//! itself, as the effect of a change to the adapter that is about as small as a rounding error.
//!
//! - `inputs`: the texts and the adapters
//! - `sampling`: prefill, decoding and token sampling
//! - `training`: the forward and the backward pass of a micro-batch
//! - `finite_differences`: the gradient's definition
//! - `top_k`: the same passes with the classes of top-k distillation
//! - `repetition`: equal inputs give equal bits
//! - `comparison`: the outcome of one comparison
//! - `startup`: when a run does the check; `record`: remembers that a device has passed

mod comparison;
mod finite_differences;
mod inputs;
mod record;
mod repetition;
mod sampling;
mod startup;
mod top_k;
mod training;

use std::{mem::discriminant, time::Instant};

use tina_model_files::{BatchSizes, Result, Tokenizer};
use tracing::{debug, info};

pub use self::comparison::{Comparison, Part};
use self::inputs::Inputs;
use crate::{Decoder, Device};

/// In a very short sequence, the gradient of the queries is nothing but rounding errors.
const MIN_SEQUENCE_TOKENS: usize = 16;
/// Finite differences need many tokens, so no micro-batch is smaller, also after running out of memory.
const MIN_MICRO_BATCH_TOKENS: usize = 64;

#[derive(Clone, Debug)]
pub struct RealSizeReport {
    pub comparisons: Vec<Comparison>,
    pub seconds: f64,
    /// Whether a batch was smaller than requested, because the device ran out of memory.
    is_reduced: bool,
}

impl RealSizeReport {
    /// Returns the worst failure of the first kind of comparison that has any. Later kinds may fail
    /// only as a consequence.
    pub fn failure(&self) -> Option<&Comparison> {
        let mut failed = self
            .comparisons
            .iter()
            .filter(|one| !one.has_passed())
            .peekable();
        let kind = discriminant(&failed.peek()?.part);
        failed
            .filter(|one| discriminant(&one.part) == kind)
            .max_by(|a, b| a.share().abs().total_cmp(&b.share().abs()))
    }

    /// Returns the largest error as a fraction of its tolerance.
    pub fn largest_share(&self) -> f32 {
        let shares = self.comparisons.iter().map(Comparison::share);
        crate::vectors::largest(shares)
    }
}

/// Checks sampling, and also training if `sizes` has it, whether or not the device has passed before.
/// After a failure, Tina's CUDA backend tries the fallbacks of its self-test. Those, and batches that had
/// to be smaller, are reported by [`Decoder::device_warning`].
///
/// # Errors
/// Fails if a comparison fails, and names the part that is wrong. It also fails if the device has too
/// little memory for even a small batch.
pub fn check_at_real_size(
    decoder: &Decoder,
    tokenizer: &Tokenizer,
    sizes: &BatchSizes,
) -> Result<RealSizeReport> {
    loop {
        let report = compare(decoder, tokenizer, sizes, OnFailure::Stop)?;
        if let Some(failed) = report.failure() {
            fall_back(decoder, failed)?;
            continue;
        }
        if report.is_reduced {
            let warning =
                "the check at real size has passed, but memory allowed only smaller batches";
            decoder.add_warning(warning.to_owned());
        }
        return Ok(report);
    }
}

/// Switches to a more conservative way to run kernels. Fails if none is left that could fix `failed`.
fn fall_back(decoder: &Decoder, failed: &Comparison) -> Result<()> {
    let device = decoder.device();
    let mut fallback = None;
    if let Device::Cuda(gpu) = device {
        fallback = gpu.fall_back_to_portable();
        if fallback.is_none() {
            fallback = gpu.fall_back_to_ptx()?;
        }
        if fallback.is_none() && matches!(failed.part, Part::Decoding { .. }) {
            fallback = gpu.fall_back_to_plain_launches();
        }
    }

    let Some(fallback) = fallback else {
        let name = device.name();
        return Err(device.wrong_results(format!(
            "{name} fails the check at real size: {failed} (TINA_REAL_SIZE_CHECK=off skips this check)"
        )));
    };
    decoder.add_warning(format!(
        "the GPU failed the check at real size ({failed}), so it now uses {fallback}"
    ));
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnFailure {
    Stop,
    Continue,
}

/// Compares the results of a batch of the given size.
type Stage = fn(&Inputs<'_>, usize) -> Result<Vec<Comparison>>;

/// Stages with a common batch size, which is halved whenever one of them runs out of memory.
struct Stages {
    stages: &'static [Stage],
    size: usize,
    min_size: usize,
}

fn compare(
    decoder: &Decoder,
    tokenizer: &Tokenizer,
    sizes: &BatchSizes,
    on_failure: OnFailure,
) -> Result<RealSizeReport> {
    let started = Instant::now();
    let min_tokens = MIN_SEQUENCE_TOKENS.min(decoder.config().max_positions);
    let sizes = &BatchSizes {
        sequence_tokens: sizes.sequence_tokens.max(min_tokens),
        ..sizes.clone()
    };
    let inputs = Inputs::new(decoder, tokenizer, sizes)?;

    let mut report = RealSizeReport {
        comparisons: vec![inputs.adapter_effect()],
        seconds: 0.0,
        is_reduced: false,
    };
    for mut group in stages(decoder, sizes) {
        let requested = group.size;
        for stage in group.stages {
            if on_failure == OnFailure::Continue || report.failure().is_none() {
                report
                    .comparisons
                    .extend(group.run_within_memory(*stage, &inputs)?);
            }
        }
        report.is_reduced |= group.size < requested;
    }

    for comparison in &report.comparisons {
        debug!("check at real size: {comparison}");
    }
    report.seconds = started.elapsed().as_secs_f64();
    Ok(report)
}

fn stages(decoder: &Decoder, sizes: &BatchSizes) -> Vec<Stages> {
    let sampling = Stages {
        stages: &[sampling::compare],
        size: sizes.decoding_rows,
        min_size: 1,
    };
    let Some(training) = &sizes.training else {
        return vec![sampling];
    };

    let longest = sizes.sequence_tokens;
    let budget = match training.micro_batch_tokens {
        Some(tokens) => tokens,
        None => decoder.default_micro_batch_tokens(&sizes.lora, longest),
    };
    // A sequence that exceeds the budget gets a micro-batch of its own.
    let tokens = budget.min(training.sequences * longest).max(longest);
    let training = Stages {
        stages: &[
            training::compare,
            finite_differences::compare,
            top_k::compare,
        ],
        size: tokens.max(MIN_MICRO_BATCH_TOKENS),
        min_size: MIN_MICRO_BATCH_TOKENS,
    };
    vec![sampling, training]
}

impl Stages {
    /// A run also decodes fewer sequences, or splits its micro-batches, if they don't fit.
    fn run_within_memory(&mut self, stage: Stage, inputs: &Inputs<'_>) -> Result<Vec<Comparison>> {
        loop {
            let result = stage(inputs, self.size);
            inputs.decoder.free_training_memory();
            match result {
                Err(error) if error.is_out_of_memory() && self.size / 2 >= self.min_size => {
                    self.size /= 2;
                    info!(
                        size = self.size,
                        "the check at real size is out of memory, and halves its batch"
                    );
                }
                result => return result,
            }
        }
    }
}
