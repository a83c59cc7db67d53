//! A softmax that is reduced to k + 1 classes: k given tokens, and all other tokens together.

use std::mem;

use super::{Distribution, SamplingScratch};
use crate::math;

/// Gradients divide by the probability of the other tokens, which must therefore not be 0. Losses
/// treat all lower log-probs as equal to this one.
pub const MIN_LOGPROB: f64 = -70.0;

/// The k + 1 classes of one row of logits.
#[derive(Clone, Copy, Debug)]
pub struct TopKClasses<'a> {
    /// The k tokens, which must be different.
    pub tokens: &'a [u32],
    pub temperature: f32,
}

/// Fills `tokens` with the ids of the largest logits, in descending order. Ties go to the lower id.
pub fn likeliest_tokens(logits: &[f32], tokens: &mut [u32], scratch: &mut SamplingScratch) {
    let k = tokens.len();
    let order = |a: &u32, b: &u32| {
        logits[*b as usize]
            .total_cmp(&logits[*a as usize])
            .then(a.cmp(b))
    };

    // Once k candidates are known, few later tokens beat the lowest of them.
    let candidates = &mut scratch.kept;
    candidates.clear();
    candidates.extend(0..k as u32);
    let mut lowest = f32::NEG_INFINITY;
    for (id, logit) in (0..).zip(logits).skip(k) {
        if *logit <= lowest {
            continue;
        }
        candidates.push(id);
        if candidates.len() == 2 * k {
            candidates.select_nth_unstable_by(k - 1, order);
            candidates.truncate(k);
            lowest = logits[candidates[k - 1] as usize];
        }
    }

    candidates.sort_unstable_by(order);
    tokens.copy_from_slice(&candidates[..k]);
}

impl TopKClasses<'_> {
    /// Writes the log-probs of the k tokens to `out`, followed by that of the others.
    pub fn log_probs(&self, logits: &[f32], out: &mut [f32], scratch: &mut SamplingScratch) {
        let row = self.untruncated().row(logits, None, scratch);
        for (out, token) in out.iter_mut().zip(self.tokens) {
            *out = row.logprob(logits[*token as usize]);
        }
        let others = self.sum_of_others(logits, scratch);
        out[self.tokens.len()] = (others / row.total()).ln() as f32;
    }

    /// Writes the gradient of Σ grads\[c\] · log_prob(c) with respect to the logits to `out`. For a token
    /// j of class c, that is `(grads[c] · p_j / p_c − p_j · Σ grads) / T`.
    fn gradient(
        &self,
        logits: &[f32],
        grads: &[f32],
        out: &mut [f32],
        scratch: &mut SamplingScratch,
    ) {
        let row = self.untruncated().row(logits, None, scratch);
        let inverse_temperature = f64::from(row.inverse_temperature);
        let sum_of_grads: f64 = grads.iter().copied().map(f64::from).sum();

        let others = self.sum_of_others(logits, scratch) / row.total();
        let grad_of_others = f64::from(grads[self.tokens.len()]) / others.max(MIN_LOGPROB.exp());
        let factor = (grad_of_others - sum_of_grads) * inverse_temperature / row.total();
        math::scale(factor as f32, &scratch.exps, out);

        for (token, grad) in self.tokens.iter().zip(grads) {
            let probability = f64::from(row.logprob(logits[*token as usize])).exp();
            let own = f64::from(*grad) - probability * sum_of_grads;
            out[*token as usize] = (own * inverse_temperature) as f32;
        }
    }

    /// Replaces the logits by a gradient: that of the classes with `grads`, plus the one that
    /// `other_gradient` makes of the logits in place.
    pub fn gradient_in_place(
        &self,
        logits: &mut [f32],
        grads: &[f32],
        scratch: &mut SamplingScratch,
        other_gradient: impl FnOnce(&mut [f32], &mut SamplingScratch),
    ) {
        let mut own = mem::take(&mut scratch.masked_logits);
        own.resize(logits.len(), 0.0);
        self.gradient(logits, grads, &mut own, scratch);

        other_gradient(logits, scratch);
        math::add(&own, logits);
        scratch.masked_logits = own;
    }

    fn untruncated(&self) -> Distribution {
        Distribution {
            temperature: self.temperature,
            ..Distribution::FULL
        }
    }

    /// Sums the exponentials of the other tokens, and sets those of the k tokens to 0. Subtracting
    /// from the total would lose a small rest to rounding.
    fn sum_of_others(&self, logits: &[f32], scratch: &mut SamplingScratch) -> f64 {
        for token in self.tokens {
            scratch.exps[*token as usize] = 0.0;
        }
        math::within(logits, 1.0, f32::NEG_INFINITY, &scratch.exps).sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logits(count: usize) -> Vec<f32> {
        let value = |id: usize| ((id * id * 37 + id) % 101) as f32 / 10.0;
        (0..count).map(value).collect()
    }

    fn exact_log_probs(logits: &[f64], classes: &TopKClasses<'_>) -> Vec<f64> {
        let exp = |logit: &f64| (logit / f64::from(classes.temperature)).exp();
        let total: f64 = logits.iter().map(exp).sum();
        let others = (0..).zip(logits);
        let others = others.filter(|(id, _)| !classes.tokens.contains(id));
        let others: f64 = others.map(|(_, logit)| exp(logit)).sum();
        let listed = classes.tokens.iter().map(|id| exp(&logits[*id as usize]));
        let sums = listed.chain([others]);
        sums.map(|sum| (sum / total).ln()).collect()
    }

    #[test]
    fn the_likeliest_tokens_are_the_start_of_a_stable_sort() {
        let logits = logits(700);
        let mut sorted: Vec<u32> = (0..700).collect();
        sorted.sort_by(|a, b| logits[*b as usize].total_cmp(&logits[*a as usize]));

        for k in [1, 2, 31, 350, 699, 700] {
            let mut tokens = vec![0; k];
            likeliest_tokens(&logits, &mut tokens, &mut SamplingScratch::default());
            assert_eq!(tokens, sorted[..k]);
        }
    }

    #[test]
    fn log_probs_and_gradients_are_exact_even_if_the_rest_is_tiny() {
        for lead in [0.0, 25.0] {
            let mut logits = logits(600);
            logits[7] += lead;
            let classes = TopKClasses {
                tokens: &[7, 599, 0],
                temperature: 0.8,
            };
            let grads = [0.3, -0.2, 0.05, -0.6];
            let scratch = &mut SamplingScratch::default();
            let exact: Vec<f64> = logits.iter().copied().map(f64::from).collect();

            let mut found = [0.0; 4];
            classes.log_probs(&logits, &mut found, scratch);
            for (found, expected) in found.iter().zip(exact_log_probs(&exact, &classes)) {
                assert!((f64::from(*found) - expected).abs() < 2e-5, "{found}");
            }

            classes.gradient_in_place(&mut logits, &grads, scratch, |logits, _| logits.fill(1.0));
            for id in [0, 1, 7, 55, 598, 599] {
                let loss = |shift: f64| {
                    let mut shifted = exact.clone();
                    shifted[id] += shift;
                    let terms = exact_log_probs(&shifted, &classes).into_iter().zip(grads);
                    terms.map(|(p, grad)| p * f64::from(grad)).sum::<f64>()
                };
                let expected = 1.0 + (loss(1e-5) - loss(-1e-5)) / 2e-5;
                assert!((f64::from(logits[id]) - expected).abs() < 1e-5, "{id}");
            }
        }
    }
}
