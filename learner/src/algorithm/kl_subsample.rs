//! Computes the KL term on a random part of the groups without a learning signal
//! (`algorithm.kl_subsample`). Choosing k of n such groups, at n / k times the weight, is unbiased.

use tina_config::KlEstimator;
use tina_trainer::{TrainingSequence, loss::kl::completion_estimate};

use crate::{
    algorithm::objective::{count_weighted, token_advantages},
    batch::Batch,
    seed,
};

/// The groups that one step has chosen.
pub(crate) struct KlSubsample {
    /// The factor by which the weight of each sequence was multiplied.
    factors: Vec<f64>,
}

impl KlSubsample {
    /// Changes the weights of the batch's `sequences`, whose advantages must be final.
    pub(crate) fn apply(
        batch: &Batch,
        sequences: &mut [TrainingSequence],
        share: f64,
        run_seed: u64,
    ) -> Self {
        let mut without_signal = Vec::new();
        let mut first = 0;
        for (index, group) in batch.groups.iter().enumerate() {
            let count: usize = group
                .samples
                .iter()
                .map(|sample| sample.sequences.len())
                .sum();
            let range = first..first + count;
            first = range.end;
            let own = &sequences[range.clone()];
            if count_weighted(own) > 0 && token_advantages(own).all(|value| value == 0.0) {
                without_signal.push((
                    seed::kl_subsample(run_seed, batch.version.step, index),
                    range,
                ));
            }
        }
        without_signal.sort_by_key(|(random, _)| *random);

        let groups = without_signal.len() as f64;
        let chosen = (share * groups).ceil();
        let mut factors = vec![1.0; sequences.len()];
        for (place, (_, range)) in without_signal.into_iter().enumerate() {
            let factor = if place < chosen as usize {
                groups / chosen
            } else {
                0.0
            };
            factors[range.clone()].fill(factor);
            for sequence in &mut sequences[range] {
                // All tokens of a completion have the same weight.
                sequence.weight = (factor * sequence.weight.at(0)).into();
            }
        }
        Self { factors }
    }

    /// Estimates the whole batch's KL per token at the start of the step. A plain mean over the
    /// computed tokens would overstate the groups that have a signal.
    pub(crate) fn mean_kl(&self, sequences: &[TrainingSequence], estimator: KlEstimator) -> f64 {
        let mut sum = 0.0;
        let mut tokens = 0.0;
        for (sequence, factor) in sequences.iter().zip(&self.factors) {
            if let (Some(reference), Some(policy)) =
                (&sequence.base_logprobs, &sequence.start_logprobs)
            {
                sum += factor * completion_estimate(estimator, reference, policy);
                tokens += factor * policy.len() as f64;
            }
        }
        sum / tokens.max(1.0)
    }
}

#[cfg(test)]
mod tests {
    use tina_trainer::Progress;

    use super::*;
    use crate::{
        algorithm::objective::weighted_sequences,
        testing::{batch, settings, trainer},
    };

    #[test]
    fn every_weight_is_correct_on_average_and_groups_with_a_signal_keep_theirs() {
        const STEPS: u32 = 2000;
        let mut settings = settings();
        settings.loss.kl.beta = 0.1;
        let run = trainer(settings.clone());
        let mut batch = batch(run.trainer.decoder(), run.trainer.adapter(), &run.version);
        let advantages = [vec![0.0; 4], vec![1.0, 0.0, 0.0, -1.0], vec![0.0; 4]];
        let exact = weighted_sequences(&batch, &settings, &advantages);

        let mut means = vec![0.0; exact.len()];
        for step in 0..STEPS {
            batch.version.step = step.into();
            let mut sequences = exact.clone();
            KlSubsample::apply(&batch, &mut sequences, 0.25, 7);
            assert_eq!(count_weighted(&sequences), 8);
            assert_eq!(sequences[4..8], exact[4..8]);
            for (mean, sequence) in means.iter_mut().zip(&sequences) {
                *mean += sequence.weight.at(0) / f64::from(STEPS);
            }
        }
        // The bound is four standard errors.
        for (mean, exact) in means.iter().zip(&exact) {
            assert!((mean / exact.weight.at(0) - 1.0).abs() < 0.09, "{mean}");
        }
    }

    #[test]
    fn one_of_four_equal_groups_gives_the_exact_kl_loss_and_gradient() {
        let metrics_of_second_step = |share| {
            let mut settings = settings();
            settings.loss.kl.beta = 10.0;
            settings.algorithm.kl_subsample = share;
            let mut run = trainer(settings);
            let first = batch(run.trainer.decoder(), run.trainer.adapter(), &run.version);
            run.step(&first, &Progress::default()).unwrap();

            let mut second = batch(run.trainer.decoder(), run.trainer.adapter(), &run.version);
            let mut without_signal = second.groups.remove(0);
            for sample in &mut without_signal.samples {
                sample.reward = Some(1.0);
            }
            second.groups.extend(vec![without_signal; 4]);
            run.step(&second, &Progress::default())
                .unwrap()
                .metrics
                .unwrap()
        };

        let exact = metrics_of_second_step(None);
        let cheap = metrics_of_second_step(Some(0.25));
        assert_eq!(
            (exact.completions_trained(), cheap.completions_trained()),
            (24, 12)
        );
        for (exact, cheap) in [
            (exact.kl(), cheap.kl()),
            (exact.loss(), cheap.loss()),
            (exact.grad_norm(), cheap.grad_norm()),
        ] {
            assert!((cheap / exact - 1.0).abs() < 1e-5, "{cheap} and {exact}");
        }
    }
}
