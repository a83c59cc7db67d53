//! The verdict on a completion.

use super::{
    MathConfig,
    equal::{Stop, equal},
    fuel::{Fuel, VERDICT},
    parse::ParseError::{self, OutOfFuel},
    read::{Extracted, read},
};

/// What the verdict is, and what it rests on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Judgement {
    pub outcome: Outcome,
    /// The completion's answer as it is written there; none if none was found.
    pub answer: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The answer is the gold.
    Equal,
    /// It is not.
    Different(Difference),
    /// It could not be told: not the same as [`Outcome::Different`].
    NotJudged(Unjudged),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Difference {
    #[error("no answer found")]
    NoAnswer,
    #[error("the answer is not understood: {0}")]
    NotUnderstood(ParseError),
    #[error("not equal")]
    Unequal,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unjudged {
    #[error("no answer found in the gold")]
    NoReference,
    #[error("the gold answer {0:?} is not a number")]
    NotANumber(String),
    #[error("the gold is not understood: {0}")]
    ReferenceAnswer(String),
    #[error("{0}")]
    TooMuchWork(String),
}

impl Outcome {
    /// The outcome of a comparison; `why` is the reason if the answers differ.
    pub(crate) fn of(same: Result<bool, Stop>, why: Difference) -> Self {
        match same {
            Ok(true) => Self::Equal,
            Ok(false) => Self::Different(why),
            Err(stop) => Self::NotJudged(Unjudged::TooMuchWork(stop.to_string())),
        }
    }

    /// True, false, or not known.
    pub fn verdict(&self) -> Option<bool> {
        self.decided().ok()
    }

    /// Right or wrong, or why that is not known.
    pub fn decided(&self) -> Result<bool, String> {
        match self {
            Self::NotJudged(why) => Err(why.to_string()),
            judged => Ok(*judged == Self::Equal),
        }
    }

    /// Whether there was no gold answer to judge by.
    pub fn lacks_gold(&self) -> bool {
        use Unjudged::{NoReference, NotANumber};
        matches!(self, Self::NotJudged(NoReference | NotANumber(_)))
    }

    /// Whether published code takes the answer for right: it does so without a gold answer too.
    pub fn published(&self) -> bool {
        *self == Self::Equal || self.lacks_gold()
    }

    /// Why it is not true; none if it is.
    pub fn reason(&self) -> Option<String> {
        match self {
            Self::Equal => None,
            Self::Different(why) => Some(why.to_string()),
            Self::NotJudged(why) => Some(why.to_string()),
        }
    }
}

impl MathConfig {
    /// Judges a completion. `reference` is a text as well: `$\frac{1}{2}$`, `1/2`, `The answer is 1/2.`
    ///
    /// Time is linear in the texts' lengths to find the answers, and bounded from there on. Never panics.
    pub fn verify(&self, reference: &str, completion: &str) -> Judgement {
        let mut fuel = Fuel::new(VERDICT);
        let reference = read(reference, &self.reference, &mut fuel);
        let answer = read(completion, &self.answer, &mut fuel);
        let outcome = self.compare(&reference, &answer, &mut fuel);
        Judgement {
            outcome,
            answer: answer.extracted,
        }
    }

    fn compare(&self, reference: &Extracted, answer: &Extracted, fuel: &mut Fuel) -> Outcome {
        let (Some(_), Some(reference_tree)) = (&reference.extracted, &reference.tree) else {
            return Outcome::NotJudged(Unjudged::NoReference);
        };
        // Text is compared with text alone, as written.
        if reference.text == answer.text {
            return Outcome::Equal;
        }
        let same = match (reference_tree, &answer.tree) {
            (Ok(reference), Some(Ok(answer))) if self.swapped => {
                equal(answer, reference, self.comparison, fuel)
            }
            (Ok(reference), Some(Ok(answer))) => equal(reference, answer, self.comparison, fuel),
            (Err(OutOfFuel(why)), _) | (Ok(_), Some(Err(OutOfFuel(why)))) => Err((*why).into()),
            (Err(parse_error), _) => {
                return Outcome::NotJudged(Unjudged::ReferenceAnswer(parse_error.to_string()));
            }
            (Ok(_), Some(Err(parse_error))) if answer.extracted.is_some() => {
                return Outcome::Different(Difference::NotUnderstood(parse_error.clone()));
            }
            _ => return Outcome::Different(Difference::NoAnswer),
        };
        Outcome::of(same, Difference::Unequal)
    }
}
