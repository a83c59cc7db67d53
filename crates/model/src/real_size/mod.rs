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
//! - `comparison`: the outcome of one comparison
//! - `startup`: when a run does the check; `record`: remembers that a device has passed

mod comparison;
mod finite_differences;
mod inputs;
mod record;
mod sampling;
mod startup;
mod training;

use std::time::Instant;

use tina_model_files::{BatchSizes, ModelError, Result, Tokenizer};
use tracing::{debug, info};

pub use self::comparison::{Comparison, Part};
use self::inputs::Inputs;
use crate::Decoder;

/// In a very short sequence, the gradient of the queries is nothing but rounding errors.
const MIN_SEQUENCE_TOKENS: usize = 16;
/// Finite differences need many tokens, so no micro-batch is smaller, also after running out of memory.
const MIN_MICRO_BATCH_TOKENS: usize = 64;

#[derive(Clone, Debug)]
pub struct RealSizeReport {
    pub comparisons: Vec<Comparison>,
    pub seconds: f64,
}

impl RealSizeReport {
    /// Returns the first failed comparison. Later ones may only be its consequences.
    pub fn failure(&self) -> Option<&Comparison> {
        self.comparisons.iter().find(|one| !one.has_passed())
    }

    /// Returns the largest error as a fraction of its tolerance.
    pub fn largest_share(&self) -> f32 {
        let shares = self.comparisons.iter().map(Comparison::share);
        crate::vectors::largest(shares)
    }
}

/// Checks sampling, and also training if `sizes` has it, whether or not the device has passed before.
///
/// # Errors
/// Fails if a comparison fails, and names the part that is wrong. It also fails if the device has too
/// little memory for even a small batch.
pub fn check_at_real_size(
    decoder: &Decoder,
    tokenizer: &Tokenizer,
    sizes: &BatchSizes,
) -> Result<RealSizeReport> {
    let report = compare(decoder, tokenizer, sizes, OnFailure::Stop)?;
    match report.failure() {
        Some(failed) => Err(wrong_results(decoder, failed)),
        None => Ok(report),
    }
}

fn wrong_results(decoder: &Decoder, failed: &Comparison) -> ModelError {
    let device = decoder.device();
    device.wrong_results(format!(
        "{} fails the check at real size: {failed}",
        device.name()
    ))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnFailure {
    Stop,
    Continue,
}

/// A stage takes a batch size, which is halved whenever the stage runs out of memory.
struct Stage {
    run: fn(&Inputs<'_>, usize) -> Result<Vec<Comparison>>,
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

    let mut comparisons = vec![inputs.adapter_effect()];
    for stage in stages(decoder, sizes) {
        if on_failure == OnFailure::Stop && !comparisons.iter().all(Comparison::has_passed) {
            break;
        }
        comparisons.extend(stage.run_within_memory(&inputs)?);
    }

    for comparison in &comparisons {
        debug!("check at real size: {comparison}");
    }
    Ok(RealSizeReport {
        comparisons,
        seconds: started.elapsed().as_secs_f64(),
    })
}

fn stages(decoder: &Decoder, sizes: &BatchSizes) -> Vec<Stage> {
    let mut stages = vec![Stage {
        run: sampling::compare,
        size: sizes.decoding_rows,
        min_size: 1,
    }];
    let Some(training) = &sizes.training else {
        return stages;
    };

    let longest = sizes.sequence_tokens;
    let budget = match training.micro_batch_tokens {
        Some(tokens) => tokens,
        None => decoder.default_micro_batch_tokens(&sizes.lora, longest),
    };
    // A sequence that exceeds the budget gets a micro-batch of its own.
    let tokens = budget.min(training.sequences * longest).max(longest);
    for run in [training::compare, finite_differences::compare] {
        stages.push(Stage {
            run,
            size: tokens.max(MIN_MICRO_BATCH_TOKENS),
            min_size: MIN_MICRO_BATCH_TOKENS,
        });
    }
    stages
}

impl Stage {
    /// A run also decodes fewer sequences, or splits its micro-batches, if they don't fit.
    fn run_within_memory(&self, inputs: &Inputs<'_>) -> Result<Vec<Comparison>> {
        let mut size = self.size;
        loop {
            let result = (self.run)(inputs, size);
            inputs.decoder.free_training_memory();
            match result {
                Err(error) if error.is_out_of_memory() && size / 2 >= self.min_size => {
                    info!(
                        size,
                        "the check at real size is out of memory, and halves its batch"
                    );
                    size /= 2;
                }
                result => return result,
            }
        }
    }
}
