//! The `length` reward: a length penalty relative to the other completions of the group (Kimi k1.5,
//! arXiv 2501.12599, section 2.3.3).
//!
//! `λ = 0.5 - (len - min_len) / (max_len - min_len)` over the completions of one prompt. A correct
//! answer gets `λ`, and an incorrect one gets `min(0, λ)`. If all have the same length, all get 0.
//!
//! Lengths are in tokens, and unscored completions are excluded. The Tina paper's code and Open-R1
//! call this `len_reward`.

use tina_config_schema::section;

use crate::{
    Compat, CompletionView, PendingScore, Rule, RuleOutput, Verifier, VerifierName,
    rule::length_range,
};

section! {
    /// Length penalty: completions that are shorter than the others of their group earn more.
    Length {
        /// The verifier that compares the answers, as for `accuracy`.
        verifier: Option<VerifierName> = None;
        /// Reproduce the scores of this published implementation: `tina`, `open-r1`,
        /// `open-r1-base`.
        #[check = Compat::one_of(&Compat::EARLY)]
        compat: Option<Compat> = None;
    }
}

impl Rule for Length {
    fn weighs_lengths(&self) -> Option<(Verifier, Option<Compat>)> {
        let verifier = Verifier::for_length_reward(self.verifier, self.compat);
        Some((verifier, self.compat))
    }

    fn is_relative(&self) -> bool {
        true
    }

    /// Records the completion's length and correctness (1 or 0). `finish` computes the reward once
    /// the whole group is known.
    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        let verifier = Verifier::for_length_reward(self.verifier, self.compat);
        let measured = completion.measure(verifier, self.compat);
        match measured.map(|(length, correct)| (length, f64::from(correct))) {
            Ok((length, value)) => RuleOutput::Pending(PendingScore { length, value }),
            Err(reason) => Err(reason).into(),
        }
    }

    fn finish(&self, shares: &[PendingScore]) -> Vec<f64> {
        let Some((min, max)) = length_range(shares) else {
            return vec![0.0; shares.len()];
        };
        let value = |share: &PendingScore| {
            let lambda = 0.5 - (share.length - min) as f64 / (max - min) as f64;
            let most = if share.value >= 1.0 { 0.5 } else { 0.0 };
            lambda.min(most)
        };
        shares.iter().map(value).collect()
    }
}
