//! What every kind of reward is: a [`Rule`].

use crate::{Compat, CompletionView, Judge, Tokens, Verdict};

/// A kind of reward: what it must know of a completion, and what it says.
pub trait Rule {
    /// How a reward that weighs lengths judges the answers, and its `compat`; `None`: lengths don't matter.
    fn weighs_lengths(&self) -> Option<(Judge, Option<Compat>)> {
        None
    }

    /// What must be known of a completion's tokens. Early published code counts characters.
    fn needs(&self) -> Needs {
        match self.weighs_lengths() {
            Some((_, compat)) if !Compat::is_early(compat) => Needs::Count,
            _ => Needs::Text,
        }
    }

    /// What decides whether an answer is right; `None`: it doesn't matter.
    fn judge(&self) -> Option<Judge> {
        self.weighs_lengths().map(|(judge, _)| judge)
    }

    /// True when 1 is said of right answers and of no others.
    fn says_what_is_right(&self) -> bool {
        self.judge().is_some() && self.weighs_lengths().is_none()
    }

    /// True when the verdict depends on the other completions of the same prompt.
    fn is_relative(&self) -> bool {
        false
    }

    /// Fills in unset keys that follow from the longest completion, in tokens.
    fn settle(&mut self, _max_tokens: u64) {}

    /// A key that doesn't fit the others, and what is wrong with it.
    fn validate(&self) -> Option<(&'static str, &'static str)> {
        None
    }

    /// What is to be said of one completion alone. Work linear in the text, but for the verifier of
    /// mathematics, whose fuel is bounded.
    fn score(&self, completion: &CompletionView<'_>) -> Finding;

    /// The values of a group, from the shares of those of its completions that could be judged, in
    /// their order.
    fn finish(&self, shares: &[Share]) -> Vec<f64> {
        shares.iter().map(|share| share.value).collect()
    }
}

/// What a reward says of one completion alone.
#[derive(Clone, Debug, PartialEq)]
pub enum Finding {
    Verdict(Verdict),
    /// The verdict depends on the others of its group: [`Rule::finish`] gives it.
    Share(Share),
}

impl From<Verdict> for Finding {
    fn from(verdict: Verdict) -> Self {
        Self::Verdict(verdict)
    }
}

/// A value, or why there is none.
impl From<Result<f64, String>> for Finding {
    fn from(value: Result<f64, String>) -> Self {
        Self::Verdict(value.map_or_else(Verdict::NotJudged, Verdict::Scored))
    }
}

/// What the verdicts of a group need to know of one completion.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share {
    /// Its length, in the unit of the reward.
    pub length: u64,
    pub value: f64,
}

/// The shortest and the longest of a group; `None` where all are equally long.
pub(crate) fn range(shares: &[Share]) -> Option<(u64, u64)> {
    let lengths = || shares.iter().map(|share| share.length);
    let (min, max) = (lengths().min()?, lengths().max()?);
    (min < max).then_some((min, max))
}

/// What must be known of a completion's tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Needs {
    Text,
    Count,
    Ids,
}

impl Tokens<'_> {
    /// True when this is enough for a reward with such needs.
    pub fn suffice(&self, needs: Needs) -> bool {
        match self {
            Self::Unknown => needs == Needs::Text,
            Self::Count(_) => needs <= Needs::Count,
            Self::Ids(_) => true,
        }
    }
}
