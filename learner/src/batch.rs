//! Receives the batch for a training step. The coordinator has already validated each completion,
//! so this module only checks what the trainer relies on, and that the tokens were sampled by
//! policy versions that this learner produced.

use std::sync::Arc;

use tina_grammar::Grammar;
use tina_proto::v1::{
    BeginStep, Completion, Conversation, EndStep, FinishReason, PolicyVersion, TeacherPrompt,
    TrainingGroup, Turn,
};
use tina_sampler::sampling_distribution;
use tina_trainer::{ConstrainedSpan, SequenceLimits, TrainingSequence};

pub use self::error::{BatchError, InvalidSample};

mod error;

#[derive(Clone, Debug, PartialEq)]
pub struct Batch {
    /// The policy version that the training step starts from.
    pub version: PolicyVersion,
    /// The groups in the order in which they were sent.
    pub groups: Vec<Group>,
    /// The examples on which the loss is measured after the step. They aren't trained on.
    pub held_out: Vec<Group>,
    /// The earlier successes for `algorithm.self_imitation`, with one sample in each group.
    pub imitated: Vec<Group>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// The coordinator's id of the group.
    pub id: u64,
    /// The group's samples, sorted by index. Completions share a prompt, and multi-turn episodes
    /// share a conversation prefix.
    pub samples: Vec<ScoredSample>,
    /// The part of `algorithm.entropy_bonus` that this group gets.
    pub entropy_coef: f64,
}

/// One completion or episode, with its reward.
#[derive(Clone, Debug, PartialEq)]
pub struct ScoredSample {
    pub index: u32,
    /// The sequences to train on: the completion, or each conversation of an episode. The list is
    /// empty if no token was sampled.
    pub sequences: Vec<TrainingSequence>,
    /// The sample's reward, or `None` if it could not be scored.
    pub reward: Option<f64>,
    /// Whether the sample was cut off at the token limit.
    pub truncated: bool,
    pub staleness: Staleness,
}

/// How far off-policy a sample is. A token's staleness is the number of policy versions between its
/// sampling and this step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Staleness {
    /// The sum over the sample's tokens.
    pub sum: u64,
    /// The staleness of the oldest token.
    pub max: u64,
}

impl ScoredSample {
    /// Sets the advantages that the user's function has computed, if there are any.
    fn with_advantages(mut self, mut advantages: &[f64]) -> Result<Self, InvalidSample> {
        if advantages.is_empty() {
            return Ok(self);
        }
        if let [advantage] = advantages {
            for sequence in &mut self.sequences {
                sequence.advantage = (*advantage).into();
            }
            return Ok(self);
        }

        if advantages.len() != self.token_count() {
            return Err(InvalidSample::AdvantageCount(advantages.len()));
        }
        for sequence in &mut self.sequences {
            let (own, rest) = advantages.split_at(sequence.target_count());
            sequence.advantage = Vec::from_iter(own.iter().map(|value| *value as f32)).into();
            advantages = rest;
        }
        Ok(self)
    }

    /// How many tokens the policy sampled.
    pub fn token_count(&self) -> usize {
        let sequences = self.sequences.iter();
        sequences.map(TrainingSequence::target_count).sum()
    }
}

impl Batch {
    /// All samples, group by group.
    pub fn samples(&self) -> impl Iterator<Item = &ScoredSample> + Clone {
        self.groups.iter().flat_map(|group| &group.samples)
    }

    pub fn entropy_coef_mean(&self) -> f64 {
        let sum: f64 = self.groups.iter().map(|group| group.entropy_coef).sum();
        sum / self.groups.len() as f64
    }

    /// The average staleness of a token, in policy versions.
    pub fn staleness_mean(&self) -> f64 {
        let tokens: usize = self.samples().map(ScoredSample::token_count).sum();
        let sum: u64 = self.samples().map(|sample| sample.staleness.sum).sum();
        sum as f64 / tokens.max(1) as f64
    }

    /// The highest staleness of a token, in policy versions.
    pub fn staleness_max(&self) -> u64 {
        let all = self.samples().map(|sample| sample.staleness.max);
        all.max().unwrap_or(0)
    }
}

/// The remaining sampled tokens and log-probs of an episode, while they are being divided among its
/// conversations.
struct SampledTokens<'a> {
    tokens: &'a [u32],
    logprobs: &'a [f32],
}

/// Assembles a batch from the messages of a stream. It keeps the first error and ignores all later
/// groups.
#[derive(Debug)]
pub struct BatchAssembler {
    limits: SequenceLimits,
    /// The policy version that the training step starts from.
    current: PolicyVersion,
    /// The earlier policy versions that are allowed to have sampled the batch's tokens.
    known: Vec<PolicyVersion>,
    /// The number of groups that the coordinator announced for this batch.
    expected: u32,
    groups: Vec<Group>,
    held_out: Vec<Group>,
    imitated: Vec<Group>,
    error: Option<BatchError>,
}

impl BatchAssembler {
    /// Starts a batch. `current` is the learner's policy version, and `history` lists the earlier
    /// versions that it remembers.
    pub fn begin(
        begin: BeginStep,
        current: &PolicyVersion,
        history: &[PolicyVersion],
        limits: SequenceLimits,
    ) -> Self {
        let requested = begin.version.unwrap_or_default();
        let error = check_versions(&requested, &begin.known, current, history).err();
        Self {
            limits,
            current: requested,
            known: begin.known,
            expected: begin.groups,
            groups: Vec::new(),
            held_out: Vec::new(),
            imitated: Vec::new(),
            error,
        }
    }

    pub fn push(&mut self, group: TrainingGroup) {
        if self.error.is_some() {
            return;
        }
        let is_held_out = group.held_out;
        let is_imitated = group.imitated;
        match self.check(group) {
            Ok(group) if is_held_out => self.held_out.push(group),
            Ok(group) if is_imitated => self.imitated.push(group),
            Ok(group) => self.groups.push(group),
            Err(error) => self.error = Some(error),
        }
    }

    /// Returns the complete batch, or the first validation error.
    pub fn finish(self, end: &EndStep) -> Result<Batch, BatchError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        let step = self.current.step.saturating_add(1);
        if end.step != step {
            return Err(BatchError::OtherStep {
                found: end.step,
                expected: step,
            });
        }
        let found = self.groups.len();
        let expected = self.expected;
        if found == 0 || found != expected as usize {
            return Err(BatchError::GroupCount { found, expected });
        }
        Ok(Batch {
            version: self.current,
            groups: self.groups,
            held_out: self.held_out,
            imitated: self.imitated,
        })
    }

    fn check(&self, group: TrainingGroup) -> Result<Group, BatchError> {
        let id = group.group_id;
        let params = group.params.ok_or(BatchError::NoParams { group: id })?;
        let distribution = sampling_distribution(&params);
        distribution
            .check()
            .map_err(|source| BatchError::Distribution { group: id, source })?;

        let mut prompt = TrainingSequence {
            distribution,
            ..TrainingSequence::new(group.prompt_tokens, [])
        };
        let mut samples = Vec::with_capacity(group.completions.len());
        for scored in group.completions {
            let completion = scored
                .completion
                .ok_or(BatchError::NoCompletion { group: id })?;
            let index = completion.sample_index;
            let reward = scored.judged.then_some(scored.reward);
            let sample = self
                .check_sample(&mut prompt, &params.form, completion, reward)
                .and_then(|sample| sample.with_advantages(&scored.advantages));
            samples.push(sample.map_err(|source| BatchError::Sample {
                group: id,
                index,
                source,
            })?);
        }
        samples.sort_by_key(|sample| sample.index);
        for prompt in group.teacher_prompts {
            add_teacher_prompt(&mut samples, prompt);
        }
        Ok(Group {
            id,
            samples,
            entropy_coef: group.entropy_coef,
        })
    }

    /// Validates an episode, or a completion of `prompt` that was constrained by `grammar`.
    fn check_sample(
        &self,
        prompt: &mut TrainingSequence,
        grammar: &str,
        completion: Completion,
        reward: Option<f64>,
    ) -> Result<ScoredSample, InvalidSample> {
        if let Some(reward) = reward.filter(|reward| !reward.is_finite()) {
            return Err(InvalidSample::Reward(reward));
        }
        let is_empty_episode = completion.tokens.is_empty() && completion.episode.is_some();
        let staleness = if is_empty_episode {
            Staleness::default()
        } else {
            self.staleness(&completion)?
        };

        let truncated = completion.finish_reason() == FinishReason::Length;
        let conversations = match completion.episode {
            Some(episode) => episode.conversations,
            // A plain completion is treated as a conversation with one turn.
            None => vec![Conversation {
                turns: vec![Turn {
                    context_tokens: prompt.prompt.to_vec(),
                    sampled_tokens: completion.tokens.len() as u32,
                    form: grammar.to_owned(),
                }],
            }],
        };

        let mut sampled = SampledTokens {
            tokens: &completion.tokens,
            logprobs: &completion.logprobs,
        };
        let mut sequences = Vec::with_capacity(conversations.len());
        for conversation in conversations {
            sequences.push(self.sequence(conversation, prompt, &mut sampled)?);
        }
        if !sampled.tokens.is_empty() {
            return Err(InvalidSample::SurplusTokens(sampled.tokens.len()));
        }

        Ok(ScoredSample {
            index: completion.sample_index,
            staleness,
            sequences,
            reward,
            truncated,
        })
    }

    /// Converts a conversation to a training sequence. The text before the first model turn is the
    /// prompt. After it, only the model's turns are trained on, and their tokens are taken from the
    /// front of `sampled`. `prompt` is replaced only if it differs, so equal prompts stay shared.
    fn sequence(
        &self,
        conversation: Conversation,
        prompt: &mut TrainingSequence,
        sampled: &mut SampledTokens<'_>,
    ) -> Result<TrainingSequence, InvalidSample> {
        let mut tokens = Vec::new();
        let mut is_target = Vec::new();
        let mut grammars = Vec::new();
        let remaining_logprobs = sampled.logprobs;
        for (at, turn) in conversation.turns.into_iter().enumerate() {
            let count = turn.sampled_tokens as usize;
            let (turn_tokens, rest) = sampled
                .tokens
                .split_at_checked(count)
                .ok_or(InvalidSample::TooFewTokens)?;
            sampled.tokens = rest;
            sampled.logprobs = sampled.logprobs.get(count..).unwrap_or_default();

            if at > 0 {
                is_target.resize(tokens.len() + turn.context_tokens.len(), false);
                tokens.extend(turn.context_tokens);
            } else if *prompt.prompt != *turn.context_tokens {
                prompt.prompt = turn.context_tokens.into();
            }
            if let Some(grammar) = Grammar::from_wire(&turn.form) {
                let span = tokens.len()..tokens.len() + count;
                grammars.push(ConstrainedSpan {
                    tokens: span,
                    grammar,
                });
            }
            tokens.extend(turn_tokens);
            is_target.resize(tokens.len(), true);
        }

        self.limits.check_prompt(&prompt.prompt)?;
        let trained = is_target.iter().filter(|flag| **flag).count();
        let logprobs = &remaining_logprobs[..trained.min(remaining_logprobs.len())];
        self.limits
            .check_completion(prompt.prompt.len(), &tokens, logprobs, trained)?;

        Ok(TrainingSequence {
            is_target: (trained < tokens.len()).then(|| is_target.into()),
            logprobs: logprobs.into(),
            tokens: tokens.into(),
            grammars: grammars.into(),
            ..prompt.clone()
        })
    }

    /// Fails if a token was sampled by a version that is neither the current one nor listed in the
    /// coordinator's `BeginStep` message.
    fn staleness(&self, completion: &Completion) -> Result<Staleness, InvalidSample> {
        let spans = &completion.versions;
        let current = &self.current;
        if spans.first().is_none_or(|first| first.start != 0) {
            return Err(InvalidSample::NoVersion);
        }

        let next = spans.iter().skip(1).map(|span| u64::from(span.start));
        let ends = next.chain([completion.tokens.len() as u64]);
        let mut sum = 0;
        let mut max = 0;
        for (span, end) in spans.iter().zip(ends) {
            let version = span.version.clone().unwrap_or_default();
            if version != *current && !self.known.contains(&version) {
                return Err(InvalidSample::UnannouncedVersion {
                    version,
                    start: span.start,
                    current: current.clone(),
                });
            }
            let age = current.step.saturating_sub(version.step);
            sum += age * end.saturating_sub(u64::from(span.start));
            max = max.max(age);
        }
        Ok(Staleness { sum, max })
    }
}

fn add_teacher_prompt(samples: &mut [ScoredSample], prompt: TeacherPrompt) {
    let tokens: Arc<[u32]> = prompt.teacher_tokens.into();
    for sequence in samples.iter_mut().flat_map(|sample| &mut sample.sequences) {
        if *sequence.prompt == *prompt.policy_tokens {
            sequence.teacher_prompt = Some(tokens.clone());
        }
    }
}

/// Checks that the step starts from the learner's current policy version, and that the older
/// versions listed by the coordinator agree with the learner's own history.
fn check_versions(
    requested: &PolicyVersion,
    announced: &[PolicyVersion],
    current: &PolicyVersion,
    history: &[PolicyVersion],
) -> Result<(), BatchError> {
    if requested != current {
        return Err(BatchError::OtherVersion {
            requested: requested.clone(),
            current: current.clone(),
        });
    }
    for version in announced {
        let mut produced = history.iter().chain([current]);
        let conflicts = produced.any(|other| other.step == version.step && other != version);
        if version.step > current.step || conflicts {
            return Err(BatchError::UnknownVersion {
                version: version.clone(),
                current: current.clone(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
