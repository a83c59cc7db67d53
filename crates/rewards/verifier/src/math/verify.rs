//! The result of verifying a completion, and the math verifier's entry point.

use super::{
    MathConfig,
    equal::{CompareError, equal},
    fuel::{Fuel, WORK_BUDGET},
    parse::ParseError::{self, OutOfFuel},
    read::{Extracted, read},
};

/// The outcome of verifying a completion, with the extracted answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verification {
    pub outcome: VerifyOutcome,
    /// The answer as it is written in the completion, or `None` if no answer was found.
    pub answer: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VerifyOutcome {
    /// The answer matches the reference answer.
    Equal,
    /// The answer is missing or doesn't match.
    Different(Difference),
    /// The verifier could not decide whether the answer is correct. Unlike
    /// [`VerifyOutcome::Different`], this outcome doesn't mean that the answer is incorrect.
    Unscored(UnscoredReason),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Difference {
    #[error("no answer found")]
    NoAnswer,
    #[error("the answer can't be parsed: {0}")]
    Unparsable(ParseError),
    #[error("not equal")]
    Unequal,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnscoredReason {
    #[error("no answer found in the reference answer")]
    NoReference,
    #[error("the reference answer {0:?} is not a number")]
    NotANumber(String),
    #[error("the reference answer can't be parsed: {0}")]
    ReferenceAnswer(String),
    #[error("{0}")]
    TooMuchWork(String),
}

impl VerifyOutcome {
    /// Converts the result of a comparison. `why` is the reason to report if the answers differ.
    pub(crate) fn from_comparison(same: Result<bool, CompareError>, why: Difference) -> Self {
        match same {
            Ok(true) => Self::Equal,
            Ok(false) => Self::Different(why),
            Err(stop) => Self::Unscored(UnscoredReason::TooMuchWork(stop.to_string())),
        }
    }

    /// Returns whether the answer is correct, or `None` if it is unscored.
    pub fn is_correct(&self) -> Option<bool> {
        self.correctness().ok()
    }

    /// Returns whether the answer is correct, or the reason why it is unscored.
    pub fn correctness(&self) -> Result<bool, UnscoredReason> {
        match self {
            Self::Unscored(why) => Err(why.clone()),
            judged => Ok(*judged == Self::Equal),
        }
    }

    /// Returns whether the completion is unscored because there is no usable reference answer.
    pub fn lacks_reference(&self) -> bool {
        use UnscoredReason::{NoReference, NotANumber};
        matches!(self, Self::Unscored(NoReference | NotANumber(_)))
    }

    /// Returns whether the reward functions of the Tina paper and Open-R1 would count the answer as
    /// correct. They count any answer as correct if there is no usable reference answer.
    pub fn is_correct_as_published(&self) -> bool {
        *self == Self::Equal || self.lacks_reference()
    }

    /// Returns why the answer is incorrect or unscored, or `None` if it is correct.
    pub fn reason(&self) -> Option<String> {
        match self {
            Self::Equal => None,
            Self::Different(why) => Some(why.to_string()),
            Self::Unscored(why) => Some(why.to_string()),
        }
    }
}

impl MathConfig {
    /// Verifies a completion. The answer is extracted from `reference` too, so it may be
    /// `$\frac{1}{2}$`, `1/2` or `The answer is 1/2.`
    ///
    /// Extraction takes time linear in the texts' lengths, and the comparison takes bounded time.
    /// This never panics.
    pub fn verify(&self, reference: &str, completion: &str) -> Verification {
        let mut fuel = Fuel::new(WORK_BUDGET);
        let reference = read(reference, &self.reference, &mut fuel);
        let answer = read(completion, &self.answer, &mut fuel);
        let outcome = self.compare(&reference, &answer, &mut fuel);
        Verification {
            outcome,
            answer: answer.extracted,
        }
    }

    fn compare(&self, reference: &Extracted, answer: &Extracted, fuel: &mut Fuel) -> VerifyOutcome {
        let (Some(_), Some(reference_tree)) = (&reference.extracted, &reference.tree) else {
            return VerifyOutcome::Unscored(UnscoredReason::NoReference);
        };
        // Identical strings match even if they don't parse.
        if reference.text == answer.text {
            return VerifyOutcome::Equal;
        }
        let same = match (reference_tree, &answer.tree) {
            (Ok(reference), Some(Ok(answer))) if self.swapped => {
                equal(answer, reference, self.comparison, fuel)
            }
            (Ok(reference), Some(Ok(answer))) => equal(reference, answer, self.comparison, fuel),
            (Err(OutOfFuel(why)), _) | (Ok(_), Some(Err(OutOfFuel(why)))) => Err((*why).into()),
            (Err(parse_error), _) => {
                return VerifyOutcome::Unscored(UnscoredReason::ReferenceAnswer(
                    parse_error.to_string(),
                ));
            }
            (Ok(_), Some(Err(parse_error))) if answer.extracted.is_some() => {
                return VerifyOutcome::Different(Difference::Unparsable(parse_error.clone()));
            }
            _ => return VerifyOutcome::Different(Difference::NoAnswer),
        };
        VerifyOutcome::from_comparison(same, Difference::Unequal)
    }
}
