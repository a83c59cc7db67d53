//! Trains on log-probs at another temperature than that of sampling
//! (`algorithm.logprob_temperature`), as the Tina paper's trainer does.

use tina_model::Distribution;
use tina_trainer::{ForwardOutput, TrainError, Trainer, TrainingSequence};

use crate::batch::Batch;

/// Makes a batch look as if the current policy had sampled it at `temperature`, from the whole
/// vocabulary. Returns the cost of the forward pass.
pub(crate) fn rescore(
    batch: &mut Batch,
    trainer: &Trainer,
    temperature: f64,
) -> Result<ForwardOutput, TrainError> {
    let samples = batch.groups.iter_mut().flat_map(|group| &mut group.samples);
    let mut sequences: Vec<_> = samples.flat_map(|sample| &mut sample.sequences).collect();
    for sequence in &mut sequences {
        sequence.distribution = Distribution {
            temperature: temperature as f32,
            ..Distribution::FULL
        };
    }
    let inputs: Vec<TrainingSequence> = sequences.iter().map(|one| (**one).clone()).collect();
    trainer.options.progress.begin(inputs.len());
    let output = trainer.log_probs(Some(&trainer.policy()?), &inputs)?;
    for (sequence, logprobs) in sequences.into_iter().zip(&output.logprobs) {
        sequence.logprobs = logprobs.clone();
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use tina_trainer::Progress;

    use super::*;
    use crate::testing::{batch, log_probs, settings, trainer};

    #[test]
    fn the_update_is_that_of_the_same_tokens_sampled_at_the_other_temperature() {
        let mut plain = trainer(settings());
        let (decoder, adapter) = (plain.trainer.decoder(), plain.trainer.adapter());
        let cool = batch(decoder, adapter, &plain.version);
        let mut warm = cool.clone();
        for sample in warm.groups.iter_mut().flat_map(|group| &mut group.samples) {
            let one = &mut sample.sequences[0];
            one.distribution = Distribution::FULL;
            one.logprobs = log_probs(
                decoder,
                Some(adapter),
                &one.prompt,
                &one.tokens,
                &one.distribution,
            )
            .into();
        }
        plain.step(&warm, &Progress::default()).unwrap();

        let version_after_cool_batch = |temperature| {
            let mut settings = settings();
            settings.algorithm.logprob_temperature = temperature;
            let mut run = trainer(settings);
            run.step(&cool, &Progress::default()).unwrap();
            run.version
        };
        assert_eq!(version_after_cool_batch(Some(1.0)), plain.version);
        assert_ne!(version_after_cool_batch(None), plain.version);
    }
}
