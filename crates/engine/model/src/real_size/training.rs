//! Compares the forward and the backward pass of a full micro-batch with those of smaller passes.

use candle_core::Tensor;
use tina_model_files::{ModelError, Result, tensors::with_slices};

use super::{Comparison, Part, comparison::Tolerance, inputs::Inputs, repetition::repeat};
use crate::{
    Adapter, Decoder, Device, Distribution, Dropout, ForwardOptions, Gradients, PackedRows,
    SavePolicy, Target,
    vectors::{largest, mean, median, relative_error, signed_values},
};

/// The mean error of a window of log-probs, in nats.
pub(super) const LOG_PROBS: Tolerance = Tolerance {
    min: 0.005,
    max: 0.3,
};
/// A defect that strikes only some rows would vanish in the mean of a whole micro-batch.
const WINDOW_TOKENS: usize = 32;
/// The error of a LoRA matrix's gradient, relative to its L2 norm.
const GRADIENTS: Tolerance = Tolerance {
    min: 0.02,
    max: 0.9,
};
const SMALLER_PASSES: usize = 4;
/// At temperature 1, most tokens of the text would be so certain that no error could move their log-probs.
pub(super) const DISTRIBUTION: Distribution = Distribution {
    temperature: 3.0,
    ..Distribution::FULL
};

/// One prompt and its completions.
pub(super) struct MicroBatch {
    prompt: Vec<u32>,
    completions: Vec<Vec<u32>>,
}

impl MicroBatch {
    /// Fills `tokens` rows with sequences that are as long as the run allows, and one shorter one.
    /// There are at least two, so that the batch can be split.
    pub(super) fn new(inputs: &Inputs<'_>, tokens: usize) -> Result<Self> {
        let longest = inputs.sizes.sequence_tokens.min(tokens);
        let prompt_tokens = (longest / 8).max(1);
        let available = (tokens - prompt_tokens).max(2);
        let long = (longest - prompt_tokens).clamp(1, available * 7 / 8);

        // The short sequence comes first, which moves the others to other rows than in a smaller pass.
        let mut lengths = vec![available % long];
        lengths.extend(vec![long; available / long]);
        let mut completions = Vec::new();
        for (seed, length) in (10..).zip(lengths).filter(|(_, length)| *length > 0) {
            completions.push(
                inputs
                    .text(prompt_tokens + length, seed)?
                    .split_off(prompt_tokens),
            );
        }
        Ok(Self {
            prompt: inputs.text(prompt_tokens, 9)?,
            completions,
        })
    }

    fn split(&self, count: usize) -> Vec<Self> {
        let parts = self
            .completions
            .chunks(self.completions.len().div_ceil(count));
        let part = |completions: &[Vec<u32>]| Self {
            prompt: self.prompt.clone(),
            completions: completions.to_vec(),
        };
        parts.map(part).collect()
    }

    fn target_count(&self) -> usize {
        self.completions.iter().map(Vec::len).sum()
    }

    /// Returns the prompt followed by the last completion, whose targets are the batch's last.
    pub(super) fn last_sequence(&self) -> Vec<u32> {
        let completion = self.completions.last().map_or(&[][..], Vec::as_slice);
        [&self.prompt, completion].concat()
    }

    pub(super) fn last_completion_len(&self) -> usize {
        self.completions.last().map_or(0, Vec::len)
    }

    pub(super) fn pack(&self) -> (PackedRows, Vec<Target>) {
        let completions: Vec<&[u32]> = self.completions.iter().map(Vec::as_slice).collect();
        let mut rows = PackedRows::new();
        let targets = rows.push_group(&self.prompt, &completions).concat();
        (rows, targets)
    }

    /// Returns the log-probs of the completions, by scoring each sequence alone.
    fn separate_log_probs(&self, decoder: &Decoder, adapter: &Adapter) -> Result<Vec<f32>> {
        let mut log_probs = Vec::new();
        for completion in &self.completions {
            let sequence = [&self.prompt[..], completion].concat();
            let all = decoder.sequence_log_probs(&sequence, Some(adapter), &DISTRIBUTION)?;
            log_probs.extend_from_slice(&all[self.prompt.len() - 1..]);
        }
        Ok(log_probs)
    }

    /// Returns the log-probs of the completions from one training pass.
    pub(super) fn log_probs(
        &self,
        decoder: &Decoder,
        adapter: &Adapter,
        dropout: Option<Dropout>,
    ) -> Result<Vec<f32>> {
        let (rows, targets) = self.pack();
        let options = ForwardOptions {
            save: SavePolicy::Nothing,
            dropout,
        };
        let mut saved = decoder.forward(&rows, Some(adapter), &options)?;
        let scored = decoder.log_probs(&mut saved, &targets, &DISTRIBUTION)?;
        Ok(scored.iter().map(|token| token.logprob).collect())
    }
}

/// Returns the gradient of the sum of all log-probs times their `weights`, accumulated over `batches`.
pub(super) fn gradient(
    decoder: &Decoder,
    batches: &[MicroBatch],
    mut weights: &[f32],
    adapter: &Adapter,
    dropout: Option<Dropout>,
) -> Result<Vec<Tensor>> {
    // Activation checkpointing needs the least memory, and runs the same kernels.
    let options = ForwardOptions {
        save: SavePolicy::INPUTS,
        dropout,
    };
    let mut gradients = Gradients::default();
    for batch in batches {
        let (rows, targets) = batch.pack();
        let (own, rest) = weights.split_at(targets.len());
        weights = rest;
        let mut saved = decoder.forward(&rows, Some(adapter), &options)?;
        decoder.log_probs(&mut saved, &targets, &DISTRIBUTION)?;
        decoder.backward(saved, own, adapter, &mut gradients)?;
    }
    gradients
        .into_tensors(adapter)?
        .ok_or(ModelError::AnotherDecoder)
}

pub(super) fn dropout(inputs: &Inputs<'_>) -> Option<Dropout> {
    let p = inputs.sizes.lora.dropout;
    (p > 0.0).then_some(Dropout { p, seed: 1 })
}

pub(super) fn compare(inputs: &Inputs<'_>, tokens: usize) -> Result<Vec<Comparison>> {
    let batch = MicroBatch::new(inputs, tokens)?;
    let mut comparisons = vec![compare_forward(inputs, &batch, tokens)?];
    comparisons.extend(compare_backward(inputs, batch, tokens)?);
    Ok(comparisons)
}

/// The noise is that of the reference, because a defect in the full pass may differ from call to call.
fn compare_forward(inputs: &Inputs<'_>, batch: &MicroBatch, tokens: usize) -> Result<Comparison> {
    let expected = batch.separate_log_probs(inputs.decoder, &inputs.adapter)?;
    let nudged = batch.separate_log_probs(inputs.decoder, &inputs.nudged)?;
    let found = batch.log_probs(inputs.decoder, &inputs.adapter, None)?;
    Ok(Comparison {
        part: Part::Forward { tokens },
        error: worst_window(&expected, &found),
        tolerance: LOG_PROBS.for_noise(worst_window(&expected, &nudged)),
    })
}

pub(super) fn worst_window(expected: &[f32], found: &[f32]) -> f32 {
    let differences: Vec<f32> = expected
        .iter()
        .zip(found)
        .map(|(a, b)| (a - b).abs())
        .collect();
    let windows = differences.windows(WINDOW_TOKENS.min(differences.len()));
    largest(windows.map(|window| mean(window.iter().copied())))
}

fn compare_backward(
    inputs: &Inputs<'_>,
    batch: MicroBatch,
    tokens: usize,
) -> Result<Vec<Comparison>> {
    let (decoder, adapter) = (inputs.decoder, &inputs.adapter);
    let dropout = match decoder.device() {
        // PyTorch's masks depend on the batch, so a smaller pass would have another gradient.
        Device::Torch(_) => None,
        Device::Cpu | Device::Cuda(_) => dropout(inputs),
    };
    let weights = signed_values(batch.target_count(), 1);
    let parts = batch.split(SMALLER_PASSES);
    let whole = [batch];

    let in_parts = |adapter: &Adapter| gradient(decoder, &parts, &weights, adapter, dropout);
    let (expected, repetition) = repeat(inputs, Part::RepeatedBackward { tokens }, in_parts)?;
    let noises = matrix_errors(&expected, &in_parts(&inputs.nudged)?)?;
    let found = gradient(decoder, &whole, &weights, adapter, dropout)?;
    let errors = matrix_errors(&expected, &found)?;

    let part = |module| Part::Backward { module, tokens };
    let mut comparisons = compare_modules(inputs, &errors, &noises, part);
    comparisons.extend(repetition);
    Ok(comparisons)
}

/// Compares the errors of each module's matrices with their noise. Both come from [`matrix_errors`].
pub(super) fn compare_modules(
    inputs: &Inputs<'_>,
    errors: &[f32],
    noises: &[f32],
    part: impl Fn(String) -> Part,
) -> Vec<Comparison> {
    let mut comparisons = Vec::new();
    for (module, layers) in inputs.modules() {
        for a_or_b in 0..2 {
            // A defect shows in most layers, whereas a few layers are very sensitive to rounding.
            let typical =
                |values: &[f32]| median(layers.iter().map(|a| values[a + a_or_b]).collect());
            comparisons.push(Comparison {
                part: part(module.to_owned()),
                error: typical(errors),
                tolerance: GRADIENTS.for_noise(typical(noises)),
            });
        }
    }
    comparisons
}

pub(super) fn matrix_errors(expected: &[Tensor], found: &[Tensor]) -> Result<Vec<f32>> {
    let mut errors = Vec::with_capacity(expected.len());
    for (expected, found) in expected.iter().zip(found) {
        errors.push(with_slices(&[expected, found], |pair| {
            relative_error(pair[0], pair[1])
        })?);
    }
    Ok(errors)
}
