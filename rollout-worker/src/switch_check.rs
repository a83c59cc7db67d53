//! Checks that decoding uses the adapter that it is given, and no earlier one.
//!
//! In bf16, rounding moves a log-prob further than many steps of training do, so no comparison of the
//! run's own adapters could show this. Two opposite, deliberately strong adapters can.

use tina_model::{Adapter, Decoder, Distribution, KvCache, LoraConfig, ModelError};

use crate::WorkerError;

const TOKENS: usize = 9;
/// The bounds of the random update are tried in turn, because its effect depends on the model.
const STRENGTHS: [f32; 4] = [0.01, 0.04, 0.16, 0.64];
/// This mean difference of log-probs is several times what rounding to bf16 causes.
const CLEAR_EFFECT: f32 = 0.5;

/// How decoding has failed the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SwitchFault {
    #[error("a strong test adapter has no effect")]
    NoEffect,
    #[error("decoding ignores a strong test adapter")]
    Ignored,
    #[error("decoding doesn't switch from one test adapter to another")]
    NotSwitched,
}

/// An adapter, with the log-probs of a training pass.
struct Candidate {
    adapter: Adapter,
    logprobs: Vec<f32>,
}

impl Candidate {
    /// Adds a random update of at most `bound` to `fresh`, and computes the log-probs of `tokens`.
    fn new(
        decoder: &Decoder,
        fresh: &Adapter,
        bound: f32,
        tokens: &[u32],
    ) -> Result<Self, ModelError> {
        let adapter = fresh.with_random_update(bound, 0)?;
        let logprobs = decoder.sequence_log_probs(tokens, Some(&adapter), &Distribution::FULL)?;
        Ok(Self { adapter, logprobs })
    }
}

/// Decodes with one strong adapter and then with its opposite, and compares both with a training pass.
pub(crate) fn check_adapter_switch(
    decoder: &Decoder,
    lora: &LoraConfig,
    probe: &[u32],
) -> Result<(), WorkerError> {
    let tokens: Vec<u32> = probe.iter().copied().cycle().take(TOKENS).collect();
    let base = decoder.sequence_log_probs(&tokens, None, &Distribution::FULL)?;
    let [first, second] = opposite_adapters(decoder, lora, &tokens)?;

    let mut cache = decoder.new_cache(1, TOKENS)?;
    for (current, other) in [(&first, &second), (&second, &first)] {
        let decoded = decoded_log_probs(decoder, &mut cache, &tokens, &current.adapter)?;
        if let Some(fault) = find_fault(&decoded, &current.logprobs, &other.logprobs, &base) {
            return Err(WorkerError::AdapterSwitch(fault));
        }
    }
    Ok(())
}

fn opposite_adapters(
    decoder: &Decoder,
    lora: &LoraConfig,
    tokens: &[u32],
) -> Result<[Candidate; 2], ModelError> {
    let fresh = Adapter::init(lora, decoder.config(), 0)?;
    let candidate = |bound: f32| Candidate::new(decoder, &fresh, bound / lora.scale(), tokens);

    let mut pair = [candidate(STRENGTHS[0])?, candidate(-STRENGTHS[0])?];
    for strength in &STRENGTHS[1..] {
        if distance(&pair[0].logprobs, &pair[1].logprobs) >= CLEAR_EFFECT {
            break;
        }
        pair = [candidate(*strength)?, candidate(-*strength)?];
    }
    Ok(pair)
}

/// Returns the log-probs of all tokens but the first, as sampling computes them.
fn decoded_log_probs(
    decoder: &Decoder,
    cache: &mut KvCache,
    tokens: &[u32],
    adapter: &Adapter,
) -> Result<Vec<f32>, ModelError> {
    cache.change_adapter();
    let mut logits = Vec::new();
    for (prompt, first_logits) in decoder.prefill(cache, &[&tokens[..1]], Some(adapter))? {
        cache.attach(0, &prompt)?;
        logits = first_logits;
    }

    let mut logprobs = vec![log_prob(&logits, tokens[1])];
    for &[token, next] in tokens[1..].array_windows() {
        decoder.decode(cache, &[(0, token)], Some(adapter), &mut logits)?;
        logprobs.push(log_prob(&logits, next));
    }
    cache.release(0);
    Ok(logprobs)
}

fn log_prob(logits: &[f32], token: u32) -> f32 {
    let largest = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let sum: f32 = logits.iter().map(|logit| (logit - largest).exp()).sum();
    logits[token as usize] - largest - sum.ln()
}

/// Rounding may put the decoded log-probs anywhere near the expected ones, but not much nearer to
/// those of another policy.
fn find_fault(
    decoded: &[f32],
    expected: &[f32],
    other: &[f32],
    base: &[f32],
) -> Option<SwitchFault> {
    let error = distance(decoded, expected);
    if expected == base {
        Some(SwitchFault::NoEffect)
    } else if 2.0 * distance(decoded, base) < error {
        Some(SwitchFault::Ignored)
    } else if 2.0 * distance(decoded, other) < error {
        Some(SwitchFault::NotSwitched)
    } else {
        None
    }
}

/// Returns the mean absolute difference.
fn distance(one: &[f32], other: &[f32]) -> f32 {
    let sum: f32 = one.iter().zip(other).map(|(a, b)| (a - b).abs()).sum();
    sum / one.len() as f32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_stale_adapter_is_told_from_rounding() {
        let (base, expected, other) = ([-2.0, -5.0, -1.0], [-3.0, -3.5, -2.0], [-1.2, -6.5, -0.3]);
        let rounded = |exact: [f32; 3]| [exact[0] + 0.4, exact[1] - 0.07, exact[2] + 0.07];
        let fault = |decoded| find_fault(&rounded(decoded), &expected, &other, &base);

        assert_eq!(fault(expected), None);
        assert!(fault(base).unwrap().to_string().contains("ignores"));
        assert!(fault(other).unwrap().to_string().contains("doesn't switch"));
        assert!(
            find_fault(&base, &base, &base, &base)
                .unwrap()
                .to_string()
                .contains("no effect")
        );
    }
}
