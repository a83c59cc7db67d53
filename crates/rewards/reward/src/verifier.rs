//! The rule-based verifiers that rewards use to decide whether an answer is correct.

use tina_config_schema::choices;
use tina_reply::ParsedReply;
use tina_verifier::{Difference, MathConfig, UnscoredReason, Verification, VerifyOutcome};

use crate::{
    Compat, ReferenceAnswer, calls,
    task::{Output, TaskName},
};

choices! {
    /// A verifier that the `verifier` key of a config can select.
    VerifierName {
        Boxed = "boxed",
        Numeric = "numeric",
    }
}

/// A rule-based verifier, which decides whether an answer is correct.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verifier {
    /// The general answer verifier, [`ReferenceAnswer::verify`].
    General,
    /// The last closed `\boxed{…}` must equal the reference answer.
    Boxed,
    /// The last number must equal the reference answer.
    Numeric,
    /// The tool calls must match those of the reference answer.
    ToolCalls,
    /// The answer must match exactly, in everything that counts for this task.
    Task(TaskName),
    /// math-verify with its default arguments.
    MathVerify,
    /// math-verify as it is configured by the accuracy reward of the Tina paper.
    Paper,
    /// math-verify with its two arguments swapped, and with the reference answer extracted from
    /// LaTeX only. Open-R1 calls it this way in its length and cosine rewards, and in its original
    /// accuracy reward.
    Reversed,
}

impl Verifier {
    /// Returns the verifier that decides whether an output of this task is correct.
    pub fn for_task(task: TaskName) -> Self {
        if task.has_own_metrics() {
            Self::Task(task)
        } else {
            Self::General
        }
    }

    /// Returns the verifier that the config selects, or else the one that `compat` implies.
    pub(crate) fn from_config(
        selected: Option<VerifierName>,
        compat: Option<Compat>,
        reversed: bool,
    ) -> Self {
        match (selected, compat) {
            (Some(VerifierName::Boxed), _) => Self::Boxed,
            (Some(VerifierName::Numeric), _) => Self::Numeric,
            (None, None) => Self::General,
            (None, Some(Compat::MathVerify)) => Self::MathVerify,
            (None, Some(_)) if reversed => Self::Reversed,
            (None, Some(_)) => Self::Paper,
        }
    }

    /// Like [`Verifier::from_config`], for a reward that also depends on the completion's length.
    pub(crate) fn for_length_reward(
        selected: Option<VerifierName>,
        compat: Option<Compat>,
    ) -> Self {
        Self::from_config(selected, compat, Compat::is_early(compat))
    }

    /// Returns why this verifier can't score any completion against this reference answer, or
    /// `None` if it can.
    pub fn unscorable_reason(self, reference: &ReferenceAnswer) -> Option<UnscoredReason> {
        self.verify(reference, &ParsedReply::without_prompt(""))
            .outcome
            .correctness()
            .err()
    }

    /// Verifies a completion, and returns the outcome and the extracted answer. If there are
    /// several reference answers, matching any of them is correct.
    pub fn verify(self, reference: &ReferenceAnswer, reply: &ParsedReply<'_>) -> Verification {
        let rank = |verification: &Verification| match verification.outcome {
            VerifyOutcome::Equal => 0,
            // With several reference answers, the best outcome is reported. An inconclusive
            // comparison ranks above a mismatch, because it might have been a match. A reference
            // answer that the verifier can't use at all ranks last.
            VerifyOutcome::Unscored(_) if verification.outcome.lacks_reference() => 3,
            VerifyOutcome::Unscored(_) => 1,
            VerifyOutcome::Different(_) => 2,
        };
        let compare = |one| self.compare(one, reply);
        let best = reference.each().iter().map(compare).min_by_key(rank);
        best.unwrap_or_else(|| self.compare(reference, reply))
    }

    fn compare(self, reference: &ReferenceAnswer, reply: &ParsedReply<'_>) -> Verification {
        match self {
            Self::General => reference.verify_reply(reply),
            Self::Boxed => reference.verify_boxed(reply),
            Self::Numeric => reference.verify_last_number(reply),
            Self::ToolCalls => calls::verify_tool_calls(reference.text(), reply),
            Self::Task(task) => match_exactly(task, &Output::new(reply, reference)),
            // The published code searches the reasoning too.
            Self::MathVerify => MathConfig::math_verify().verify(reference.text(), reply.text()),
            Self::Paper => MathConfig::tina().verify(reference.text(), reply.text()),
            Self::Reversed => MathConfig::reversed().verify(reference.text(), reply.text()),
        }
    }
}

fn match_exactly(task: TaskName, output: &Output<'_>) -> Verification {
    let outcome = if output.references.iter().all(|text| text.is_empty()) {
        VerifyOutcome::Unscored(UnscoredReason::NoReference)
    } else if output.text.is_empty() {
        VerifyOutcome::Different(Difference::NoAnswer)
    } else if task.task().is_exact_match(output) {
        VerifyOutcome::Equal
    } else {
        VerifyOutcome::Different(Difference::Unequal)
    };
    let answer = (!output.text.is_empty()).then(|| output.text.to_owned());
    Verification { outcome, answer }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CommaStyle;

    #[test]
    fn any_of_several_answers_is_correct() {
        let texts = ["New York", "NYC", "7"].map(str::to_owned);
        let reference = ReferenceAnswer::any_of(&texts, CommaStyle::Unknown);
        for reference in [reference.clone(), ReferenceAnswer::read(reference.text())] {
            let correct = |verifier: Verifier, text: &str| {
                verifier
                    .verify(&reference, &ParsedReply::without_prompt(text))
                    .outcome
                    .is_correct()
            };
            assert_eq!(correct(Verifier::General, "It is NYC."), Some(true));
            assert_eq!(correct(Verifier::General, "New York"), Some(true));
            assert_eq!(correct(Verifier::General, "Boston"), Some(false));
            assert_eq!(correct(Verifier::Boxed, "\\boxed{NYC}"), Some(true));
            assert_eq!(correct(Verifier::Numeric, "so 7"), Some(true));
            assert_eq!(Verifier::Numeric.unscorable_reason(&reference), None);
        }
    }
}
