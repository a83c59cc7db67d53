//! The checks of distillation's kernels. The first two compare results from the GPU's own logits, so
//! their tolerance needn't allow for bf16.

use tina_model_files::Result;

use super::{Pair, Side, at_temperature};
use crate::{
    AllowedTokens, ForwardOptions, PackedRows, SavePolicy, SavedActivations, Target, TopK,
    TopKRequest,
    kernels::{distribution::MIN_LOGPROB, scatter::mix},
    vectors::{largest, signed_values},
};

const TEMPERATURE: f32 = 0.9;
const TARGETS: usize = 4;
/// A grammar forbids about half of the vocabulary for this target.
const MASKED_TARGET: usize = 2;
/// The k tokens are one in this many of the vocabulary, so that errors in them and in the rest show alike.
const TOKEN_STRIDE: usize = 4;

/// A forward pass with a few targets.
struct ShortPass<'a> {
    side: &'a Side,
    saved: SavedActivations,
    targets: Vec<Target>,
    allowed: Vec<AllowedTokens>,
}

impl<'a> ShortPass<'a> {
    fn new(side: &'a Side, save: SavePolicy) -> Result<Self> {
        let mut rows = PackedRows::new();
        let targets = rows
            .push_group(&side.tokens(4, 7), &[&side.tokens(TARGETS, 8)])
            .concat();
        let mut allowed = vec![AllowedTokens::ALL; TARGETS];
        allowed[MASKED_TARGET] = random_mask(
            side.decoder.config().vocab_size,
            targets[MASKED_TARGET].token,
        );
        let options = ForwardOptions {
            save,
            dropout: None,
        };
        Ok(Self {
            side,
            saved: side.decoder.forward(&rows, Some(&side.adapter), &options)?,
            targets,
            allowed,
        })
    }

    fn vocab_size(&self) -> usize {
        self.side.decoder.config().vocab_size
    }

    /// Returns the targets' own log-probs, and those of the classes.
    fn compute(&mut self, k: usize, tokens: Option<&[u32]>) -> Result<(Vec<f32>, TopK)> {
        let request = TopKRequest {
            targets: &self.targets,
            allowed: &self.allowed,
            distribution: at_temperature(TEMPERATURE),
            temperature: TEMPERATURE,
            k,
            tokens,
        };
        let (scored, top_k) = self
            .side
            .decoder
            .top_k_log_probs(&mut self.saved, &request)?;
        Ok((scored.iter().map(|token| token.logprob).collect(), top_k))
    }

    /// Computes the log-probs of evenly spaced tokens, which begin with each target's own.
    fn spaced_tokens(&mut self, stride: usize) -> Result<(Vec<f32>, TopK)> {
        let vocab = self.vocab_size();
        let k = (vocab / stride).max(1);
        let mut tokens = Vec::new();
        for target in &self.targets {
            let ids = (target.token as usize..).step_by(stride).take(k);
            tokens.extend(ids.map(|id| (id % vocab) as u32));
        }
        self.compute(k, Some(&tokens))
    }

    /// Whether exactly the forbidden ones among the k tokens are impossible.
    fn follows_masks(&self, top_k: &TopK) -> bool {
        self.allowed.iter().enumerate().all(|(position, allowed)| {
            let mut classes = top_k
                .tokens_at(position)
                .iter()
                .zip(top_k.logprobs_at(position));
            classes.all(|(token, logprob)| allowed.contains(*token) == is_possible(*logprob))
        })
    }
}

impl Pair {
    /// The target's class must have its log-prob, and the probabilities of all classes must add up to 1.
    pub(super) fn top_k_log_probs(&mut self) -> Result<f32> {
        let mut pass = ShortPass::new(&self.gpu, SavePolicy::Nothing)?;
        let (own, top_k) = pass.spaced_tokens(TOKEN_STRIDE)?;
        if !pass.follows_masks(&top_k) {
            return Ok(f32::INFINITY);
        }

        let mut errors = Vec::new();
        for (position, own) in own.iter().enumerate() {
            let logprobs = top_k.logprobs_at(position);
            let total: f64 = logprobs
                .iter()
                .map(|logprob| f64::from(*logprob).exp())
                .sum();
            errors.extend([logprobs[0] - own, total as f32 - 1.0]);
        }
        Ok(largest(errors.into_iter()))
    }

    /// The selected tokens must have the largest log-probs of the whole vocabulary.
    pub(super) fn top_k_selection(&mut self) -> Result<f32> {
        let mut pass = ShortPass::new(&self.gpu, SavePolicy::Nothing)?;
        let (_, all) = pass.spaced_tokens(1)?;
        let k = pass.vocab_size().div_ceil(TOKEN_STRIDE);
        let selected = match pass.compute(k, None) {
            Ok((_, selected)) => selected,
            // As a failed check, this gets the self-test's fallbacks.
            Err(error) if error.is_wrong_results() => return Ok(f32::INFINITY),
            Err(error) => return Err(error),
        };

        let mut errors = Vec::new();
        for position in 0..TARGETS {
            let expected = descending(&all, position);
            let found = descending(&selected, position);
            errors.extend(expected.iter().zip(found).map(|(a, b)| a - b));
        }
        Ok(largest(errors.into_iter()))
    }

    pub(super) fn top_k_backward(&mut self) -> Result<f32> {
        self.compare(|side| {
            let mixed = gradients(side, grads_of_all_classes)?;
            Ok([mixed, gradients(side, grads_of_rest)?].concat())
        })
    }
}

/// Returns the gradients for the derivatives that `logprob_grads` chooses for the pass's classes.
fn gradients(side: &Side, logprob_grads: fn(&TopK) -> Vec<f32>) -> Result<Vec<Vec<f32>>> {
    let mut pass = ShortPass::new(side, SavePolicy::ALL)?;
    let (_, top_k) = pass.spaced_tokens(TOKEN_STRIDE)?;
    side.gradients(pass.saved, &logprob_grads(&top_k))
}

/// At these sizes, the target, the k tokens and the rest have similar shares of the gradient.
fn grads_of_all_classes(top_k: &TopK) -> Vec<f32> {
    let vocab = (top_k.k * TOKEN_STRIDE) as f32;
    let mut grads = signed_values(TARGETS, 4);
    grads.iter_mut().for_each(|grad| *grad /= vocab.sqrt());

    for position in 0..TARGETS {
        let values = signed_values(top_k.k, 5 + position as u64);
        for (value, logprob) in values.iter().zip(top_k.logprobs_at(position)) {
            // No loss has a derivative for a forbidden token.
            let grad = if is_possible(*logprob) { *value } else { 0.0 };
            grads.push(grad / top_k.k as f32);
        }
        grads.push(1.0);
    }
    grads
}

/// An error in a part of the rest only stands out if nothing else has a derivative. As in pure
/// distillation, the targets have none.
fn grads_of_rest(top_k: &TopK) -> Vec<f32> {
    let mut grads = vec![0.0; TARGETS + top_k.logprobs.len()];
    for classes in grads[TARGETS..].chunks_exact_mut(top_k.k + 1) {
        classes[top_k.k] = 1.0;
    }
    grads
}

fn random_mask(vocab_size: usize, target: u32) -> AllowedTokens {
    let words = 1..=vocab_size.div_ceil(32) as u64;
    let mut bits: Vec<u32> = words.map(|word| mix(word) as u32).collect();
    bits[target as usize / 32] |= 1 << (target % 32);
    AllowedTokens::from_bits(&bits)
}

fn is_possible(logprob: f32) -> bool {
    f64::from(logprob) > MIN_LOGPROB
}

/// Returns the log-probs of the k tokens at a position, from the largest to the smallest.
fn descending(top_k: &TopK, position: usize) -> Vec<f32> {
    let mut logprobs = top_k.logprobs_at(position)[..top_k.k].to_vec();
    logprobs.sort_by(|a, b| b.total_cmp(a));
    logprobs
}
