//! Weights the earlier successes that the coordinator has drawn for `algorithm.self_imitation`. Their
//! loss is the cross-entropy, which needs no importance weights, however old they are.

use std::sync::Arc;

use tina_model::Distribution;
use tina_trainer::{TrainingSequence, loss::Normaliser};

use crate::{batch::Batch, settings::TrainSettings};

/// Returns the sequences to imitate. They are aggregated like the RL loss, and each success counts
/// as `algorithm.self_imitation` times a whole group of completions with advantage 1.
pub(crate) fn imitated_sequences(batch: &Batch, settings: &TrainSettings) -> Vec<TrainingSequence> {
    let samples = Vec::from_iter(batch.imitated.iter().flat_map(|group| &group.samples));
    let mut normaliser = Normaliser::new(samples.len(), settings.max_completion_tokens);
    for (index, sample) in samples.iter().enumerate() {
        normaliser.count(index, sample.token_count());
    }
    let scale =
        settings.algorithm.self_imitation * samples.len() as f64 / batch.groups.len() as f64;

    let mut sequences = Vec::new();
    for (index, sample) in samples.iter().enumerate() {
        let weight =
            scale * normaliser.token_weight(settings.aggregation, index, sample.token_count());
        for sequence in &sample.sequences {
            let temperature = settings.algorithm.logprob_temperature;
            sequences.push(TrainingSequence {
                weight: weight.into(),
                logprobs: Arc::default(),
                // Top-k and top-p could exclude a token that the policy has since made unlikely.
                distribution: Distribution {
                    temperature: temperature
                        .map_or(sequence.distribution.temperature, |value| value as f32),
                    ..Distribution::FULL
                },
                ..sequence.clone()
            });
        }
    }
    sequences
}

#[cfg(test)]
mod tests {
    use tina_trainer::{Progress, loss::Aggregation};

    use crate::testing::{batch, settings, trainer};

    #[test]
    fn without_advantages_the_gradient_is_that_of_sft_times_the_weight() {
        let mut settings = settings();
        settings.aggregation = Aggregation::TokenMean;
        settings.algorithm.self_imitation = 0.5;
        settings.algorithm.logprob_temperature = Some(1.0);
        let mut imitating = trainer(settings.clone());
        settings.stages.sft_steps = 1;
        let mut supervised = trainer(settings);

        let model = &imitating.trainer;
        let mut rl = batch(model.decoder(), model.adapter(), &imitating.version);
        for sample in rl.groups.iter_mut().flat_map(|group| &mut group.samples) {
            sample.reward = Some(1.0);
        }
        let mut sft = rl.clone();
        sft.groups.truncate(1);
        sft.groups[0].samples.truncate(1);
        rl.imitated.clone_from(&sft.groups);

        let found = imitating
            .step(&rl, &Progress::default())
            .unwrap()
            .metrics
            .unwrap();
        let whole = supervised
            .step(&sft, &Progress::default())
            .unwrap()
            .metrics
            .unwrap();
        let expected = 0.5 * whole.grad_norm() / rl.groups.len() as f64;
        assert!(
            (found.grad_norm() / expected - 1.0).abs() < 1e-3,
            "{} and {expected}",
            found.grad_norm()
        );
        assert_eq!(
            (found.completions_imitated(), found.completions_trained()),
            (1, 0)
        );
    }
}
