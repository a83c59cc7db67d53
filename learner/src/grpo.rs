//! GRPO: a step on a batch of scored completions.
//!
//! 1. Rewards become advantages and weights ([`crate::objective`]).
//! 2. The trainer computes the batch's gradient and updates the adapter, once per iteration.
//! 3. The new version is named by its digest, and metrics are reported.
//!
//! The state changes only when the whole step has succeeded. A gradient that is not finite leaves the
//! adapter as it is.

use std::{borrow::Cow, time::Instant};

use tina_model::Dropout;
use tina_proto::v1::{LogprobsApart, PolicyVersion, StepMetrics, StepResult};
use tina_trainer::{
    Loss, Output, Progress, Snapshot, TrainError, TrainingSequence, loss::LossStats,
};
use tracing::warn;

use crate::{
    batch::Batch,
    error::LearnerError,
    grammars::without_forced_tokens,
    host,
    objective::{Rewards, example_sequences, logprob_mismatches, weighted_sequences},
    run::LearnerRun,
    seed,
};

/// The learner gives up after this many steps in a row whose gradient is not finite.
const MAX_SKIPPED: u32 = 3;

/// How many versions are remembered. This is more than a run may sample ahead.
const REMEMBERED: usize = 256;

impl LearnerRun {
    /// Makes one step on `batch`, which [`crate::batch::Assembly`] has checked against this
    /// version. A step either succeeds or changes nothing.
    pub fn step(&mut self, batch: &Batch, progress: &Progress) -> Result<StepResult, LearnerError> {
        let before = self.trainer.snapshot();
        self.trainer.options.progress = progress.clone();
        let made = self.make_step(batch, &before);
        if made.is_err() {
            self.trainer.restore(before);
        }
        made
    }

    fn make_step(&mut self, batch: &Batch, before: &Snapshot) -> Result<StepResult, LearnerError> {
        let started = Instant::now();
        // Examples of a warm-up are learnt without their form.
        let learnt = if self.version.step < self.model.settings.train.warmup_steps {
            Cow::Borrowed(batch)
        } else {
            without_forced_tokens(batch, &self.trainer)?
        };
        let (updates, apart) = self.update(&learnt, before)?;
        let bytes = self.trainer.adapter_file()?;
        let version = PolicyVersion::of_bytes(self.version.step + 1, &bytes);
        self.share_adapter(&version);
        self.probe_logprobs = self.probe()?;
        let metrics = StepMetrics {
            seconds_total: started.elapsed().as_secs_f64(),
            peak_rss_bytes: host::peak_rss_bytes(),
            staleness_mean: batch.staleness_mean(),
            staleness_max: batch.staleness_max(),
            seconds_checkpoint: self.seconds_checkpoint,
            ..updates
        };
        let result = StepResult {
            version: Some(version.clone()),
            adapter_bytes: bytes.len() as u64,
            metrics: Some(metrics),
            probe_logprobs: self.probe_logprobs.clone(),
            apart,
        };
        self.made
            .push(std::mem::replace(&mut self.version, version));
        if self.made.len() > REMEMBERED {
            self.made.remove(0);
        }
        self.result = Some(result.clone());
        Ok(result)
    }

    /// Makes the updates of a step. Each computes the gradient of the whole batch, and updates the
    /// adapter. If a gradient isn't finite, the trainer returns to `before`.
    ///
    /// Also returns where the log-probs of the first update differ from the sampled ones.
    fn update(
        &mut self,
        batch: &Batch,
        before: &Snapshot,
    ) -> Result<(StepMetrics, Vec<LogprobsApart>), LearnerError> {
        let (train, step) = (&self.model.settings.train, self.version.step);
        let is_warmup = step < train.warmup_steps;
        let loss = if is_warmup {
            Loss::CROSS_ENTROPY
        } else {
            train.loss
        };
        let rewards = Rewards::new(&self.trainer, batch, &loss.kl)?;
        let mut sequences = if is_warmup {
            example_sequences(batch)
        } else {
            weighted_sequences(batch, train, &rewards.each)
        };
        let mut metrics = StepMetrics {
            kl: rewards.mean_kl,
            ..StepMetrics::default()
        };
        add_cost(&mut metrics, &rewards.cost);
        if let Some(teacher) = self.model.teacher.as_ref().filter(|_| !is_warmup) {
            let (kl, cost) = teacher.advise(&self.trainer, &mut sequences)?;
            metrics.teacher_kl = kl;
            add_cost(&mut metrics, &cost);
        }
        let completions = sequences.iter().filter(|one| !one.is_left_out()).count();
        let (iterations, adamw) = (train.algorithm.iterations, train.adamw(step));
        let progress = &self.trainer.options.progress;
        progress.begin(completions * iterations as usize);
        metrics.lr = adamw.lr;
        let (mut done, mut apart) = (Vec::new(), Vec::new());
        for iteration in 0..iterations {
            let p = train.lora.dropout;
            let seed = seed::dropout(train.seed, step, iteration);
            self.trainer.options.dropout = (p > 0.0).then_some(Dropout { p, seed });
            let (output, finite) = match self.trainer.forward_backward(&sequences, &loss) {
                Ok(output) => (output, true),
                Err(TrainError::InfiniteLoss(output)) => (*output, false),
                Err(error) => return Err(error.into()),
            };
            add_cost(&mut metrics, &output);
            if iteration == 0 {
                if !is_warmup {
                    apart = logprob_mismatches(batch, &output);
                }
                remember_log_probs(&mut sequences, &output);
            }
            let started = Instant::now();
            let norm = match finite.then(|| self.trainer.step(&adamw)) {
                None => f64::INFINITY,
                Some(Err(TrainError::InfiniteGradient { norm })) => norm,
                Some(norm) => norm?,
            };
            if !norm.is_finite() {
                self.skip(norm, before)?;
                metrics.skipped = true;
                return Ok((metrics, apart));
            }
            metrics.seconds_optimizer += started.elapsed().as_secs_f64();
            done.push((output, norm));
        }
        self.skipped = 0;
        metrics.completions_trained = completions as u32;
        add_means(&mut metrics, &done);
        Ok((metrics, apart))
    }

    /// Returns to `before` after a gradient that isn't finite. Fails if there were too many in a row.
    fn skip(&mut self, norm: f64, before: &Snapshot) -> Result<(), LearnerError> {
        let step = self.version.step + 1;
        self.skipped += 1;
        if self.skipped >= MAX_SKIPPED {
            return Err(LearnerError::Other(format!(
                "step {step}: the gradient's norm is {norm}, and {MAX_SKIPPED} steps in a row had none \
                 that is finite; lower learner.lr, or set learner.max_grad_norm if it is 0"
            )));
        }
        warn!(
            step,
            norm, "the gradient is not finite: the step leaves the adapter as it is"
        );
        self.trainer.restore(before.clone());
        Ok(())
    }
}

/// Later updates on the same sequences compare with the policy at the start of the step. With these
/// log-probs they need no second pass of the base model.
fn remember_log_probs(sequences: &mut [TrainingSequence], output: &Output) {
    for (index, sequence) in sequences.iter_mut().enumerate() {
        if !sequence.is_left_out() {
            sequence.start_logprobs = Some(output.logprobs[index].clone());
            let base = output.base_logprobs.as_ref();
            sequence.base_logprobs = base.map(|base| base[index].clone());
        }
    }
}

fn add_cost(metrics: &mut StepMetrics, output: &Output) {
    metrics.tokens_forwarded += output.rows;
    metrics.seconds_forward += output.seconds_forward;
    metrics.seconds_backward += output.seconds_backward;
}

/// Sets the means over a step's updates, each with its gradient's norm. Only the difference to the
/// sampled log-probs is that of the first update, because later ones compute with an adapter that has
/// changed.
fn add_means(metrics: &mut StepMetrics, done: &[(Output, f64)]) {
    let count = done.len() as f64;
    let (mut all, mut entropy) = (LossStats::default(), 0.0);
    for (output, norm) in done {
        all.add(&output.stats);
        entropy += output.entropy;
        metrics.loss += output.stats.loss / count;
        metrics.grad_norm += norm / count;
    }
    if let Some((Output { stats, .. }, _)) = done.first() {
        metrics.logprob_diff_max = stats.diff_max;
        metrics.logprob_diff_mean = stats.per_token(stats.diff);
    }
    metrics.kl += all.per_token(all.kl);
    metrics.entropy = all.per_token(entropy);
    metrics.ratio_mean = all.per_token(all.ratio);
    metrics.ratio_max = all.ratio_max;
    metrics.clip_fraction = all.per_token(all.clipped as f64);
    metrics.effective_sample_share = all.effective_share();
    metrics.corrected_fraction = all.per_token(all.corrected as f64);
    metrics.tokens_trained = all.tokens;
}

#[cfg(test)]
mod memory_tests;
#[cfg(test)]
mod tests;
