//! The [`Rule`] trait, which every reward function implements.

use crate::{Compat, CompletionTokens, CompletionView, RewardScore, UnscoredReason, Verifier};

/// A reward function: it declares which inputs it needs, and scores completions.
pub trait Rule {
    /// If the reward depends on both correctness and length, returns its verifier and its `compat`
    /// setting. Returns `None` for any other reward.
    fn weighs_lengths(&self) -> Option<(Verifier, Option<Compat>)> {
        None
    }

    /// Returns the token information that this reward needs. A reward that reproduces the Tina
    /// paper's code or Open-R1 counts characters, so it only needs the text.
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

    /// Returns whether the reward is 1 if and only if the answer is correct, so that it can measure
    /// accuracy.
    fn measures_accuracy(&self) -> bool {
        self.verifier().is_some() && self.weighs_lengths().is_none()
    }

    /// Returns whether the reward can tell a correct answer from an incorrect one. That may be true
    /// of any program or judge, but not of a rule that checks the format or the length.
    fn may_measure_accuracy(&self) -> bool {
        self.measures_accuracy()
    }

    /// Returns whether the score depends on the other completions of the same prompt.
    fn is_relative(&self) -> bool {
        false
    }

    /// Returns whether the reward function is called once per step, with all of its completions.
    fn scores_whole_steps(&self) -> bool {
        false
    }

    /// Fills in unset keys whose defaults depend on the maximum completion length in tokens.
    fn apply_defaults(&mut self, _max_tokens: u64) {}

    /// Checks that the reward's config keys are consistent with each other. If they are not,
    /// returns the offending key and an error message.
    fn validate(&self) -> Option<(&'static str, &'static str)> {
        None
    }

    /// Scores one completion independently of its group. The work is linear in the text, except for
    /// the math verifier, which has a fixed work budget.
    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput;

    /// Computes the final scores of a group-relative reward. The input has the intermediate result
    /// of each scored completion in the group, and the output is in the same order.
    fn finish(&self, shares: &[PendingScore]) -> Vec<f64> {
        shares.iter().map(|share| share.value).collect()
    }
}

/// The output of a reward function for one completion, before the other completions of the same
/// prompt are known.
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

/// Converts `Ok` to a score, and `Err` to an unscored result with the error as its reason.
impl<E: std::error::Error> From<Result<f64, E>> for RuleOutput {
    fn from(value: Result<f64, E>) -> Self {
        Self::Score(match value {
            Ok(score) => RewardScore::Scored(score),
            Err(reason) => RewardScore::Unscored(reason.to_string()),
        })
    }
}

/// Why a reward for lengths can't score a completion.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LengthRewardError {
    #[error("the completion's token count is unknown")]
    NoTokenCount,
    #[error(
        "the prompt has no target length (nothing matches the regex {pattern}); set the reward's \
         `target` or `target_pattern`"
    )]
    NoTargetLength { pattern: String },
    #[error(transparent)]
    Unverified(#[from] UnscoredReason),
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
    /// Returns whether the available token information (ids, a count or nothing) meets a reward's
    /// `needs`.
    pub fn suffice(&self, needs: TokenNeeds) -> bool {
        match self {
            Self::Unknown => needs == TokenNeeds::Text,
            Self::Count(_) => needs <= TokenNeeds::Count,
            Self::Ids(_) => true,
        }
    }
}
