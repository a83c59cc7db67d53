//! Converts a batch to training sequences. This decides which completions enter the loss, and with
//! which advantage and weight.

use std::sync::Arc;

use tina_model::Distribution;
use tina_proto::v1::LogprobsApart;
use tina_trainer::{
    ForwardOutput, TrainError, Trainer, TrainingSequence,
    loss::{Kl, Normaliser, kl::completion_estimate},
    ranks::RankAdapter,
};

use crate::{
    algorithm::entropy_bonus::EntropyBonus,
    batch::{Batch, Group, ScoredSample},
    settings::TrainSettings,
};

/// The maximum size of the list in a step's result that reports log-prob mismatches between learner
/// and sampler. Samples that don't fit are left out of the list.
const MAX_LOGPROB_MISMATCH_BYTES: usize = 1 << 20;

/// The rewards of a batch, minus the KL penalty if that is applied to the reward.
pub(crate) struct Rewards {
    /// The rewards by group and sample. `None` marks an unscored sample.
    pub(crate) by_group: Vec<Vec<Option<f64>>>,
    /// The mean KL estimate per token. It is 0 if the KL penalty isn't applied to the reward.
    pub(crate) mean_kl: Option<f64>,
    /// The token count and timings of the reference model's forward passes.
    pub(crate) cost: ForwardOutput,
}

impl Rewards {
    /// Collects the rewards. If the KL penalty is applied to them, this runs the reference model on
    /// the scored completions. That is the base model with the adapter `reference`, if there is one.
    pub(crate) fn new(
        trainer: &Trainer,
        batch: &Batch,
        kl: &Kl,
        reference: Option<&RankAdapter>,
    ) -> Result<Self, TrainError> {
        let mut rewards = Self {
            by_group: batch.groups.iter().map(group_rewards).collect(),
            mean_kl: None,
            cost: ForwardOutput::default(),
        };
        if kl.beta == 0.0 || !kl.in_reward {
            return Ok(rewards);
        }

        let sequences = scored_sequences(batch, 1.0);
        trainer.options.progress.begin(count_weighted(&sequences));
        let scored = sequences
            .iter()
            .filter(|sequence| !sequence.has_zero_weight());
        let tokens: usize = scored.map(TrainingSequence::target_count).sum();
        rewards.cost = trainer.log_probs(reference, &sequences)?;

        let mut base_logprobs = rewards.cost.logprobs.iter();
        let mut sum = 0.0;
        for (reward, sample) in rewards.by_group.iter_mut().flatten().zip(batch.samples()) {
            let pairs = sample.sequences.iter().zip(&mut base_logprobs);
            let penalty: f64 = pairs
                .map(|(sequence, base)| {
                    kl.beta * completion_estimate(kl.estimator, base, &sequence.logprobs)
                })
                .sum();
            *reward = reward.map(|reward| reward - penalty);
            sum += penalty;
        }
        rewards.mean_kl = (tokens > 0).then(|| sum / kl.beta / tokens as f64);
        Ok(rewards)
    }
}

fn group_rewards(group: &Group) -> Vec<Option<f64>> {
    group.samples.iter().map(|sample| sample.reward).collect()
}

/// Counts the sequences that need a forward pass, which are those with a non-zero weight.
pub(crate) fn count_weighted(sequences: &[TrainingSequence]) -> usize {
    sequences
        .iter()
        .filter(|sequence| !sequence.has_zero_weight())
        .count()
}

/// Returns the sequences of a sample, with the same advantage and weight for every token.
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

/// Returns all sequences of a batch. Scored samples get `weight`, and unscored ones get weight 0.
fn scored_sequences(batch: &Batch, weight: f64) -> Vec<TrainingSequence> {
    let mut sequences = Vec::new();
    for sample in batch.samples() {
        let sample_weight = if sample.reward.is_some() { weight } else { 0.0 };
        sequences.extend(weigh(sample, 1.0, sample_weight));
    }
    sequences
}

/// Returns the sequences for an SFT step. The weights make the cross-entropy a mean over all
/// tokens. Sampling parameters such as the temperature are not applied.
pub(crate) fn sft_sequences(batch: &Batch) -> Vec<TrainingSequence> {
    let examples = batch.samples().filter(|sample| sample.reward.is_some());
    let tokens: usize = examples.map(ScoredSample::token_count).sum();
    let mut sequences = scored_sequences(batch, 1.0 / tokens as f64);
    for sequence in &mut sequences {
        sequence.distribution = Distribution::FULL;
        sequence.logprobs = Arc::default();
        sequence.grammars = Arc::default();
    }
    // If a prompt has several completions, they already share the whole prompt as their prefix.
    // That saves more work than sharing a prefix between different prompts.
    if batch.groups.iter().any(|group| group.samples.len() > 1) {
        return sequences;
    }
    with_shared_prefix(sequences)
}

/// Shortens every prompt to the prefix that all prompts share, such as the system message, so that
/// the trainer computes it once. The rest of each prompt is masked out of the loss.
fn with_shared_prefix(sequences: Vec<TrainingSequence>) -> Vec<TrainingSequence> {
    let Some(first) = sequences.first().map(|sequence| sequence.prompt.clone()) else {
        return sequences;
    };
    let common = sequences.iter().fold(first.len(), |common, sequence| {
        let pairs = first[..common].iter().zip(sequence.prompt.iter());
        pairs.take_while(|(a, b)| a == b).count()
    });
    if common == 0 {
        return sequences;
    }
    let prompt: Arc<[u32]> = first[..common].into();
    sequences
        .into_iter()
        .map(|sequence| shorten_prompt(sequence, &prompt))
        .collect()
}

/// Shortens the prompt of `sequence` to `prefix`. The rest of the prompt moves into the tokens,
/// where it is masked out of the loss.
fn shorten_prompt(sequence: TrainingSequence, prefix: &Arc<[u32]>) -> TrainingSequence {
    let rest = &sequence.prompt[prefix.len()..];
    let mut is_target = vec![false; rest.len()];
    is_target.extend((0..sequence.tokens.len()).map(|at| sequence.is_trained(at)));
    TrainingSequence {
        prompt: prefix.clone(),
        tokens: [rest, &sequence.tokens].concat().into(),
        is_target: Some(is_target.into()),
        ..sequence
    }
}

pub(crate) fn token_advantages(sequences: &[TrainingSequence]) -> impl Iterator<Item = f64> {
    sequences
        .iter()
        .flat_map(|sequence| (0..sequence.target_count()).map(|token| sequence.advantage.at(token)))
}

/// Returns each completion's mean of the advantages from `algorithm.advantage_path`, by group.
pub(crate) fn mean_given_advantages(batch: &Batch) -> Vec<Vec<f64>> {
    let mean = |sample: &ScoredSample| {
        token_advantages(&sample.sequences).sum::<f64>() / sample.token_count().max(1) as f64
    };
    batch
        .groups
        .iter()
        .map(|group| group.samples.iter().map(mean).collect())
        .collect()
}

/// The completions of a batch with their advantages and weights, group by group. All conversations
/// of an episode have the same advantage, apart from the entropy bonus.
///
/// Unscored completions are excluded from the loss, and so are truncated ones if `mask_truncated`
/// is set. Completions with advantage 0 count in the normalisation. Without a KL term or a teacher
/// their gradient is exactly 0, so they aren't computed.
pub(crate) fn weighted_sequences(
    batch: &Batch,
    settings: &TrainSettings,
    advantages: &[Vec<f64>],
) -> Vec<TrainingSequence> {
    let mut normaliser = Normaliser::new(batch.samples().count(), settings.max_completion_tokens);
    for (index, group) in batch.groups.iter().enumerate() {
        for sample in &group.samples {
            if is_in_loss(sample, settings) {
                normaliser.count(index, sample.token_count());
            }
        }
    }

    // A KL term or a teacher gives tokens a gradient even if their advantage is 0.
    let has_token_signal = settings.loss.kl.in_loss() || settings.teacher.is_some();
    let is_given = settings.algorithm.advantage_path.is_some();
    let mut sequences = Vec::new();

    for (index, (group, advantages)) in batch.groups.iter().zip(advantages).enumerate() {
        let in_loss = group
            .samples
            .iter()
            .filter(|sample| is_in_loss(sample, settings));
        let bonus = EntropyBonus::new(
            group.entropy_coef,
            in_loss.flat_map(|sample| &sample.sequences),
        );

        for (sample, &advantage) in group.samples.iter().zip(advantages) {
            let mut own = sample.sequences.clone();
            for sequence in &mut own {
                if !is_given {
                    sequence.advantage = advantage.into();
                }
                bonus.add_to(sequence);
            }

            let has_gradient = has_token_signal || token_advantages(&own).any(|value| value != 0.0);
            let weight = if is_in_loss(sample, settings) && has_gradient {
                normaliser.token_weight(settings.aggregation, index, sample.token_count())
            } else {
                0.0
            };
            for mut sequence in own {
                sequence.weight = weight.into();
                sequences.push(sequence);
            }
        }
    }
    sequences
}

/// Returns the sequences that [`weighted_sequences`] gave no weight, except the masked ones. They get
/// weight 1, so that a forward pass computes them.
pub(crate) fn untrained_sequences(
    batch: &Batch,
    settings: &TrainSettings,
    weighted: &[TrainingSequence],
) -> Vec<TrainingSequence> {
    let mut untrained = Vec::new();
    let mut weighted = weighted.iter();
    for sample in batch.samples() {
        for (sequence, weighted) in weigh(sample, 1.0, 1.0).zip(&mut weighted) {
            if weighted.has_zero_weight() && !is_masked(sample, settings) {
                untrained.push(sequence);
            }
        }
    }
    untrained
}

fn is_masked(sample: &ScoredSample, settings: &TrainSettings) -> bool {
    settings.algorithm.mask_truncated && sample.truncated
}

fn is_in_loss(sample: &ScoredSample, settings: &TrainSettings) -> bool {
    sample.reward.is_some() && !is_masked(sample, settings)
}

/// Finds the samples for which the learner's log-probs differ from the sampler's (the
/// training-inference mismatch). Differences below 0.0005 nats are ignored. Constrained completions
/// are skipped, because their forced tokens have no log-probs.
pub(crate) fn logprob_mismatches(batch: &Batch, computed: &[Arc<[f32]>]) -> Vec<LogprobsApart> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let groups = batch.groups.iter();
    let samples = groups.flat_map(|group| group.samples.iter().map(|sample| (group.id, sample)));
    let mut logprobs = computed.iter();

    for (group_id, sample) in samples {
        let sequences = sample.sequences.iter().zip(&mut logprobs);
        let pairs =
            sequences.flat_map(|(sequence, learner)| sequence.logprobs.iter().zip(learner.iter()));
        // The cast to a small integer saturates, which caps each log-prob difference at 32 nats.
        let differences =
            pairs.map(|(sampled, learner)| ((learner - sampled) * 1000.0).round() as i16);
        let thousandths: Vec<u8> = differences.flat_map(i16::to_le_bytes).collect();

        let has_grammar = sample
            .sequences
            .iter()
            .any(|sequence| !sequence.grammars.is_empty());
        let differs = !has_grammar && thousandths.iter().any(|byte| *byte != 0);
        if differs && bytes + thousandths.len() <= MAX_LOGPROB_MISMATCH_BYTES {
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
