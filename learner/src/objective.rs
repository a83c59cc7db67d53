//! Turns a batch into the trainer's sequences: which completions are in the loss, with which
//! advantage and weight.

use std::sync::Arc;

use tina_model::Distribution;
use tina_proto::v1::LogprobsApart;
use tina_trainer::{
    Output, TrainError, Trainer, TrainingSequence,
    advantage::advantages,
    loss::{Kl, Normaliser, kl::of_completion},
};

use crate::{
    batch::{Batch, Group, ScoredSample},
    settings::TrainSettings,
};

/// The most bytes of differences between log-probs in the result of a step. The rest is left out.
const MAX_APART: usize = 1 << 20;

/// The rewards of a batch. If the divergence from the base model is part of them, it is taken off.
pub(crate) struct Rewards {
    /// The rewards by group and sample. `None` means that it could not be judged.
    pub(crate) each: Vec<Vec<Option<f64>>>,
    /// The estimated divergence for each token. It is 0 if it isn't part of the rewards.
    pub(crate) mean_kl: f64,
    /// The cost of the base model's passes.
    pub(crate) cost: Output,
}

impl Rewards {
    /// Computes the judged completions with the base model, if `kl` needs that.
    pub(crate) fn new(trainer: &Trainer, batch: &Batch, kl: &Kl) -> Result<Self, TrainError> {
        let mut rewards = Self {
            each: batch.groups.iter().map(group_rewards).collect(),
            mean_kl: 0.0,
            cost: Output::default(),
        };
        if kl.beta == 0.0 || !kl.in_reward {
            return Ok(rewards);
        }
        let sequences = judged_sequences(batch, 1.0);
        trainer.options.progress.begin(count_computed(&sequences));
        let scored = sequences.iter().filter(|one| !one.is_left_out());
        let tokens: usize = scored.map(TrainingSequence::target_count).sum();
        rewards.cost = trainer.forward_base(&sequences)?;
        let mut base_logprobs = rewards.cost.logprobs.iter();
        let mut sum = 0.0;
        for (reward, sample) in rewards.each.iter_mut().flatten().zip(batch.samples()) {
            let pairs = sample.sequences.iter().zip(&mut base_logprobs);
            let penalty: f64 = pairs
                .map(|(one, base)| kl.beta * of_completion(kl.estimator, base, &one.logprobs))
                .sum();
            *reward = reward.map(|reward| reward - penalty);
            sum += penalty;
        }
        rewards.mean_kl = sum / kl.beta / tokens.max(1) as f64;
        Ok(rewards)
    }
}

fn group_rewards(group: &Group) -> Vec<Option<f64>> {
    group.samples.iter().map(|sample| sample.reward).collect()
}

/// Counts the sequences that need a forward pass, which are those with a non-zero weight.
pub(crate) fn count_computed(sequences: &[TrainingSequence]) -> usize {
    sequences.iter().filter(|one| !one.is_left_out()).count()
}

/// The sequences of a sample. All tokens have this advantage and weight.
fn weigh(
    sample: &ScoredSample,
    advantage: f64,
    weight: f64,
) -> impl Iterator<Item = TrainingSequence> {
    let sequences = sample.sequences.iter();
    sequences.map(move |sequence| TrainingSequence {
        advantage: advantage.into(),
        weight: weight.into(),
        ..sequence.clone()
    })
}

/// All sequences of a batch. Tokens of judged samples have this weight, and the others are left out.
fn judged_sequences(batch: &Batch, weight: f64) -> Vec<TrainingSequence> {
    let mut sequences = Vec::new();
    for sample in batch.samples() {
        let sample_weight = if sample.reward.is_some() { weight } else { 0.0 };
        sequences.extend(weigh(sample, 1.0, sample_weight));
    }
    sequences
}

/// The examples of a warm-up's batch. Their weights make the cross-entropy a mean over all tokens.
/// It is computed without the sampling parameters.
pub(crate) fn example_sequences(batch: &Batch) -> Vec<TrainingSequence> {
    let examples = batch.samples().filter(|sample| sample.reward.is_some());
    let tokens: usize = examples.map(ScoredSample::token_count).sum();
    let mut sequences = judged_sequences(batch, 1.0 / tokens as f64);
    for sequence in &mut sequences {
        sequence.distribution = Distribution::FULL;
        sequence.logprobs = Arc::default();
        sequence.grammars = Arc::default();
    }
    // Completions of one prompt share more with each other than with other prompts.
    if batch.groups.iter().any(|group| group.samples.len() > 1) {
        return sequences;
    }
    with_common_prompt(sequences)
}

/// The same sequences, but their prompt is only what all prompts begin with, such as the system
/// message. The trainer computes a common prompt once. What follows it is read, but not learnt.
fn with_common_prompt(sequences: Vec<TrainingSequence>) -> Vec<TrainingSequence> {
    let Some(first) = sequences.first().map(|one| one.prompt.clone()) else {
        return sequences;
    };
    let common = sequences.iter().fold(first.len(), |common, one| {
        let pairs = first[..common].iter().zip(one.prompt.iter());
        pairs.take_while(|(a, b)| a == b).count()
    });
    if common == 0 {
        return sequences;
    }
    let prompt: Arc<[u32]> = first[..common].into();
    sequences
        .into_iter()
        .map(|one| shorten_prompt(one, &prompt))
        .collect()
}

/// Shortens the prompt of `sequence` to `prefix`. The rest of the prompt moves into the tokens,
/// where it is masked out of the loss.
fn shorten_prompt(sequence: TrainingSequence, prefix: &Arc<[u32]>) -> TrainingSequence {
    let rest = &sequence.prompt[prefix.len()..];
    let mut is_target = vec![false; rest.len()];
    is_target.extend((0..sequence.tokens.len()).map(|at| sequence.is_learnt(at)));
    TrainingSequence {
        prompt: prefix.clone(),
        tokens: [rest, &sequence.tokens].concat().into(),
        is_target: Some(is_target.into()),
        ..sequence
    }
}

/// The completions of a batch with their advantages and weights, group by group. All conversations
/// of an episode have the same advantage.
///
/// The loss leaves out completions that could not be judged, and truncated ones if those are
/// masked. Completions with advantage 0 count, but without a KL term or a teacher they add exactly
/// nothing, so they aren't computed.
pub(crate) fn weighted_sequences(
    batch: &Batch,
    settings: &TrainSettings,
    rewards: &[Vec<Option<f64>>],
) -> Vec<TrainingSequence> {
    let mut normaliser = Normaliser::new(batch.samples().count(), settings.max_completion_tokens);
    for (index, group) in batch.groups.iter().enumerate() {
        for sample in &group.samples {
            if is_in_loss(sample, settings) {
                normaliser.count(index, sample.token_count());
            }
        }

        fn is_in_loss(sample: &ScoredSample, settings: &TrainSettings) -> bool {
            let is_masked = settings.algorithm.mask_truncated && sample.truncated;
            sample.reward.is_some() && !is_masked
        }
    }
    // A KL term or a teacher gives tokens a gradient without an advantage.
    let has_token_signal = settings.loss.kl.in_loss() || settings.teacher.is_some();
    let mut sequences = Vec::new();
    let by_group = advantages(rewards, settings.advantage);
    for (index, (group, advantages)) in batch.groups.iter().zip(by_group).enumerate() {
        for (sample, advantage) in group.samples.iter().zip(advantages) {
            let tokens = sample.token_count();
            let has_gradient = advantage != 0.0 || has_token_signal;
            let weight = if is_in_loss(sample, settings) && has_gradient {
                normaliser.token_weight(settings.aggregation, index, tokens)
            } else {
                0.0
            };
            sequences.extend(weigh(sample, advantage, weight));
        }
    }
    sequences
}

/// Where the log-probs that the learner computed differ from the sampled ones of `batch`.
/// Differences below half a thousandth of a nat count as none. Completions of a given form are left out, because they
/// have no log-probs for tokens without a choice.
pub(crate) fn logprob_mismatches(batch: &Batch, computed: &[Arc<[f32]>]) -> Vec<LogprobsApart> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let groups = batch.groups.iter();
    let samples = groups.flat_map(|group| group.samples.iter().map(|sample| (group.id, sample)));
    let mut logprobs = computed.iter();
    for (group_id, sample) in samples {
        let sequences = sample.sequences.iter().zip(&mut logprobs);
        let pairs = sequences.flat_map(|(one, learner)| one.logprobs.iter().zip(learner.iter()));
        // The cast limits differences to 32 nats.
        let differences =
            pairs.map(|(sampled, learner)| ((learner - sampled) * 1000.0).round() as i16);
        let thousandths: Vec<u8> = differences.flat_map(i16::to_le_bytes).collect();
        let has_grammar = sample.sequences.iter().any(|one| !one.grammars.is_empty());
        let differs = !has_grammar && thousandths.iter().any(|byte| *byte != 0);
        if differs && bytes + thousandths.len() <= MAX_APART {
            bytes += thousandths.len();
            found.push(LogprobsApart {
                group_id,
                sample_index: sample.index,
                thousandths,
            });
        }
    }
    found
}
