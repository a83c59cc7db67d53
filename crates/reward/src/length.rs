//! `length`: shorter than the others of the group is better (Kimi k1.5, arXiv 2501.12599, section
//! 2.3.3, "length penalty").
//!
//! `λ = 0.5 - (len - min_len) / (max_len - min_len)` over the completions of one prompt; a right
//! answer gets `λ`, a wrong one `min(0, λ)`; where all are equally long, all get 0.
//!
//! Lengths are in tokens, and a completion whose answer could not be judged takes no part. Published as
//! `len_reward` (Tina and Open-R1).

use tina_config_schema::section;

use crate::{Compat, CompletionView, Finding, Judge, Rule, Share, VerifierName, rule::range};

section! {
    /// Completions that are shorter than the others of their group earn more.
    Length {
        /// How the answer is compared, as for `accuracy`.
        judge: Option<VerifierName> = None;
        /// Reproduce the results of this published code: `tina`, `open-r1`, `open-r1-base`.
        #[check = Compat::one_of(&Compat::EARLY)]
        compat: Option<Compat> = None;
    }
}

impl Rule for Length {
    fn weighs_lengths(&self) -> Option<(Judge, Option<Compat>)> {
        let judge = Judge::beside_length(self.judge, self.compat);
        Some((judge, self.compat))
    }

    fn is_relative(&self) -> bool {
        true
    }

    /// The share's value is 1 for a right answer, 0 for a wrong one.
    fn score(&self, completion: &CompletionView<'_>) -> Finding {
        let verifier = Judge::beside_length(self.judge, self.compat);
        let measured = completion.measure(verifier, self.compat);
        match measured.map(|(length, correct)| (length, f64::from(correct))) {
            Ok((length, value)) => Finding::Share(Share { length, value }),
            Err(reason) => Err(reason).into(),
        }
    }

    fn finish(&self, shares: &[Share]) -> Vec<f64> {
        let Some((min, max)) = range(shares) else {
            return vec![0.0; shares.len()];
        };
        let value = |share: &Share| {
            let lambda = 0.5 - (share.length - min) as f64 / (max - min) as f64;
            let most = if share.value >= 1.0 { 0.5 } else { 0.0 };
            lambda.min(most)
        };
        shares.iter().map(value).collect()
    }
}
