//! Trains a recorded step again, with the settings that it had. They may differ from the run's current
//! ones, because the run is a fork or has been resumed with another schedule.

use tina_config::RunConfig;
use tina_proto::v1::{BeginStep, StepResult};
use tina_trainer::Progress;

use crate::{
    batch::{Batch, BatchAssembler},
    error::LearnerError,
    model::LearnerModel,
    run::LearnerRun,
    settings::TrainSettings,
};

/// What a recorded step was trained with.
#[derive(Clone, Debug)]
pub(crate) struct RecordedSettings {
    pub(crate) config: RunConfig,
    /// The tokens on which `learner.max_policy_change` was measured. A rebuilt batch has none.
    pub(crate) probe: Vec<u32>,
}

impl LearnerRun {
    /// Starts to receive the batch of a recorded step. After a replay with other arithmetic, the
    /// adapter differs from the recorded one by rounding, so only the steps have to agree.
    pub(crate) fn begin_replay(&self, begin: BeginStep) -> BatchAssembler {
        let recorded = begin.version.clone().unwrap_or_default();
        let current = if recorded.step == self.version.step {
            &recorded
        } else {
            &self.version
        };
        // The step may have had a higher token limit than the run has now.
        let limits = self.model.context_limits();
        BatchAssembler::begin(begin, current, &self.history, limits)
    }

    /// Like [`LearnerRun::step`], but with the recorded settings.
    pub(crate) fn replay(
        &mut self,
        batch: &Batch,
        recorded: RecordedSettings,
        progress: &Progress,
    ) -> Result<StepResult, LearnerError> {
        // The coordinator only sends a batch if the initial adapter is the recorded one.
        if std::mem::take(&mut self.is_unconfirmed) {
            self.save()?;
        }

        let current = self.model.clone();
        self.use_model(with_recorded_settings(&current, recorded))?;
        self.lower_micro_batch_size(&current);
        let result = self.step(batch, progress);
        self.use_model(current)?;
        // The step has sized the memory for activations by the recorded settings.
        if result.is_ok() {
            self.share_adapter();
        }

        // Workers verify the adapter with the run's current probe.
        Ok(StepResult {
            probe_logprobs: self.probe_logprobs.clone(),
            ..result?
        })
    }

    /// Takes the user's smaller micro-batch size if the recorded one doesn't fit here. That changes the
    /// adapter by rounding, so it is the last resort.
    fn lower_micro_batch_size(&mut self, current: &LearnerModel) {
        if let Some(limit) = current.settings.train.learner.micro_batch_tokens
            && self.model.pass_tokens() > limit as usize
            && !self.largest_pass_fits()
        {
            self.model.settings.train.learner.micro_batch_tokens = Some(limit);
            self.trainer.options.pass_tokens = self.model.pass_tokens();
        }
    }

    fn use_model(&mut self, model: LearnerModel) -> Result<(), LearnerError> {
        let has_other_probe = model.settings.train.probe != self.model.settings.train.probe;
        self.trainer.options.pass_tokens = model.pass_tokens();
        self.model = model;
        if has_other_probe {
            self.probe_logprobs = self.probe()?;
        }
        Ok(())
    }
}

/// Combines the recorded training settings with this machine's limits.
fn with_recorded_settings(current: &LearnerModel, settings: RecordedSettings) -> LearnerModel {
    let own = &current.settings.train;
    let probe = if settings.probe.is_empty() {
        own.probe.clone()
    } else {
        settings.probe
    };
    let mut recorded = TrainSettings::new(settings.config, probe);
    recorded.memory = own.memory;
    // The step is part of the run already, and other hardware may have sampled it.
    recorded.learner.max_logprob_mismatch = 0.0;

    let mut model = current.clone();
    if recorded.teacher.is_none() {
        model.teacher = None;
    }
    model.settings.train = recorded;
    model
}
