//! One training step: supervised fine-tuning (SFT) for the first `sft.steps` steps, and GRPO on
//! scored completions after that.
//!
//! 1. The batch becomes sequences with advantages and loss weights ([`crate::algorithm::objective`]).
//! 2. The trainer computes the batch's gradient and updates the adapter, once per iteration.
//! 3. The new policy version is identified by the adapter's digest, and metrics are reported.
//!
//! The state changes only if the whole step succeeds. A step with a non-finite gradient leaves the
//! adapter unchanged.

use std::{sync::Arc, time::Instant};

use tina_metrics::{Metric, Metrics, wire};
use tina_model::{Decoder, Dropout};
use tina_proto::v1::{LogprobsApart, PolicyVersion, StepResult};
use tina_trainer::{
    ForwardOutput, Loss, Optimizer, Progress, Snapshot, TrainError, TrainingSequence,
    advantage::advantages,
    loss::{Distillation, LossStats},
    ranks::RankAdapter,
};
use tracing::{debug, warn};

use crate::{
    algorithm::{
        grammars::without_forced_tokens,
        kl_subsample::KlSubsample,
        objective::{
            Rewards, count_weighted, logprob_mismatches, mean_given_advantages, sft_sequences,
            untrained_sequences, weighted_sequences,
        },
        reference,
        self_imitation::imitated_sequences,
        temperature,
    },
    batch::Batch,
    error::LearnerError,
    run::LearnerRun,
    sampler_check::SampledStep,
    seed,
};

/// The number of consecutive steps with a non-finite gradient after which the learner stops with an
/// error.
const MAX_SKIPPED: u32 = 3;

/// The number of past policy versions to remember. It is larger than any `algorithm.max_staleness`
/// that a run may set.
const MAX_HISTORY: usize = 256;

/// These compare the policy with the one that sampled the tokens, which SFT doesn't have.
const SAMPLER_COMPARISONS: [Metric; 7] = [
    Metric::RatioMean,
    Metric::RatioMax,
    Metric::ClipFraction,
    Metric::EffectiveSampleShare,
    Metric::CorrectedFraction,
    Metric::LogprobDiffMean,
    Metric::LogprobDiffMax,
];

/// The outcome of an SFT or GRPO step.
struct StepOutcome {
    metrics: Metrics,
    /// The samples whose log-probs differ between the learner and the sampler.
    logprob_mismatch: Vec<LogprobsApart>,
    advantages: Vec<f64>,
}

/// One optimizer update on the whole batch.
struct Update {
    output: ForwardOutput,
    /// The gradient norm before clipping. If it isn't finite, the adapter was not updated.
    grad_norm: f64,
}

impl LearnerRun {
    /// Runs one training step on `batch`, which [`crate::batch::BatchAssembler`] has validated
    /// against the current version. A step either succeeds or changes nothing.
    pub fn step(&mut self, batch: &Batch, progress: &Progress) -> Result<StepResult, LearnerError> {
        self.step_to(None, batch, progress)
    }

    /// Like [`LearnerRun::step`], but fails unless the step gives the `required` version.
    pub(crate) fn step_to(
        &mut self,
        required: Option<&PolicyVersion>,
        batch: &Batch,
        progress: &Progress,
    ) -> Result<StepResult, LearnerError> {
        let before = self.trainer.snapshot();
        self.trainer.options.progress = progress.clone();
        let result = self.try_step(required, batch, &before);
        if result.is_err() {
            self.trainer.restore(before);
        }
        result
    }

    fn try_step(
        &mut self,
        required: Option<&PolicyVersion>,
        batch: &Batch,
        before: &Snapshot,
    ) -> Result<StepResult, LearnerError> {
        let started = Instant::now();
        let stages = self.model.settings.train.stages;
        let outcome = if stages.stage_after(self.version.step).is_supervised() {
            self.sft_step(batch, before)?
        } else {
            self.grpo_step(batch, before)?
        };

        let probe_logprobs = self.probe_while_hashing()?;
        let version = PolicyVersion::new(self.version.step + 1, self.trainer.adapter_digest()?);
        if required.is_some_and(|required| *required != version) {
            return Err(LearnerError::ReplayDiffers { step: version.step });
        }

        let mut metrics = outcome.metrics;
        metrics.set(Metric::HeldOutLoss, self.held_out_loss(batch)?);
        metrics.set(Metric::LearnerSeconds, started.elapsed().as_secs_f64());
        metrics.set(Metric::Mfu, mfu(&metrics, self.trainer.decoder()));
        metrics.set(Metric::SecondsCheckpoint, self.seconds_checkpoint);
        metrics.set(
            Metric::PeakRssBytes,
            tina_net::peak_rss_bytes().map(|bytes| bytes as f64),
        );
        if !stages.is_offline(version.step) {
            metrics.set(Metric::StalenessMean, batch.staleness_mean());
            metrics.set(Metric::StalenessMax, batch.staleness_max() as f64);
        }
        let result = StepResult {
            version: Some(version.clone()),
            adapter_bytes: self.trainer.lazy_adapter_file().size()? as u64,
            probe_logprobs: probe_logprobs.clone(),
            apart: outcome.logprob_mismatch,
            advantages: outcome.advantages,
            arithmetic: self.arithmetic(),
            ..wire::step_result(&metrics)
        };

        let max_staleness = self.model.settings.train.algorithm.max_staleness;
        self.sampler_check
            .remember(before.adapter(), max_staleness)?;
        self.version = version;
        self.probe_logprobs = probe_logprobs;
        self.share_adapter();
        self.is_unconfirmed = false;
        // A replayed batch has the recorded version, which is the one that later batches refer to.
        self.history.push(batch.version.clone());
        if self.history.len() > MAX_HISTORY {
            self.history.remove(0);
        }
        self.result = Some(result.clone());
        Ok(result)
    }

    /// Runs a supervised fine-tuning (SFT) step, which minimises the cross-entropy of the examples.
    /// Their grammars are ignored, so tokens that a grammar would force are trained on too.
    fn sft_step(&mut self, batch: &Batch, before: &Snapshot) -> Result<StepOutcome, LearnerError> {
        let mut sequences = sft_sequences(batch);
        let mut metrics = Metrics::default();
        self.optimize(
            &mut sequences,
            &[],
            &Loss::CROSS_ENTROPY,
            before,
            &mut metrics,
        )?;

        for metric in SAMPLER_COMPARISONS {
            metrics.remove(metric);
        }
        // A mean over no target tokens is no cross-entropy of 0.
        if !has_trained(&metrics) {
            metrics.remove(Metric::Loss);
        }
        Ok(StepOutcome {
            metrics,
            logprob_mismatch: Vec::new(),
            advantages: Vec::new(),
        })
    }

    /// Computes the cross-entropy per target token of the batch's held-out examples, if it has any.
    fn held_out_loss(&mut self, batch: &Batch) -> Result<Option<f64>, LearnerError> {
        if batch.held_out.is_empty() {
            return Ok(None);
        }
        let sequences = sft_sequences(&Batch {
            version: batch.version.clone(),
            groups: batch.held_out.clone(),
            held_out: Vec::new(),
            imitated: Vec::new(),
        });
        self.trainer.options.dropout = None;
        self.trainer.options.progress.begin(sequences.len());
        let output = self.trainer.forward(&sequences, &Loss::CROSS_ENTROPY)?;
        Ok(Some(output.stats.loss).filter(|loss| loss.is_finite()))
    }

    /// Runs a reinforcement learning step with the configured loss: GRPO or one of its variants.
    fn grpo_step(&mut self, batch: &Batch, before: &Snapshot) -> Result<StepOutcome, LearnerError> {
        let reference = self.reference_adapter()?;
        let train = &self.model.settings.train;
        let mut loss = Loss {
            is_on_policy: batch.staleness_max() == 0,
            ..train.loss
        };
        let mut trained = without_forced_tokens(batch, &self.trainer)?;
        let sampled = SampledStep::new(&trained, before.adapter());
        let mut metrics = Metrics::default();
        if let Some(value) = train.algorithm.logprob_temperature {
            let cost = temperature::rescore(trained.to_mut(), &self.trainer, value)?;
            add_cost(&mut metrics, &cost);
        }

        let (advantages, mut sequences) =
            self.assign_advantages(&trained, reference.as_ref(), &mut metrics)?;
        loss.distillation = self.apply_teacher(&mut sequences, &mut metrics)?;

        let subsample = match train.algorithm.kl_subsample {
            Some(share) if loss.kl.in_loss() => Some(KlSubsample::apply(
                &trained,
                &mut sequences,
                share,
                train.seed,
            )),
            _ => None,
        };

        // Without a reference adapter, the trainer runs the base model itself.
        if let Some(reference) = &reference
            && loss.kl.in_loss()
        {
            let cost = reference::add_logprobs(reference, &self.trainer, &mut sequences)?;
            add_cost(&mut metrics, &cost);
        }

        let imitated = imitated_sequences(&trained, train);
        if train.algorithm.explores() {
            metrics.set(Metric::CompletionsImitated, batch.imitated.len() as f64);
            metrics.set(Metric::EntropyCoef, batch.entropy_coef_mean());
        }

        let untrained = self.forward_untrained(&trained, &sequences)?;
        let start_logprobs =
            self.optimize(&mut sequences, &imitated, &loss, before, &mut metrics)?;
        self.check_sampler(&sampled, &start_logprobs)?;
        if let Some(subsample) = subsample
            && has_trained(&metrics)
        {
            metrics.set(Metric::Kl, subsample.mean_kl(&sequences, loss.kl.estimator));
        }
        if let Some(untrained) = untrained {
            self.add_untrained(&mut metrics, &untrained);
        }
        let kept = self.limit_policy_change(before)?;
        metrics.set(Metric::Lr, metrics.get(Metric::Lr).map(|lr| lr * kept));
        let logprob_mismatch = logprob_mismatches(&trained, &start_logprobs);
        Ok(StepOutcome {
            metrics,
            logprob_mismatch,
            advantages: advantages.concat(),
        })
    }

    /// Returns the advantages of each group, and the sequences with their tokens' loss weights.
    fn assign_advantages(
        &self,
        batch: &Batch,
        reference: Option<&RankAdapter>,
        metrics: &mut Metrics,
    ) -> Result<(Vec<Vec<f64>>, Vec<TrainingSequence>), LearnerError> {
        let train = &self.model.settings.train;

        // Subtract the KL penalty from the rewards, if it is applied there and not in the loss.
        let rewards = Rewards::new(&self.trainer, batch, &train.loss.kl, reference)?;
        metrics.set(Metric::Kl, rewards.mean_kl);
        add_cost(metrics, &rewards.cost);

        // Turn the rewards into group-relative advantages, and give each token its loss weight.
        let advantages = if train.algorithm.advantage_path.is_some() {
            mean_given_advantages(batch)
        } else {
            advantages(&rewards.by_group, train.advantage)
        };
        debug!(?advantages, "advantages of the batch, by group");
        let sequences = weighted_sequences(batch, train, &advantages);
        Ok((advantages, sequences))
    }

    /// Runs the teacher, if there is one. It either adds to the advantages, or returns a term of the loss.
    fn apply_teacher(
        &self,
        sequences: &mut [TrainingSequence],
        metrics: &mut Metrics,
    ) -> Result<Option<Distillation>, LearnerError> {
        // A replayed step has the same teacher, but its own settings.
        let model = &self.model;
        let (Some(teacher), Some(settings)) = (&model.teacher, &model.settings.train.teacher)
        else {
            return Ok(None);
        };
        if let Some(proof) = &settings.identity.proof {
            teacher.prove(&self.trainer, proof, self.version.step + 1, sequences)?;
        }
        if let Some(loss) = settings.top_k_loss() {
            let (distillation, cost) = teacher.add_top_k(&self.trainer, loss, sequences)?;
            add_cost(metrics, &cost);
            return Ok(Some(distillation));
        }

        let weight = settings.section.weight;
        let (kl, cost) = teacher.add_distillation_advantages(&self.trainer, weight, sequences)?;
        // The coordinator would reject a NaN, whose step is merely skipped.
        if count_weighted(sequences) > 0 && kl.is_finite() {
            metrics.set(Metric::TeacherKl, kl);
        }
        add_cost(metrics, &cost);
        Ok(None)
    }

    /// Fails if the workers' log-probs show that they haven't sampled from the policy.
    fn check_sampler(
        &mut self,
        sampled: &SampledStep,
        start_logprobs: &[Arc<[f32]>],
    ) -> Result<(), LearnerError> {
        let train = &self.model.settings.train;
        let limit = train.learner.max_logprob_mismatch;
        if limit == 0.0 {
            return Ok(());
        }
        // Log-probs at another temperature can't be compared with the sampler's.
        let computed = match train.algorithm.logprob_temperature {
            Some(_) => &[],
            None => start_logprobs,
        };
        self.sampler_check
            .check(&self.trainer, sampled, computed, limit)
    }

    /// Runs the policy on the completions that the update skips, if `learner.full_entropy` needs
    /// their entropy.
    fn forward_untrained(
        &mut self,
        batch: &Batch,
        weighted: &[TrainingSequence],
    ) -> Result<Option<ForwardOutput>, LearnerError> {
        let train = &self.model.settings.train;
        if !train.learner.full_entropy {
            return Ok(None);
        }
        let sequences = untrained_sequences(batch, train, weighted);
        if sequences.is_empty() {
            return Ok(None);
        }
        self.trainer.options.dropout = None;
        self.trainer.options.progress.begin(sequences.len());
        Ok(Some(
            self.trainer.forward(&sequences, &Loss::CROSS_ENTROPY)?,
        ))
    }

    /// Adds the result of [`Self::forward_untrained`] to the step's cost and mean entropy.
    fn add_untrained(&self, metrics: &mut Metrics, untrained: &ForwardOutput) {
        add_cost(metrics, untrained);
        let iterations = self.model.settings.train.algorithm.iterations;
        let trained_tokens =
            metrics.get(Metric::TokensTrained).unwrap_or(0.0) / f64::from(iterations);
        let trained_sum = metrics
            .get(Metric::Entropy)
            .map_or(0.0, |entropy| entropy * trained_tokens);
        let tokens = trained_tokens + untrained.stats.tokens as f64;
        metrics.set(
            Metric::Entropy,
            (trained_sum + untrained.entropy) / tokens.max(1.0),
        );
    }

    /// Runs `algorithm.iterations` optimizer updates on `sequences` and `imitated`, and records them.
    /// If a gradient isn't finite, the step is skipped and the trainer is restored to `before`.
    ///
    /// Returns the log-probs of each sequence under the policy at the start of the step.
    fn optimize(
        &mut self,
        sequences: &mut [TrainingSequence],
        imitated: &[TrainingSequence],
        loss: &Loss,
        before: &Snapshot,
        metrics: &mut Metrics,
    ) -> Result<Vec<Arc<[f32]>>, LearnerError> {
        let train = &self.model.settings.train;
        let iterations = train.algorithm.iterations;
        let optimizer = train.optimizer(self.version.step);
        metrics.set(Metric::Lr, optimizer.lr());
        metrics.set(Metric::SecondsOptimizer, 0.0);
        self.trainer.options.gradient_filter = train.gradient_filter(self.version.step);
        let completions = count_weighted(sequences);
        let progress = &self.trainer.options.progress;
        progress.begin((completions + imitated.len()) * iterations as usize);

        let mut start_logprobs = Vec::new();
        let mut updates = Vec::new();
        for iteration in 0..iterations {
            self.trainer.options.dropout = self.dropout(iteration);
            let update = self.update(sequences, imitated, loss, optimizer, metrics)?;
            if iteration == 0 {
                start_logprobs = update.output.logprobs.clone();
                remember_log_probs(sequences, &update.output);
            }
            if !update.grad_norm.is_finite() {
                self.skip(update.grad_norm, before)?;
                metrics.extend([
                    (Metric::Skipped, 1.0),
                    (Metric::TokensTrained, 0.0),
                    (Metric::CompletionsTrained, 0.0),
                ]);
                return Ok(start_logprobs);
            }
            updates.push(update);
        }

        self.skipped = 0;
        metrics.set(Metric::Skipped, 0.0);
        metrics.set(Metric::CompletionsTrained, completions as f64);
        add_means(metrics, &updates);
        Ok(start_logprobs)
    }

    /// Runs the forward pass, the backward pass and the optimizer step, and adds their cost to
    /// `metrics`.
    fn update(
        &mut self,
        sequences: &[TrainingSequence],
        imitated: &[TrainingSequence],
        loss: &Loss,
        optimizer: Optimizer,
        metrics: &mut Metrics,
    ) -> Result<Update, LearnerError> {
        let output = match self.accumulate_gradient(sequences, imitated, loss) {
            Ok(output) => output,
            Err(TrainError::InfiniteLoss(output)) => {
                add_cost(metrics, &output);
                return Ok(Update {
                    output: *output,
                    grad_norm: f64::INFINITY,
                });
            }
            Err(error) => return Err(error.into()),
        };
        add_cost(metrics, &output);

        let started = Instant::now();
        let grad_norm = match self.trainer.step(optimizer) {
            Ok(norm) => {
                metrics.add(Metric::SecondsOptimizer, started.elapsed().as_secs_f64());
                norm
            }
            Err(TrainError::InfiniteGradient { norm }) => norm,
            Err(error) => return Err(error.into()),
        };
        Ok(Update { output, grad_norm })
    }

    /// Adds up the gradients of `loss` and of self-imitation. The latter adds only its cost to the output,
    /// so that the entropy and the ratios describe the current policy's samples.
    fn accumulate_gradient(
        &mut self,
        sequences: &[TrainingSequence],
        imitated: &[TrainingSequence],
        loss: &Loss,
    ) -> Result<ForwardOutput, TrainError> {
        let mut output = self.trainer.forward_backward(sequences, loss)?;
        if imitated.is_empty() {
            return Ok(output);
        }

        let imitation = match self
            .trainer
            .forward_backward(imitated, &Loss::CROSS_ENTROPY)
        {
            // The caller reads the log-probs of `sequences` from this error.
            Err(TrainError::InfiniteLoss(_)) => {
                return Err(TrainError::InfiniteLoss(Box::new(output)));
            }
            result => result?,
        };
        output.rows += imitation.rows;
        output.seconds_forward += imitation.seconds_forward;
        output.seconds_backward += imitation.seconds_backward;
        output.flops += imitation.flops;
        output.peak_gpu_bytes = output.peak_gpu_bytes.max(imitation.peak_gpu_bytes);
        Ok(output)
    }

    /// Scales down the update since `before` if it exceeds `learner.max_policy_change`, and returns
    /// the fraction that is kept. Log-probs are nearly linear in a small update, so one scaling
    /// lands close to the limit.
    fn limit_policy_change(&mut self, before: &Snapshot) -> Result<f64, LearnerError> {
        let Some(limit) = self.model.settings.train.learner.max_policy_change else {
            return Ok(1.0);
        };
        let after = self.probe()?;
        let pairs = self.probe_logprobs.iter().zip(&after);
        let sum: f64 = pairs.map(|(old, new)| f64::from((new - old).abs())).sum();
        let change = sum / after.len().max(1) as f64;
        if change <= limit {
            return Ok(1.0);
        }
        let fraction = limit / change;
        self.trainer.scale_update(before, fraction as f32)?;
        Ok(fraction)
    }

    /// Returns the LoRA dropout for one iteration of the current step, if dropout is enabled.
    fn dropout(&self, iteration: u32) -> Option<Dropout> {
        let train = &self.model.settings.train;
        let p = train.lora.dropout;
        let seed = seed::dropout(train.seed, self.version.step, iteration);
        (p > 0.0).then_some(Dropout { p, seed })
    }

    /// Restores `before` after a non-finite gradient. Fails if too many steps in a row were
    /// skipped.
    fn skip(&mut self, norm: f64, before: &Snapshot) -> Result<(), LearnerError> {
        let step = self.version.step + 1;
        self.skipped += 1;
        if self.skipped >= MAX_SKIPPED {
            return Err(LearnerError::Diverged {
                step,
                norm,
                skipped: MAX_SKIPPED,
            });
        }
        warn!(step, norm, "the gradient is not finite: skipping the step");
        self.trainer.restore(before.clone());
        Ok(())
    }
}

/// Stores the first iteration's log-probs in the sequences. Later iterations compare against the
/// policy at the start of the step, and don't need to run the reference model again.
fn remember_log_probs(sequences: &mut [TrainingSequence], output: &ForwardOutput) {
    for (index, sequence) in sequences.iter_mut().enumerate() {
        if !sequence.has_zero_weight() {
            sequence.start_logprobs = Some(output.logprobs[index].clone());
            if let Some(base) = &output.base_logprobs {
                sequence.base_logprobs = Some(base[index].clone());
            }
        }
    }
}

fn has_trained(metrics: &Metrics) -> bool {
    metrics.get(Metric::TokensTrained) > Some(0.0)
}

fn add_cost(metrics: &mut Metrics, output: &ForwardOutput) {
    metrics.add(Metric::TokensForwarded, output.rows as f64);
    metrics.add(Metric::SecondsForward, output.seconds_forward);
    metrics.add(Metric::SecondsBackward, output.seconds_backward);
    if output.flops > 0.0 {
        metrics.add(Metric::ModelFlops, output.flops);
    }
    if let Some(bytes) = output.peak_gpu_bytes {
        let earlier = metrics.get(Metric::LearnerPeakGpuBytes).unwrap_or(0.0);
        metrics.set(Metric::LearnerPeakGpuBytes, earlier.max(bytes as f64));
    }
}

/// Returns the model FLOPs utilization of this rank's passes, if the peak of its GPU is known.
fn mfu(metrics: &Metrics, decoder: &Decoder) -> Option<f64> {
    let peak = decoder.work()?.peak?;
    let seconds = metrics.get(Metric::SecondsForward)? + metrics.get(Metric::SecondsBackward)?;
    Some(metrics.get(Metric::ModelFlops)? / seconds / peak.flops)
}

/// Averages the metrics over a step's updates. The log-prob mismatch with the sampler is taken from
/// the first update only, because later updates use an adapter that has already changed.
fn add_means(metrics: &mut Metrics, updates: &[Update]) {
    let count = updates.len() as f64;
    let mut all = LossStats::default();
    let mut entropy = 0.0;
    for Update { output, grad_norm } in updates {
        all.add(&output.stats);
        entropy += output.entropy;
        metrics.add(Metric::Loss, output.stats.loss / count);
        metrics.add(Metric::GradNorm, grad_norm / count);
    }
    metrics.set(Metric::TokensTrained, all.tokens as f64);
    if all.tokens == 0 {
        return;
    }

    metrics.extend(all.metrics.results());
    metrics.set(Metric::Entropy, all.per_token(entropy));
    metrics.set(Metric::RatioMean, all.per_token(all.ratio));
    metrics.set(Metric::EffectiveSampleShare, all.effective_share());
    metrics.set(
        Metric::CorrectedFraction,
        all.per_token(all.corrected as f64),
    );
    if let Some(first) = updates.first() {
        let stats = &first.output.stats;
        metrics.set(Metric::LogprobDiffMax, stats.diff_max);
        metrics.set(Metric::LogprobDiffMean, stats.per_token(stats.diff));
    }
}

#[cfg(test)]
mod memory_tests;
#[cfg(test)]
mod tests;
