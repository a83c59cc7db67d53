//! The `cosine` reward: longer correct answers earn less, and longer incorrect answers are
//! penalized less ("Demystifying Long Chain-of-Thought Reasoning", arXiv 2502.03373, appendix C.1).
//!
//! `r = end + (start - end) / 2 * (1 + cos(π * min(1, len / max_len)))`, where `start` is the
//! reward at length 0 and `end` the reward at `max_len` and beyond. It runs from `max_correct` to
//! `min_correct` for a correct answer, and from `min_wrong` to `max_wrong` for an incorrect one.
//! Lengths are in tokens. This matches TRL's `get_cosine_scaled_reward`.

use tina_config_schema::section;

use crate::{Compat, CompletionView, RewardScore, Rule, RuleOutput, Verifier, VerifierName};

/// The default `max_len`, in characters, of the cosine reward in the Tina paper's code and in
/// Open-R1.
const EARLY_MAX_LEN: u64 = 1000;

section! {
    /// Cosine length scaling: longer correct answers earn less, and longer incorrect answers are
    /// penalised less.
    Cosine {
        /// The verifier that compares the answers, as for `accuracy`.
        verifier: Option<VerifierName> = None;
        /// Length at which the curve ends. Unset: sampling.max_tokens. With the `compat` values `tina`, `open-r1`
        /// and `open-r1-base` it is in characters, and 1000 if unset.
        #[unit = "tokens"]
        #[range = 1..]
        max_len: Option<u64> = None;
        /// Reward of an incorrect answer of length 0. Unset: -1, or 0 with the `compat` values
        /// `tina`, `open-r1` and `open-r1-base`.
        min_wrong: Option<f64> = None;
        /// Reward of an incorrect answer of length max_len.
        max_wrong: f64 = -0.5;
        /// Reward of a correct answer of length max_len.
        min_correct: f64 = 0.5;
        /// Reward of a correct answer of length 0.
        max_correct: f64 = 1.0;
        /// Reproduce the scores of this published implementation: `tina`, `open-r1`,
        /// `open-r1-base`, `trl`.
        #[check = Compat::early_or_trl]
        compat: Option<Compat> = None;
    }
}

impl Rule for Cosine {
    fn weighs_lengths(&self) -> Option<(Verifier, Option<Compat>)> {
        let verifier = Verifier::for_length_reward(self.verifier, self.compat);
        Some((verifier, self.compat))
    }

    fn apply_defaults(&mut self, max_tokens: u64) {
        if !Compat::is_early(self.compat) {
            self.max_len.get_or_insert(max_tokens);
        }
    }

    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        let verifier = Verifier::for_length_reward(self.verifier, self.compat);
        if Compat::is_early(self.compat) && completion.outcome(verifier).lacks_reference() {
            return RewardScore::Scored(1.0).into();
        }
        let value = |(length, correct)| self.value(length, correct);
        completion.measure(verifier, self.compat).map(value).into()
    }
}

impl Cosine {
    fn value(&self, length: u64, correct: bool) -> f64 {
        let early = Compat::is_early(self.compat);
        let mut progress = length as f64 / self.max_len.unwrap_or(EARLY_MAX_LEN) as f64;
        if !early {
            progress = progress.min(1.0);
        }
        let (end, start) = if correct {
            (self.min_correct, self.max_correct)
        } else {
            let start = if early { 0.0 } else { -1.0 };
            (self.max_wrong, self.min_wrong.unwrap_or(start))
        };
        end + 0.5 * (start - end) * (1.0 + (progress * std::f64::consts::PI).cos())
    }
}
