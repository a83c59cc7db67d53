//! The completion type shared by the scheduler, scoring and the journal.

use std::sync::Arc;

use tina_base::{GroupId, SampleId, Version};
use tina_proto::v1;
use tina_reward::PendingScore;

/// Rounding errors can make a log-prob positive by up to this amount.
pub const LOGPROB_SLACK: f32 = 1e-3;

/// The completions of one prompt, in the order of their samples.
pub type Group = Vec<Arc<Completion>>;

/// The defect of a completion. Its text continues the words "a completion".
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum InvalidCompletion {
    #[error("of {tokens} tokens with {logprobs} log-probs")]
    LogprobCount { tokens: usize, logprobs: usize },
    #[error("with a log-prob of {0}")]
    Logprob(f32),
    #[error("that took {0} s")]
    Duration(f64),
    #[error("that doesn't say why it ended")]
    NoFinishReason,
    #[error("of {tokens} tokens with {sampled} in its episode")]
    EpisodeTokens { tokens: usize, sampled: u64 },
    #[error("that doesn't say which policy version sampled it")]
    NoVersion,
    #[error("whose tokens go back from policy version {from} to {to}")]
    OlderVersion { from: u64, to: u64 },
}

/// A rollout: one sampled completion, or all model turns of an environment episode. It is validated
/// on arrival, and scoring then adds its text and rewards.
#[derive(Clone, Debug, PartialEq)]
pub struct Completion {
    id: SampleId,
    versions: Vec<Version>,
    wire: v1::Completion,
    pub worker: Arc<str>,
    /// The text without special tokens. It is empty until the completion is scored.
    pub text: String,
    /// The answer that the evaluation verifier extracted from the text. It is not stored in the
    /// journal.
    pub answer: Option<String>,
    /// The result of each reward, in config order. It is empty until the completion is scored.
    pub rewards: Vec<RewardValue>,
    /// The weighted sum of the rewards, excluding group-level rewards that are still pending.
    pub reward: f64,
    /// Whether every reward function with a nonzero weight could score the completion. An unscored
    /// completion is excluded from its group's advantages and from the loss.
    pub is_scored: bool,
    /// Whether the completion counts as correct in evaluations.
    pub correct: bool,
    /// The result of `algorithm.advantage_path`: one value, or one for each token. It is only set in a
    /// batch for the learner, and stored with that batch.
    pub advantages: Vec<f64>,
}

impl Completion {
    /// Checks what must hold in every run: each token has a log-prob and a policy version. The
    /// coordinator's `Limits::check_completion` checks the limits that depend on the config.
    pub fn new(wire: v1::Completion) -> Result<Self, InvalidCompletion> {
        let (tokens, logprobs) = (wire.tokens.len(), wire.logprobs.len());
        if logprobs != tokens {
            return Err(InvalidCompletion::LogprobCount { tokens, logprobs });
        }
        let is_invalid = |p: &&f32| !p.is_finite() || **p > LOGPROB_SLACK;
        if let Some(&logprob) = wire.logprobs.iter().find(is_invalid) {
            return Err(InvalidCompletion::Logprob(logprob));
        }
        if !(wire.decode_seconds.is_finite() && wire.decode_seconds >= 0.0) {
            return Err(InvalidCompletion::Duration(wire.decode_seconds));
        }
        if wire.finish_reason() == v1::FinishReason::Unspecified {
            return Err(InvalidCompletion::NoFinishReason);
        }
        if let Some(episode) = &wire.episode {
            let turns = episode.conversations.iter().flat_map(|one| &one.turns);
            let sampled: u64 = turns.map(|turn| u64::from(turn.sampled_tokens)).sum();
            if sampled != tokens as u64 {
                return Err(InvalidCompletion::EpisodeTokens { tokens, sampled });
            }
        }

        let id = SampleId {
            group: GroupId::from_wire(wire.group_id),
            index: wire.sample_index,
        };
        let versions = match &wire.episode {
            // The program never called the model.
            Some(_) if tokens == 0 => Vec::new(),
            // Different workers may have sampled the turns, so a later turn may have an older
            // version.
            Some(_) => versions(&wire.versions, tokens)?,
            None => only_newer(versions(&wire.versions, tokens)?)?,
        };
        Ok(Self {
            id,
            versions,
            wire,
            worker: "".into(),
            text: String::new(),
            answer: None,
            rewards: Vec::new(),
            reward: 0.0,
            is_scored: false,
            correct: false,
            advantages: Vec::new(),
        })
    }

    pub fn id(&self) -> SampleId {
        self.id
    }

    /// Returns the policy versions that sampled the tokens, in order. A non-empty completion has at
    /// least one, and more after an in-flight weight update.
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// Returns the tokens, including the stop token.
    pub fn tokens(&self) -> &[u32] {
        &self.wire.tokens
    }

    /// Returns the weighted sum of all rewards, unless the completion is unscored or a group-level
    /// reward is still pending.
    pub fn total_reward(&self) -> Option<f64> {
        let is_pending = self.rewards.iter().any(|reward| reward.share.is_some());
        (self.is_scored && !is_pending).then_some(self.reward)
    }

    pub fn is_truncated(&self) -> bool {
        self.wire.finish_reason() == v1::FinishReason::Length
    }

    /// Returns the worker's original message, which is forwarded to the learner unchanged.
    pub fn wire(&self) -> &v1::Completion {
        &self.wire
    }
}

/// Returns the policy version of each span of tokens in a completion. Fails unless the spans' start
/// positions increase and lie within the completion.
fn versions(spans: &[v1::VersionSpan], tokens: usize) -> Result<Vec<Version>, InvalidCompletion> {
    let starts = || spans.iter().map(|span| span.start);
    let ordered = starts().is_sorted_by(|one, next| one < next);
    if starts().next() != Some(0) || !ordered || starts().any(|start| start as usize >= tokens) {
        return Err(InvalidCompletion::NoVersion);
    }
    let version = |span: &v1::VersionSpan| span.version.as_ref()?.id();
    let versions: Option<Vec<Version>> = spans.iter().map(version).collect();
    versions.ok_or(InvalidCompletion::NoVersion)
}

/// Rejects versions that don't increase, because a worker never returns to an older adapter.
fn only_newer(versions: Vec<Version>) -> Result<Vec<Version>, InvalidCompletion> {
    for [before, after] in versions.array_windows() {
        let (from, to) = (before.step, after.step);
        if from >= to {
            return Err(InvalidCompletion::OlderVersion { from, to });
        }
    }
    Ok(versions)
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct RewardValue {
    pub name: Arc<str>,
    /// The value, or `None` if the completion is unscored or this group-level reward is still
    /// pending.
    pub value: Option<f64>,
    /// This completion's input to a reward that depends on the whole group. The reward's value is
    /// computed once all completions of the group have arrived.
    pub share: Option<PendingScore>,
    /// The explanation of the value, or the reason why the completion is unscored.
    pub reason: Option<String>,
    /// The cost of this score in dollars, if it came from a paid LLM judge.
    pub usd: f64,
    /// Further measurements that the reward's program returned, by name.
    pub metrics: Vec<(String, f64)>,
    /// Whether the reward has no value because it is meant for other examples (`reward.sources`,
    /// `reward.filter`).
    pub is_inapplicable: bool,
    /// Whether the reward has no value because it raised, crashed or timed out, as opposed to
    /// declining to score. It is not stored in the journal.
    pub is_error: bool,
}

impl RewardValue {
    /// Iterates over the metrics under the names with which they are logged, such as `tests/passed`.
    pub fn named_metrics(&self) -> impl Iterator<Item = (String, f64)> {
        let metrics = self.metrics.iter();
        metrics.map(|(name, value)| (format!("{}/{name}", self.name), *value))
    }
}
