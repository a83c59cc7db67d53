//! Ends a run whose rollout workers don't sample from the policy, before it trains on their completions.
//! The same comparison finds a rank of the learner that computes wrong log-probs.
//!
//! A step has the learner's log-probs anyway, and they rarely differ much from the sampler's. If they
//! do, the cause may be LoRA dropout or staleness. The worst completions are therefore scored again
//! without dropout, with each policy version that `algorithm.max_staleness` allows. The sampler is wrong only if
//! none of those explains its log-probs.

use std::{collections::VecDeque, ops::RangeInclusive, sync::Arc};

use tina_model::{Adapter, ModelError};
use tina_trainer::{FrozenModel, TrainError, Trainer, TrainingSequence};

use crate::{batch::Batch, error::LearnerError, settings::TrainSettings};

/// Each earlier version keeps an adapter in the host's memory, so staler completions aren't checked.
const MAX_EARLIER_VERSIONS: usize = 8;
/// A token counts with at most this many nats. Rounding has such outliers, as when it changes which
/// experts a token is routed to.
const MAX_DIFFERENCE: f64 = 3.0;
/// The differences of healthy tokens have a standard deviation far below this many nats.
const TOKEN_DEVIATION: f64 = 1.0;
/// The decision rests on at least this many of the worst completions and their tokens, if the step has
/// them. The others dilute a short odd completion, but a long and very wrong one can still end the run.
const MIN_SUSPECTS: usize = 4;
const MIN_SUSPECT_TOKENS: usize = 256;
/// An update skips the groups whose rewards are equal, which is just what a wrong sampler causes.
/// Every few steps, some of their completions are therefore scored only for this check.
const SPOT_CHECK_INTERVAL: u64 = 10;
const SPOT_CHECK_SEQUENCES: usize = 8;

#[derive(Debug, thiserror::Error)]
#[error(
    "the sampler is wrong: the rollout workers' log-probs of {sequences} completions differ from the \
     learner's by {mismatch:.2} nats per token or more, where rounding and staleness explain up to \
     {allowed:.2}. The step was not trained. Please report this bug with the output of `tina doctor --full` \
     on each machine. `--resume` samples the step again, so use other workers, or `--set \
     model.backend=torch`. If you are sure that the sampler is correct, resume with `--set \
     learner.max_logprob_mismatch=0`"
)]
pub struct WrongSampler {
    pub(crate) step: u64,
    sequences: usize,
    mismatch: f64,
    allowed: f64,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "a rank of the learner computes wrong log-probs: those of {sequences} completions differ from the \
     first rank's by {mismatch:.2} nats per token. The step was not trained. Please report this bug with \
     the output of `tina doctor --full` on each machine of the learner. `--resume` trains the step again, \
     so use other devices, or `--set learner.ranks=1`"
)]
pub struct WrongRank {
    pub(crate) step: u64,
    sequences: usize,
    mismatch: f64,
}

/// What the check keeps from one step to the next.
#[derive(Debug)]
pub(crate) struct SamplerCheck {
    /// The adapters of the versions before the current one, oldest first. They have no copies on the GPU.
    earlier: VecDeque<Adapter>,
    max_earlier: usize,
    steps_checked: u64,
}

/// A step's completions, as the workers have sampled them.
pub(crate) struct SampledStep {
    step: u64,
    /// The policy at the start of the step.
    adapter: Adapter,
    /// Each sequence has the staleness of its sample.
    sequences: Vec<(TrainingSequence, u64)>,
}

impl SampledStep {
    pub(crate) fn new(batch: &Batch, adapter: &Adapter) -> Self {
        let mut sequences = Vec::new();
        for sample in batch.samples() {
            let staleness = sample.staleness.max;
            sequences.extend(sample.sequences.iter().map(|one| (one.clone(), staleness)));
        }
        Self {
            step: batch.version.step + 1,
            adapter: adapter.clone(),
            sequences,
        }
    }
}

impl SamplerCheck {
    /// Takes the run's own settings. A replayed step isn't checked, but later steps need its adapter.
    pub(crate) fn new(settings: &TrainSettings) -> Self {
        let is_on = settings.learner.max_logprob_mismatch > 0.0;
        Self {
            earlier: VecDeque::new(),
            max_earlier: if is_on { MAX_EARLIER_VERSIONS } else { 0 },
            steps_checked: 0,
        }
    }

    /// Remembers the adapter that a finished step began with.
    pub(crate) fn remember(
        &mut self,
        adapter: &Adapter,
        max_staleness: u64,
    ) -> Result<(), ModelError> {
        self.earlier.push_back(adapter.without_copies()?);
        while self.earlier.len() > self.max_earlier.min(max_staleness as usize) {
            self.earlier.pop_front();
        }
        Ok(())
    }

    /// Fails if the sampler's log-probs are off by more than `limit`. `computed` has the learner's
    /// log-probs of the step's sequences, as far as the update has needed them.
    pub(crate) fn check(
        &mut self,
        trainer: &Trainer,
        sampled: &SampledStep,
        computed: &[Arc<[f32]>],
        limit: f64,
    ) -> Result<(), LearnerError> {
        let screened = self.screen(trainer, sampled, computed)?;
        self.steps_checked += 1;
        let mut suspects = worst(screened, limit);
        if !Mismatch::new(&suspects).exceeds(limit) {
            return Ok(());
        }

        if trainer.options.ranks.is_some() {
            check_ranks(trainer, sampled, &suspects, limit)?;
        }

        // Most stale completions are as old as they may be, so the oldest version is tried first.
        let sequences: Vec<_> = suspects.iter().map(|one| one.sequence.clone()).collect();
        suspects
            .iter_mut()
            .for_each(|suspect| suspect.ranges.clear());
        for adapter in self.earlier.iter().chain([&sampled.adapter]) {
            let scored = score(trainer, &adapter.without_copies()?, &sequences)?;
            for (suspect, logprobs) in suspects.iter_mut().zip(scored) {
                suspect.include(&logprobs);
            }
            if !Mismatch::new(&suspects).exceeds(limit) {
                return Ok(());
            }
        }

        let mismatch = Mismatch::new(&suspects);
        Err(LearnerError::WrongSampler(WrongSampler {
            step: sampled.step,
            sequences: suspects.len(),
            mismatch: mismatch.mean(),
            allowed: mismatch.allowed(limit),
        }))
    }

    /// Pairs the sequences with the current policy's log-probs. It leaves out those whose policy version
    /// is unknown, as after a restart.
    fn screen(
        &self,
        trainer: &Trainer,
        sampled: &SampledStep,
        computed: &[Arc<[f32]>],
    ) -> Result<Vec<Suspect>, TrainError> {
        let mut screened = Vec::new();
        let mut unscored = Vec::new();
        for (index, (sequence, staleness)) in sampled.sequences.iter().enumerate() {
            if sequence.logprobs.is_empty() || *staleness > self.earlier.len() as u64 {
                continue;
            }
            match computed.get(index) {
                Some(logprobs) if logprobs.len() == sequence.logprobs.len() => {
                    screened.push(Suspect::new(sequence, logprobs));
                }
                _ => unscored.push(sequence),
            }
        }

        let is_due = screened.is_empty() || self.steps_checked.is_multiple_of(SPOT_CHECK_INTERVAL);
        if is_due && !unscored.is_empty() {
            let stride = unscored.len().div_ceil(SPOT_CHECK_SEQUENCES);
            let chosen: Vec<_> = unscored.into_iter().step_by(stride).cloned().collect();
            let scored = score(trainer, &sampled.adapter, &chosen)?;
            let pairs = chosen.iter().zip(&scored);
            screened.extend(pairs.map(|(sequence, logprobs)| Suspect::new(sequence, logprobs)));
        }
        Ok(screened)
    }
}

/// Fails if this rank doesn't confirm the log-probs that the update has used. Scoring again would
/// otherwise clear the sampler, and hide that another rank is wrong.
fn check_ranks(
    trainer: &Trainer,
    sampled: &SampledStep,
    suspects: &[Suspect],
    limit: f64,
) -> Result<(), LearnerError> {
    let in_update = Vec::from_iter(suspects.iter().map(Suspect::with_computed_logprobs));
    let mut compared = compare_with_own(trainer, &sampled.adapter, &in_update)?;
    if Mismatch::new(&compared).exceeds(limit) && trainer.options.dropout.is_some() {
        let shared = score_on_all_ranks(trainer, sampled)?;
        compared = worst(
            compare_with_own(trainer, trainer.adapter(), &shared)?,
            limit,
        );
    }

    let mismatch = Mismatch::new(&compared);
    if !mismatch.exceeds(limit) {
        return Ok(());
    }
    Err(LearnerError::WrongRank(WrongRank {
        step: sampled.step,
        sequences: compared.len(),
        mismatch: mismatch.mean(),
    }))
}

/// Pairs the sequences' log-probs with those that this rank computes.
fn compare_with_own(
    trainer: &Trainer,
    adapter: &Adapter,
    sequences: &[TrainingSequence],
) -> Result<Vec<Suspect>, TrainError> {
    let own = score(trainer, adapter, sequences)?;
    let pairs = sequences.iter().zip(&own);
    Ok(pairs
        .map(|(sequence, own)| Suspect::new(sequence, own))
        .collect())
}

/// Returns the step's sequences with the current adapter's log-probs, without dropout. A few sequences
/// wouldn't give every rank a micro-batch.
fn score_on_all_ranks(
    trainer: &Trainer,
    sampled: &SampledStep,
) -> Result<Vec<TrainingSequence>, TrainError> {
    let mut sequences = Vec::from_iter(sampled.sequences.iter().map(|(one, _)| one.clone()));
    trainer.options.progress.begin(sequences.len());
    let output = trainer.log_probs(Some(&trainer.policy()?), &sequences)?;
    for (sequence, logprobs) in sequences.iter_mut().zip(output.logprobs) {
        sequence.logprobs = logprobs;
    }
    Ok(sequences)
}

/// Computes log-probs without dropout, and without the other ranks, which don't have earlier adapters.
fn score(
    trainer: &Trainer,
    adapter: &Adapter,
    sequences: &[TrainingSequence],
) -> Result<Vec<Arc<[f32]>>, TrainError> {
    trainer.options.progress.begin(sequences.len());
    let model = FrozenModel::Other {
        decoder: trainer.decoder(),
        adapter: Some(adapter),
    };
    let output = trainer.frozen_log_probs(model, None, sequences)?;
    Ok(output.logprobs)
}

/// Returns the sequences that exceed `limit` by the most, summed over their tokens.
fn worst(screened: Vec<Suspect>, limit: f64) -> Vec<Suspect> {
    let mut ranked = Vec::with_capacity(screened.len());
    for suspect in screened {
        let excess: f64 = suspect
            .differences()
            .map(|difference| difference - limit)
            .sum();
        ranked.push((excess, suspect));
    }
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));

    let mut suspects: Vec<Suspect> = Vec::new();
    let mut tokens = 0;
    for (excess, suspect) in ranked {
        // Further healthy sequences would only hide the wrong ones.
        if suspects.len() >= MIN_SUSPECTS && (tokens >= MIN_SUSPECT_TOKENS || excess <= 0.0) {
            break;
        }
        // Equal completions repeat one rounding error, so they are no further evidence.
        if suspects.iter().any(|other| other.has_same_tokens(&suspect)) {
            continue;
        }
        tokens += suspect.ranges.len();
        suspects.push(suspect);
    }
    suspects
}

/// A sequence, with what the learner expects of its log-probs.
struct Suspect {
    sequence: TrainingSequence,
    /// The lowest and the highest log-prob of each token, over the policy versions that were tried.
    ranges: Vec<RangeInclusive<f32>>,
}

impl Suspect {
    fn new(sequence: &TrainingSequence, logprobs: &[f32]) -> Self {
        let mut suspect = Self {
            sequence: sequence.clone(),
            ranges: Vec::new(),
        };
        suspect.include(logprobs);
        suspect
    }

    /// Returns the sequence with the log-probs of [`Self::new`] in place of the sampler's.
    fn with_computed_logprobs(&self) -> TrainingSequence {
        TrainingSequence {
            logprobs: self.ranges.iter().map(|range| *range.start()).collect(),
            ..self.sequence.clone()
        }
    }

    fn has_same_tokens(&self, other: &Self) -> bool {
        let (own, other) = (&self.sequence, &other.sequence);
        own.tokens == other.tokens && own.prompt == other.prompt
    }

    /// Adds the log-probs under one more policy version.
    fn include(&mut self, logprobs: &[f32]) {
        if self.ranges.is_empty() {
            self.ranges = logprobs.iter().map(|value| *value..=*value).collect();
        }
        for (range, value) in self.ranges.iter_mut().zip(logprobs) {
            *range = range.start().min(*value)..=range.end().max(*value);
        }
    }

    /// Returns how far each of the sampler's log-probs is from those that the learner expects.
    fn differences(&self) -> impl Iterator<Item = f64> {
        // A low temperature magnifies the rounding errors of logits.
        let scale = f64::from(self.sequence.distribution.scored().temperature.min(1.0));
        let pairs = self.ranges.iter().zip(self.sequence.logprobs.iter());
        pairs.map(move |(range, sampled)| {
            let (low, high) = (f64::from(*range.start()), f64::from(*range.end()));
            let sampled = f64::from(*sampled);
            // A sequence that outlives an update mixes two versions, because it keeps its KV cache.
            // That can take it outside their range, by about as much as they differ.
            let distance = (low - sampled).max(sampled - high) - (high - low);
            // `max` also turns NaN into 0. A policy that has diverged is reported as such.
            (scale * distance.max(0.0)).min(MAX_DIFFERENCE)
        })
    }
}

struct Mismatch {
    sum: f64,
    tokens: usize,
}

impl Mismatch {
    fn new(suspects: &[Suspect]) -> Self {
        Self {
            sum: suspects.iter().flat_map(Suspect::differences).sum(),
            tokens: suspects.iter().map(|suspect| suspect.ranges.len()).sum(),
        }
    }

    fn mean(&self) -> f64 {
        self.sum / self.tokens.max(1) as f64
    }

    /// The mean of few tokens is noisy, so it gets a margin, which also covers one outlier.
    fn allowed(&self, limit: f64) -> f64 {
        let tokens = self.tokens.max(1) as f64;
        limit + TOKEN_DEVIATION / tokens.sqrt() + MAX_DIFFERENCE / tokens
    }

    fn exceeds(&self, limit: f64) -> bool {
        self.mean() > self.allowed(limit)
    }
}

#[cfg(test)]
mod tests;
