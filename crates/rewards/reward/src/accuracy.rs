//! The `accuracy`, `boxed` and `numeric` rewards: 1 if the answer equals the reference answer, else
//! 0.
//!
//! Source: `accuracy_reward` in Open-R1's `src/open_r1/rewards.py`, which the Tina paper copies.
//! The `after` key follows `reasoning_accuracy_reward` in TRL's `trl/rewards/accuracy_rewards.py`.

use tina_config_schema::section;
use tina_reply::{ParsedReply, ReasoningMode, prefilled_tags};
use tina_verifier::{Difference, VerifyOutcome};

use crate::{Compat, CompletionView, Rule, RuleOutput, Verifier, VerifierName};

section! {
    /// 1 if the completion's answer equals the reference answer, else 0.
    Accuracy {
        /// The rule-based verifier that compares the answers. Unset: the general answer verifier
        /// (with `compat`, that of the published code). `boxed` and `numeric` compare like the
        /// rewards of the same name.
        verifier: Option<VerifierName> = None;
        /// Verify only the text after a marker such as `</think>`. The first listed marker that
        /// occurs in the completion is used, at its last occurrence. If none occurs, the answer is
        /// incorrect. Empty: verify the whole completion.
        #[check = no_empty_text]
        #[public = Text]
        after: Vec<String> = Vec::new();
        /// Reproduce the scores of this published implementation.
        compat: Option<Compat> = None;
    }
}

section! {
    /// 1 if the last `\boxed{…}` of the completion equals the reference answer, else 0.
    Boxed {}
}

section! {
    /// 1 if the last number of the completion is exactly the reference answer, else 0.
    Numeric {}
}

fn no_empty_text(texts: &[String]) -> Option<String> {
    let empty = texts.iter().any(String::is_empty);
    empty.then(|| "must not contain an empty string".to_owned())
}

impl Accuracy {
    fn selected_verifier(&self) -> Verifier {
        let reversed = self.compat == Some(Compat::OpenR1Base);
        Verifier::from_config(self.verifier, self.compat, reversed)
    }
}

impl Rule for Accuracy {
    fn verifier(&self) -> Option<Verifier> {
        Some(self.selected_verifier())
    }

    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        let verifier = self.selected_verifier();
        let reference = completion.reference;
        let after = |end: &String| completion.reply.text().rsplit_once(end.as_str());
        let outcome = match self.after.iter().find_map(after) {
            _ if self.after.is_empty() => completion.outcome(verifier),
            Some((_, rest)) => {
                // The marker has ended any reasoning that the prompt opened.
                let prompt = completion.reply.prompt();
                let prompt = &prompt[..prompt.len() - prefilled_tags(prompt).len()];
                let reply = ParsedReply::new(
                    rest,
                    prompt,
                    completion.reply.format(),
                    ReasoningMode::Optional,
                );
                verifier.verify(reference, &reply).outcome
            }
            None => VerifyOutcome::Different(Difference::NoAnswer),
        };
        let correct = match self.compat {
            Some(Compat::OpenR1Base) => Ok(outcome.is_correct_as_published()),
            // The published reward functions that `compat` reproduces give 0 if there is a
            // reference answer but verification is inconclusive.
            Some(_) if !outcome.lacks_reference() => Ok(outcome == VerifyOutcome::Equal),
            _ => outcome.correctness(),
        };
        correct.map(f64::from).into()
    }
}

/// Implements [`Rule`] for the `boxed` and `numeric` rewards, each of which only runs the verifier
/// with the same name.
macro_rules! verifier_rewards {
    ($($rule:ident),*) => {$(
        impl Rule for $rule {
            fn verifier(&self) -> Option<Verifier> {
                Some(Verifier::$rule)
            }

            fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
                completion.outcome(Verifier::$rule).correctness().map(f64::from).into()
            }
        }
    )*};
}
verifier_rewards!(Boxed, Numeric);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CompletionTokens, OutcomeCache, ReferenceAnswer, RewardScore};

    #[test]
    fn reasoning_that_the_prompt_opened_must_be_closed() {
        let reference = ReferenceAnswer::read("4");
        let after = Accuracy {
            after: vec!["</think>".to_owned()],
            verifier: None,
            compat: None,
        };
        let whole = Accuracy {
            after: Vec::new(),
            verifier: None,
            compat: None,
        };
        let rules: [&dyn Rule; 4] = [&whole, &after, &Boxed {}, &Numeric {}];
        for rule in rules {
            for (text, expected) in [(r"Hm.</think>\boxed{4}", 1.0), (r"\boxed{4}, but", 0.0)] {
                let score = rule.score(&CompletionView {
                    reply: ParsedReply::without_template(text, "2 + 2?<think>\n"),
                    tokens: CompletionTokens::Unknown,
                    reference: &reference,
                    truncated: false,
                    outcomes: OutcomeCache::default(),
                });
                assert_eq!(score, RuleOutput::Score(RewardScore::Scored(expected)));
            }
        }
    }
}
