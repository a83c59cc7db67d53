//! Checks the passes of top-k distillation on a full micro-batch, with the run's k and vocabulary.
//!
//! Each of the k classes is one token, so it must have that token's ordinary log-prob and gradient.

use candle_core::Tensor;
use tina_model_files::{ModelError, Result};

use super::{
    Comparison, Part,
    inputs::{Inputs, logits_from},
    training::{DISTRIBUTION, LOG_PROBS, MicroBatch, compare_modules, matrix_errors, worst_window},
};
use crate::{
    Adapter, Decoder, ForwardOptions, Gradients, PackedRows, SavePolicy, SavedActivations, Target,
    TopK, TopKRequest,
    vectors::{largest, mean, signed_values},
};

/// The CPU selects from the logits of this many targets at the end of the batch.
const SELECTED_TARGETS: usize = 32;
/// The probabilities of a position's classes come from the same logits, and add up to 1 within this.
const TOTAL_PROBABILITY: f32 = 1e-3;

/// Compares nothing unless the run has `teacher.top_k`.
pub(super) fn compare(inputs: &Inputs<'_>, tokens: usize) -> Result<Vec<Comparison>> {
    let Some(k) = inputs.sizes.training.and_then(|training| training.top_k) else {
        return Ok(Vec::new());
    };
    let batch = MicroBatch::new(inputs, tokens)?;
    let (rows, targets) = batch.pack();
    let passes = Passes {
        decoder: inputs.decoder,
        rows,
        targets,
        k: k.min(inputs.decoder.config().vocab_size),
    };

    let part = Part::TopKSelection { tokens };
    let selected = match passes.select(&inputs.adapter) {
        Ok(selected) => selected,
        // As a failed comparison, this gets the check's fallbacks.
        Err(error) if error.is_wrong_results() => {
            return Ok(vec![Comparison {
                part,
                error: f32::INFINITY,
                tolerance: LOG_PROBS.min,
            }]);
        }
        Err(error) => return Err(error),
    };

    // The selection is judged by its log-probs, so an error in those must come first.
    let (mut comparisons, backward) = compare_training(inputs, &passes, &selected, tokens)?;
    comparisons.push(compare_selection(inputs, &batch, &selected, part)?);
    comparisons.extend(backward);
    Ok(comparisons)
}

/// Returns the comparisons of the student's forward pass, and those of its backward pass.
fn compare_training(
    inputs: &Inputs<'_>,
    passes: &Passes<'_>,
    selected: &TopK,
    tokens: usize,
) -> Result<(Vec<Comparison>, Vec<Comparison>)> {
    let expected = passes.train_on_tokens(&inputs.adapter, selected)?;
    let nudged = passes.train_on_tokens(&inputs.nudged, selected)?;
    let found = passes.train_on_classes(&inputs.adapter, selected)?;

    let total_error = |position| {
        let logprobs = selected.logprobs_at(position).iter();
        let total: f64 = logprobs.map(|logprob| f64::from(*logprob).exp()).sum();
        total as f32 - 1.0
    };
    let forward = vec![
        Comparison {
            part: Part::TopKForward { tokens },
            error: worst_window(&expected.logprobs, &found.logprobs),
            tolerance: LOG_PROBS.for_noise(worst_window(&expected.logprobs, &nudged.logprobs)),
        },
        Comparison {
            part: Part::TopKForward { tokens },
            error: largest((0..selected.positions()).map(total_error)),
            tolerance: TOTAL_PROBABILITY,
        },
    ];

    let errors = matrix_errors(&expected.gradient, &found.gradient)?;
    let noises = matrix_errors(&expected.gradient, &nudged.gradient)?;
    let part = |module| Part::TopKBackward { module, tokens };
    Ok((forward, compare_modules(inputs, &errors, &noises, part)))
}

/// Rounding may swap tokens that are almost equally likely, so this compares their sorted log-probs.
fn compare_selection(
    inputs: &Inputs<'_>,
    batch: &MicroBatch,
    selected: &TopK,
    part: Part,
) -> Result<Comparison> {
    let k = selected.k;
    let count = SELECTED_TARGETS.min(batch.last_completion_len());
    let mut text = batch.last_sequence();
    text.pop();
    let select_on_cpu = |adapter| -> Result<Vec<Vec<f32>>> {
        let rows = logits_from(inputs.decoder, &text, text.len() - count, Some(adapter))?;
        Ok(rows.iter().map(|logits| top_log_probs(logits, k)).collect())
    };
    let expected = select_on_cpu(&inputs.adapter)?;
    let nudged = select_on_cpu(&inputs.nudged)?;

    let positions = selected.positions() - count..selected.positions();
    let found: Vec<Vec<f32>> = positions
        .map(|position| largest_values(selected.logprobs_at(position)[..k].to_vec(), k))
        .collect();
    Ok(Comparison {
        part,
        error: selection_error(&expected, &found),
        tolerance: LOG_PROBS.for_noise(selection_error(&expected, &nudged)),
    })
}

fn top_log_probs(logits: &[f32], k: usize) -> Vec<f32> {
    let scaled: Vec<f32> = logits
        .iter()
        .map(|logit| logit / DISTRIBUTION.temperature)
        .collect();
    let max = scaled.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let total: f64 = scaled
        .iter()
        .map(|logit| f64::from(logit - max).exp())
        .sum();
    let log_total = max + total.ln() as f32;
    largest_values(scaled.iter().map(|logit| logit - log_total).collect(), k)
}

/// Returns the `count` largest values in descending order.
fn largest_values(mut values: Vec<f32>, count: usize) -> Vec<f32> {
    values.select_nth_unstable_by(count - 1, |a, b| b.total_cmp(a));
    values.truncate(count);
    values.sort_by(|a, b| b.total_cmp(a));
    values
}

fn selection_error(expected: &[Vec<f32>], found: &[Vec<f32>]) -> f32 {
    let positions = expected.iter().zip(found);
    mean(positions.map(|(a, b)| largest(a.iter().zip(b).map(|(a, b)| a - b))))
}

struct Passes<'a> {
    decoder: &'a Decoder,
    rows: PackedRows,
    targets: Vec<Target>,
    k: usize,
}

/// The log-prob of each position's trained class, and the gradient of their weighted sum.
struct Trained {
    logprobs: Vec<f32>,
    gradient: Vec<Tensor>,
}

impl Passes<'_> {
    /// Runs the teacher's pass.
    fn select(&self, adapter: &Adapter) -> Result<TopK> {
        let mut saved = self.forward(adapter, SavePolicy::Nothing)?;
        self.class_log_probs(&mut saved, None)
    }

    /// Runs the student's passes, with a derivative for one class of each position.
    fn train_on_classes(&self, adapter: &Adapter, selected: &TopK) -> Result<Trained> {
        let mut saved = self.forward(adapter, SavePolicy::INPUTS)?;
        let top_k = self.class_log_probs(&mut saved, Some(&selected.tokens))?;

        let count = self.targets.len();
        let mut logprobs = Vec::with_capacity(count);
        let mut grads = vec![0.0; count + top_k.logprobs.len()];
        for (position, weight) in self.weights().into_iter().enumerate() {
            let index = position * (self.k + 1) + self.trained_class(position);
            logprobs.push(top_k.logprobs[index]);
            grads[count + index] = weight;
        }
        let gradient = self.backward(saved, &grads, adapter)?;
        Ok(Trained { logprobs, gradient })
    }

    /// Computes the same as [`Self::train_on_classes`], with those classes' tokens as ordinary targets.
    fn train_on_tokens(&self, adapter: &Adapter, selected: &TopK) -> Result<Trained> {
        let mut targets = self.targets.clone();
        for (position, target) in targets.iter_mut().enumerate() {
            target.token = selected.tokens_at(position)[self.trained_class(position)];
        }

        let mut saved = self.forward(adapter, SavePolicy::INPUTS)?;
        let scored = self
            .decoder
            .log_probs(&mut saved, &targets, &DISTRIBUTION)?;
        Ok(Trained {
            logprobs: scored.iter().map(|token| token.logprob).collect(),
            gradient: self.backward(saved, &self.weights(), adapter)?,
        })
    }

    /// The positions go through all classes, in several rounds unless k is larger than the batch.
    fn trained_class(&self, position: usize) -> usize {
        position * self.k.div_ceil(self.targets.len()) % self.k
    }

    fn weights(&self) -> Vec<f32> {
        signed_values(self.targets.len(), 2)
    }

    fn forward(&self, adapter: &Adapter, save: SavePolicy) -> Result<SavedActivations> {
        let options = ForwardOptions {
            save,
            dropout: None,
        };
        self.decoder.forward(&self.rows, Some(adapter), &options)
    }

    fn class_log_probs(
        &self,
        saved: &mut SavedActivations,
        tokens: Option<&[u32]>,
    ) -> Result<TopK> {
        let request = TopKRequest {
            targets: &self.targets,
            allowed: &[],
            distribution: DISTRIBUTION,
            temperature: DISTRIBUTION.temperature,
            k: self.k,
            tokens,
        };
        let (_, top_k) = self.decoder.top_k_log_probs(saved, &request)?;
        Ok(top_k)
    }

    fn backward(
        &self,
        saved: SavedActivations,
        logprob_grads: &[f32],
        adapter: &Adapter,
    ) -> Result<Vec<Tensor>> {
        let mut gradients = Gradients::default();
        self.decoder
            .backward(saved, logprob_grads, adapter, &mut gradients)?;
        gradients
            .into_tensors(adapter)?
            .ok_or(ModelError::AnotherDecoder)
    }
}
