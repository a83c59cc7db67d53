//! The `l1_exact` and `l1_max` rewards for length control: the answer should be correct and have
//! the requested length ("L1: Controlling How Long A Reasoning Model Thinks", arXiv 2503.04697,
//! equations 1 and 2).
//!
//! - exact: `correct - alpha * |target - len|`
//! - max: `correct * clip(alpha * (target - len) + delta, 0, 1)`
//!
//! By default `alpha` is 0.0003 and `delta` is 0.5. Lengths are in tokens. The target length comes
//! from the config or from the prompt ("Think for 1024 tokens."). The Tina paper's code calls these
//! `len_reward_l1_exact` and `len_reward_l1_max`.

use regex::{Regex, regex};
use tina_config_schema::section;

use crate::{
    Compat, CompletionView, PendingScore, Rule, RuleOutput, Verifier, VerifierName,
    pattern::Pattern,
    rule::{LengthRewardError, length_range},
};

/// Declares a length-control reward (`l1_exact` or `l1_max`) from its own config keys and its
/// formula, and adds the config keys that both rewards have.
macro_rules! l1 {
    ($(#[doc = $doc:literal])* $kind:ident { $($own:tt)* } $($value:tt)*) => {
        section! {
            $(#[doc = $doc])*
            $kind {
                /// The verifier that compares the answers, as for `accuracy`.
                verifier: Option<VerifierName> = None;
                /// The requested length. Unset: read from the prompt.
                #[unit = "tokens"]
                target: Option<u64> = None;
                /// Regular expression whose first group is the length in the prompt. Unset: one that finds
                /// "Think for N tokens".
                #[public = Text]
                target_pattern: Option<Pattern> = None;
                /// Penalty per token of difference from the requested length.
                #[range = 0.0..]
                alpha: f64 = 0.0003;
                $($own)*
                /// Reproduce the scores of this published implementation: `tina`.
                #[check = Compat::one_of(&[Compat::Tina])]
                compat: Option<Compat> = None;
            }
        }

        impl L1 for $kind {
            fn keys(&self) -> L1Settings<'_> {
                let usual = regex!(r"Think for (?:a maximum of |maximum )?(\d+) tokens");
                L1Settings {
                    verifier: Verifier::for_length_reward(self.verifier, self.compat),
                    target: self.target,
                    pattern: self.target_pattern.as_ref().map_or(usual, |pattern| &pattern.0),
                    compat: self.compat,
                }
            }

            $($value)*
        }
    };
}

l1! {
    /// 1 for a correct answer, minus a penalty for any difference from the requested length.
    L1Exact {}

    fn value(&self, length: f64, target: f64, correct: bool) -> f64 {
        f64::from(correct) - self.alpha * (target - length).abs()
    }
}

l1! {
    /// Between 0 and 1 for a correct answer, less the longer it is relative to the requested length; else 0.
    L1Max {
        /// Reward of a correct answer of exactly the requested length.
        delta: f64 = 0.5;
    }

    fn value(&self, length: f64, target: f64, correct: bool) -> f64 {
        let room = (self.alpha * (target - length) + self.delta).clamp(0.0, 1.0);
        if correct { room } else { 0.0 }
    }
}

/// The settings that the length-control rewards `l1_exact` and `l1_max` have in common.
struct L1Settings<'a> {
    verifier: Verifier,
    target: Option<u64>,
    pattern: &'a Regex,
    compat: Option<Compat>,
}

impl L1Settings<'_> {
    /// Returns the target length from the config, or else from the pattern's last match in the
    /// prompt.
    fn target(&self, prompt: &str) -> Result<u64, LengthRewardError> {
        if let Some(target) = self.target {
            return Ok(target);
        }
        let found = self.pattern.captures_iter(prompt).last();
        found
            .and_then(|found| found.get(1)?.as_str().parse().ok())
            .ok_or_else(|| LengthRewardError::NoTargetLength {
                pattern: self.pattern.to_string(),
            })
    }
}

trait L1 {
    fn keys(&self) -> L1Settings<'_>;

    fn value(&self, length: f64, target: f64, correct: bool) -> f64;
}

impl<T: L1> Rule for T {
    fn weighs_lengths(&self) -> Option<(Verifier, Option<Compat>)> {
        let keys = self.keys();
        Some((keys.verifier, keys.compat))
    }

    /// The score depends on the group's other completions only if `compat` is set, which reproduces
    /// the Tina paper's code.
    fn is_relative(&self) -> bool {
        self.keys().compat.is_some()
    }

    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        let keys = self.keys();
        let share = completion.measure(keys.verifier, keys.compat);
        let share = share.and_then(|(length, correct)| {
            let target = keys.target(completion.reply.prompt())? as f64;
            let value = self.value(length as f64, target, correct);
            Ok(PendingScore { length, value })
        });
        match share {
            Ok(share) if self.is_relative() => RuleOutput::Pending(share),
            share => share.map(|share| share.value).into(),
        }
    }

    /// As in the Tina paper's code, every completion of a group gets 0 if they all have the same
    /// length.
    fn finish(&self, shares: &[PendingScore]) -> Vec<f64> {
        let same = length_range(shares).is_none();
        let value = |share: &PendingScore| if same { 0.0 } else { share.value };
        shares.iter().map(value).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_is_read_from_the_prompt() {
        let rule = L1Exact {
            verifier: None,
            target: None,
            target_pattern: None,
            alpha: 0.0003,
            compat: None,
        };
        let of = |prompt| rule.keys().target(prompt);
        assert_eq!(of("2+2?\nThink for 1024 tokens."), Ok(1024));
        assert_eq!(of("Think for a maximum of 300 tokens."), Ok(300));
        assert_eq!(of("Think for 1 tokens. Think for 2 tokens."), Ok(2));
        assert!(of("2+2?").is_err());
    }
}
