//! Compares a device's token sampling with the CPU's, given the same logits.

use tina_model_files::Result;

use crate::{Decoder, PromptKv, SampleSpec, SamplingScratch, vectors::largest};

impl Decoder {
    /// Samples a token for each of `specs` after `prompt`, whose last logits are `logits`. Returns the
    /// largest difference from the CPU's log-probs, or infinity if a token is wrong.
    ///
    /// Rounding can move the border between two tokens, so a token is also correct if the CPU samples
    /// it for a random number that differs by up to `slack`.
    pub(crate) fn sampling_error(
        &self,
        prompt: &PromptKv,
        logits: &[f32],
        specs: &[SampleSpec],
        slack: f64,
    ) -> Result<f32> {
        let requests: Vec<_> = specs.iter().map(|spec| (prompt, spec.clone())).collect();
        let sampled = self.first_tokens(&requests)?;

        let mut scratch = SamplingScratch::default();
        let mut errors = Vec::with_capacity(specs.len());
        for (spec, found) in specs.iter().zip(sampled) {
            let found = found.token(spec, &mut scratch);
            let mut masked = logits.to_vec();
            spec.allowed.mask_logits(&mut masked);

            let distribution = spec.distribution;
            let [first, last] = [-slack, slack].map(|shift| {
                distribution
                    .sample(&masked, spec.uniform + shift, &mut scratch)
                    .token
            });
            if !(first..=last).contains(&found.token) {
                return Ok(f32::INFINITY);
            }
            let expected = distribution.log_prob(&masked, found.token, &mut scratch);
            errors.push(expected.logprob - found.logprob);
        }
        Ok(largest(errors.into_iter()))
    }
}
