//! A completion of a run: the one type that scheduler, scoring and journal share.

use std::sync::Arc;

use tina_proto::v1;
use tina_reward::Share;

use crate::ids::{GroupId, SampleId, Version};

/// Rounding may lift a log-prob this far above 0.
pub const LOGPROB_SLACK: f32 = 1e-3;

/// A completion that a worker sampled, or all that the model said in an episode of an environment. It is checked when it
/// arrives; scoring then adds its text and its rewards.
#[derive(Clone, Debug, PartialEq)]
pub struct Completion {
    id: SampleId,
    versions: Vec<Version>,
    wire: v1::Completion,
    pub worker: Arc<str>,
    /// The text without special tokens. It is empty until the completion is scored.
    pub text: String,
    /// The answer that the judge of evaluations read from the text. The journal doesn't keep it.
    pub answer: Option<String>,
    /// The verdict of each reward, in the config's order. It is empty until the completion is
    /// scored.
    pub rewards: Vec<RewardValue>,
    /// The weighted sum of the rewards. Those that wait for the whole group are not in it yet.
    pub reward: f64,
    /// Whether all rewards that count could judge it. If not, it takes no part in its group.
    pub judged: bool,
    /// Whether its answer is right, as evaluations count it.
    pub correct: bool,
}

impl Completion {
    /// Checks what doesn't depend on the run: that each token has a log-prob, and a version that sampled it. The
    /// coordinator's `Limits::check_completion` checks the rest.
    ///
    /// # Errors
    /// Returns why it is invalid, as the end of "a completion ...".
    pub fn new(wire: v1::Completion) -> Result<Self, String> {
        let (tokens, logprobs) = (wire.tokens.len(), wire.logprobs.len());
        if logprobs != tokens {
            return Err(format!("of {tokens} tokens with {logprobs} log-probs"));
        }
        let wrong = |p: &&f32| !p.is_finite() || **p > LOGPROB_SLACK;
        if let Some(p) = wire.logprobs.iter().find(wrong) {
            return Err(format!("with a log-prob of {p}"));
        }
        if !(wire.decode_seconds.is_finite() && wire.decode_seconds >= 0.0) {
            return Err(format!("that took {} s", wire.decode_seconds));
        }
        if wire.finish_reason() == v1::FinishReason::Unspecified {
            return Err("that doesn't say why it ended".to_owned());
        }
        if let Some(episode) = &wire.episode {
            let turns = episode.conversations.iter().flat_map(|one| &one.turns);
            let sampled: u64 = turns.map(|turn| u64::from(turn.sampled_tokens)).sum();
            if sampled != tokens as u64 {
                return Err(format!("of {tokens} tokens with {sampled} in its episode"));
            }
        }
        let id = SampleId {
            group: GroupId::from_wire(wire.group_id),
            index: wire.sample_index,
        };
        let versions = match &wire.episode {
            // The program never called the model.
            Some(_) if tokens == 0 => Vec::new(),
            // Several workers may have answered the calls, so a later answer may have an older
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
            judged: false,
            correct: false,
        })
    }

    pub fn id(&self) -> SampleId {
        self.id
    }

    /// The versions that sampled it, in the order of its tokens. There is at least one if it has
    /// tokens, and more if the worker took a newer adapter in between.
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// The tokens, including the one that ended the completion.
    pub fn tokens(&self) -> &[u32] {
        &self.wire.tokens
    }

    pub fn is_truncated(&self) -> bool {
        self.wire.finish_reason() == v1::FinishReason::Length
    }

    /// The message that the worker sent. The learner gets the same.
    pub fn wire(&self) -> &v1::Completion {
        &self.wire
    }
}

/// The versions of a completion's spans. Each span must begin after the one before it, and inside
/// the completion.
fn versions(spans: &[v1::VersionSpan], tokens: usize) -> Result<Vec<Version>, String> {
    let unknown = || "that doesn't say which policy version sampled it".to_owned();
    let starts = || spans.iter().map(|span| span.start);
    let ordered = starts().is_sorted_by(|one, next| one < next);
    if starts().next() != Some(0) || !ordered || starts().any(|start| start as usize >= tokens) {
        return Err(unknown());
    }
    let version = |span: &v1::VersionSpan| Version::from_wire(span.version.as_ref()?);
    let versions: Option<Vec<Version>> = spans.iter().map(version).collect();
    versions.ok_or_else(unknown)
}

/// Refuses versions that go back, because a worker never returns to an older adapter.
fn only_newer(versions: Vec<Version>) -> Result<Vec<Version>, String> {
    for pair in versions.windows(2) {
        let (from, to) = (pair[0].step, pair[1].step);
        if from >= to {
            return Err(format!(
                "whose tokens go back from policy version {from} to {to}"
            ));
        }
    }
    Ok(versions)
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct RewardValue {
    pub name: Arc<str>,
    /// The value, or `None` if the completion could not be judged or the reward waits for the
    /// group.
    pub value: Option<f64>,
    /// For a reward that compares the completions of a group: what it found about this one alone.
    /// The value follows when the group is complete.
    pub share: Option<Share>,
    /// Why it has this value, or why the completion could not be judged.
    pub reason: Option<String>,
    /// What the verdict cost, where a paid model judges.
    pub usd: f64,
}
