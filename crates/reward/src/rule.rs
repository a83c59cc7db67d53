//! The [`Rule`] trait, which every reward function implements.

use crate::{Compat, CompletionTokens, CompletionView, RewardScore, Verifier};

/// A reward function: it declares which inputs it needs, and scores completions.
pub trait Rule {
    /// Returns the verifier and `compat` of a reward that combines correctness with length, or
    /// `None` for any other reward.
    fn weighs_lengths(&self) -> Option<(Verifier, Option<Compat>)> {
        None
    }

    /// Returns the token information that this reward needs. The early implementations count
    /// characters, so they only need the text.
    fn needs(&self) -> TokenNeeds {
        match self.weighs_lengths() {
            Some((_, compat)) if !Compat::is_early(compat) => TokenNeeds::Count,
            _ => TokenNeeds::Text,
        }
    }

    /// Returns the verifier that this reward uses, or `None` if it doesn't depend on correctness.
    fn verifier(&self) -> Option<Verifier> {
        self.weighs_lengths().map(|(verifier, _)| verifier)
    }

    /// Returns whether the reward is 1 exactly for correct answers, so that it can measure
    /// accuracy.
    fn measures_accuracy(&self) -> bool {
        self.verifier().is_some() && self.weighs_lengths().is_none()
    }

    /// Returns whether the score depends on the other completions of the same prompt.
    fn is_relative(&self) -> bool {
        false
    }

    /// Fills in unset keys whose defaults depend on the maximum completion length in tokens.
    fn apply_defaults(&mut self, _max_tokens: u64) {}

    /// Checks that the keys are consistent. Returns an offending key and the error message.
    fn validate(&self) -> Option<(&'static str, &'static str)> {
        None
    }

    /// Scores one completion independently of its group. The work is linear in the text, except for
    /// the math verifier, which has a fixed work budget.
    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput;

    /// Computes a group's final scores from the pending scores of its scored completions, in the
    /// same order.
    fn finish(&self, shares: &[PendingScore]) -> Vec<f64> {
        shares.iter().map(|share| share.value).collect()
    }
}

/// The output of a reward function for one completion, before its group is complete.
#[derive(Clone, Debug, PartialEq)]
pub enum RuleOutput {
    Score(RewardScore),
    /// The score depends on the rest of the group, and [`Rule::finish`] computes it.
    Pending(PendingScore),
}

impl From<RewardScore> for RuleOutput {
    fn from(verdict: RewardScore) -> Self {
        Self::Score(verdict)
    }
}

/// Converts a score, or the reason why the completion is unscored.
impl From<Result<f64, String>> for RuleOutput {
    fn from(value: Result<f64, String>) -> Self {
        Self::Score(value.map_or_else(RewardScore::Unscored, RewardScore::Scored))
    }
}

/// One completion's input to a group-relative reward.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PendingScore {
    /// The completion's length, in the reward's unit (tokens or characters).
    pub length: u64,
    pub value: f64,
}

/// Returns the minimum and maximum length in a group, or `None` if all lengths are equal.
pub(crate) fn length_range(shares: &[PendingScore]) -> Option<(u64, u64)> {
    let lengths = || shares.iter().map(|share| share.length);
    let (min, max) = (lengths().min()?, lengths().max()?);
    (min < max).then_some((min, max))
}

/// The token information that a reward function needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TokenNeeds {
    Text,
    Count,
    Ids,
}

impl CompletionTokens<'_> {
    /// Returns whether this information is enough for a reward with the given needs.
    pub fn suffice(&self, needs: TokenNeeds) -> bool {
        match self {
            Self::Unknown => needs == TokenNeeds::Text,
            Self::Count(_) => needs <= TokenNeeds::Count,
            Self::Ids(_) => true,
        }
    }
}
