//! Whether a completion's answer is right: the question that several rewards share.

use tina_config_schema::choices;
use tina_verifier::{Judgement, MathConfig, Outcome};

use crate::{Compat, ReferenceAnswer, calls};

choices! {
    /// A judge that a config can ask for.
    VerifierName {
        Boxed = "boxed",
        Numeric = "numeric",
    }
}

/// What decides whether an answer is right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Judge {
    /// As a person would: [`ReferenceAnswer::judge`].
    Answer,
    /// The last closed box is the gold answer.
    Boxed,
    /// The last number is the gold answer.
    Numeric,
    /// The calls of functions are those of the gold answer.
    Calls,
    /// math-verify as it is without arguments.
    MathVerify,
    /// math-verify as the paper's rewards configure it.
    Paper,
    /// The same as Open-R1's length and cosine rewards do, and its accuracy at first: the gold answer
    /// is looked for in LaTeX only, and is compared with the answer's place taken.
    Reversed,
}

impl Judge {
    /// The judge that is asked for, or that published code has.
    pub(crate) fn of(asked: Option<VerifierName>, compat: Option<Compat>, reversed: bool) -> Self {
        match (asked, compat) {
            (Some(VerifierName::Boxed), _) => Self::Boxed,
            (Some(VerifierName::Numeric), _) => Self::Numeric,
            (None, None) => Self::Answer,
            (None, Some(Compat::MathVerify)) => Self::MathVerify,
            (None, Some(_)) if reversed => Self::Reversed,
            (None, Some(_)) => Self::Paper,
        }
    }

    /// [`Judge::of`] a reward that weighs lengths too.
    pub(crate) fn beside_length(asked: Option<VerifierName>, compat: Option<Compat>) -> Self {
        Self::of(asked, compat, Compat::is_early(compat))
    }

    /// Why it can judge no completion beside this gold answer; `None`: it can.
    pub fn unjudged(self, reference: &ReferenceAnswer) -> Option<String> {
        self.explain(reference, "", "").outcome.decided().err()
    }

    /// Whether a completion's text has the gold answer, why not, and what was taken for its answer. `prompt`:
    /// what the model was to continue; empty: not known. Of several gold answers any is right.
    pub fn explain(self, reference: &ReferenceAnswer, text: &str, prompt: &str) -> Judgement {
        let rank = |verification: &Judgement| match verification.outcome {
            Outcome::Equal => 0,
            // The one that can't be judged might have been right, unless this judge has no use for it.
            Outcome::NotJudged(_) if verification.outcome.lacks_gold() => 3,
            Outcome::NotJudged(_) => 1,
            Outcome::Different(_) => 2,
        };
        let compare = |one| self.compare(one, text, prompt);
        let best = reference.each().iter().map(compare).min_by_key(rank);
        best.unwrap_or_else(|| self.compare(reference, text, prompt))
    }

    fn compare(self, reference: &ReferenceAnswer, text: &str, prompt: &str) -> Judgement {
        match self {
            Self::Answer => reference.judge(text, Some(prompt).filter(|prompt| !prompt.is_empty())),
            Self::Boxed => reference.judge_box(text),
            Self::Numeric => reference.judge_last_number(text),
            Self::Calls => calls::judge(reference.text(), text, prompt),
            Self::MathVerify => MathConfig::reference().verify(reference.text(), text),
            Self::Paper => MathConfig::tina().verify(reference.text(), text),
            Self::Reversed => MathConfig::reversed().verify(reference.text(), text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Comma;

    #[test]
    fn any_of_several_answers_is_right() {
        let texts = ["New York", "NYC", "7"].map(str::to_owned);
        let reference = ReferenceAnswer::any_of(&texts, Comma::Unknown);
        for reference in [reference.clone(), ReferenceAnswer::read(reference.text())] {
            let correct =
                |judge: Judge, text: &str| judge.explain(&reference, text, "").outcome.verdict();
            assert_eq!(correct(Judge::Answer, "It is NYC."), Some(true));
            assert_eq!(correct(Judge::Answer, "New York"), Some(true));
            assert_eq!(correct(Judge::Answer, "Boston"), Some(false));
            assert_eq!(correct(Judge::Boxed, "\\boxed{NYC}"), Some(true));
            assert_eq!(correct(Judge::Numeric, "so 7"), Some(true));
            assert_eq!(Judge::Numeric.unjudged(&reference), None);
        }
    }
}
