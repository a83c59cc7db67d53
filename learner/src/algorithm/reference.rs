//! The reference model of the KL penalty, if it is the policy at the start of RL
//! (`algorithm.kl_reference`).

use std::sync::Arc;

use tina_model::Adapter;
use tina_trainer::{
    ForwardOutput, TrainError, Trainer, TrainingSequence,
    ranks::{AdapterRole, RankAdapter},
};

use crate::{
    algorithm::objective::count_weighted, error::LearnerError, model::LearnerModel, run::LearnerRun,
};

/// A frozen copy of the policy's adapter.
#[derive(Clone, Debug)]
pub(crate) struct ReferenceAdapter {
    pub(crate) adapter: Adapter,
    /// Every later checkpoint has this file, so that any one of them is enough to resume.
    pub(crate) file: Arc<Vec<u8>>,
}

impl ReferenceAdapter {
    pub(crate) fn from_policy(trainer: &Trainer) -> Result<Self, TrainError> {
        Ok(Self {
            adapter: trainer.adapter().clone(),
            file: trainer.adapter_file()?,
        })
    }

    pub(crate) fn from_file(
        file: Arc<Vec<u8>>,
        model: &LearnerModel,
    ) -> Result<Self, LearnerError> {
        let lora = &model.settings.train.lora;
        let decoder = &model.decoder;
        let adapter = Adapter::from_safetensors(&file, lora, decoder.config(), decoder.device())?;
        Ok(Self { adapter, file })
    }

    fn for_ranks(&self) -> RankAdapter {
        RankAdapter {
            role: AdapterRole::Reference,
            adapter: self.adapter.clone(),
            file: self.file.clone(),
            digest: None,
        }
    }
}

/// Gives the sequences their log-probs under the reference model, and returns the cost.
pub(crate) fn add_logprobs(
    reference: &RankAdapter,
    trainer: &Trainer,
    sequences: &mut [TrainingSequence],
) -> Result<ForwardOutput, TrainError> {
    trainer.options.progress.begin(count_weighted(sequences));
    let output = trainer.log_probs(Some(reference), sequences)?;
    for (sequence, logprobs) in sequences.iter_mut().zip(&output.logprobs) {
        if !sequence.has_zero_weight() {
            sequence.base_logprobs = Some(logprobs.clone());
        }
    }
    Ok(output)
}

impl LearnerRun {
    /// Returns the reference adapter for the next RL step, if its settings need one.
    pub(crate) fn reference_adapter(&mut self) -> Result<Option<RankAdapter>, LearnerError> {
        let train = &self.model.settings.train;
        if !train.has_reference_adapter {
            return Ok(None);
        }

        if self.version.step == train.stages.rl_start_version() {
            self.reference = Some(ReferenceAdapter::from_policy(&self.trainer)?);
        } else if self.reference.is_none() {
            // A fork has added the KL penalty to a run that had none.
            let checkpoint = self
                .checkpoints
                .at(train.stages.rl_start_version())
                .ok_or_else(|| LearnerError::NoReference {
                    step: train.stages.rl_start_version(),
                    folder: self.checkpoints.folder().to_owned(),
                })?;
            let reference = ReferenceAdapter::from_file(checkpoint.adapter, &self.model)?;
            self.reference = Some(reference);
        }
        Ok(self.reference.as_ref().map(ReferenceAdapter::for_ranks))
    }
}

#[cfg(test)]
mod tests {
    use tina_config::{FrozenPolicy, KlIn, RunConfig};
    use tina_trainer::Progress;

    use crate::{
        LearnerRun,
        checkpoint::CheckpointStore,
        settings::TrainSettings,
        testing::{batch, config, model, trainer},
    };

    /// A run with two SFT steps, and then RL with a KL penalty.
    fn settings(change: impl Fn(&mut RunConfig)) -> TrainSettings {
        let mut config = config();
        config.sft.steps = 2;
        config.algorithm.kl_beta = 0.5;
        change(&mut config);
        TrainSettings::new(config, vec![1, 2, 3, 4])
    }

    /// Trains for some steps, and returns the KL estimate of each.
    fn train(run: &mut LearnerRun, steps: usize) -> Vec<f64> {
        let step = |_| {
            let batch = batch(run.trainer.decoder(), run.trainer.adapter(), &run.version);
            let result = run.step(&batch, &Progress::default()).unwrap();
            result.metrics.unwrap().kl()
        };
        (0..steps).map(step).collect()
    }

    #[test]
    fn the_penalty_starts_at_zero_after_sft_unless_the_base_model_is_chosen() {
        for kl_in in [KlIn::Loss, KlIn::Reward] {
            let kl = |reference| {
                let settings = settings(|config| {
                    config.algorithm.kl_in = kl_in;
                    config.algorithm.kl_reference = reference;
                });
                train(&mut trainer(settings), 4)
            };
            let initial = kl(FrozenPolicy::Initial);
            assert_eq!(initial[2], 0.0, "{kl_in:?}");
            assert!(initial[3] > 0.0, "{kl_in:?}");
            assert!(kl(FrozenPolicy::Base)[2] > 0.0, "{kl_in:?}");
        }
    }

    #[test]
    fn later_iterations_of_a_step_keep_the_reference() {
        // The policy hardly moves in RL, so any sizeable KL would be the distance to the base model.
        let kl = |reference| {
            let settings = settings(|config| {
                config.algorithm.iterations = 3;
                config.algorithm.kl_reference = reference;
                config.sft.lr = Some(2e-2);
                config.learner.lr = Some(1e-7);
            });
            train(&mut trainer(settings), 3)[2]
        };
        assert!(kl(FrozenPolicy::Initial) < 1e-4 * kl(FrozenPolicy::Base));
    }

    #[test]
    fn a_run_that_resumes_at_any_step_keeps_its_reference() {
        let mut uninterrupted = trainer(settings(|_| {}));
        train(&mut uninterrupted, 5);
        for interrupted_at in 1..5 {
            let folder = tempfile::tempdir().unwrap();
            let open = |resume| {
                let checkpoints = CheckpointStore::new(folder.path(), "run");
                LearnerRun::open(model(settings(|_| {})), checkpoints, resume).unwrap()
            };
            let mut first = open(None);
            train(&mut first, interrupted_at);
            first.save().unwrap();
            let mut second = open(Some(&first.version));
            train(&mut second, 5 - interrupted_at);
            assert_eq!(second.version, uninterrupted.version, "{interrupted_at}");
        }
    }
}
