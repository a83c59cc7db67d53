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

    /// Like [`LearnerRun::step`], but with the settings of `config`.
    pub(crate) fn replay(
        &mut self,
        batch: &Batch,
        config: RunConfig,
        progress: &Progress,
    ) -> Result<StepResult, LearnerError> {
        // The coordinator only sends a batch if the initial adapter is the recorded one.
        if std::mem::take(&mut self.is_unconfirmed) {
            self.save()?;
        }

        let current = self.model.clone();
        self.use_model(with_recorded_settings(&current, config));
        let result = self.step(batch, progress);
        self.use_model(current);
        result
    }

    fn use_model(&mut self, model: LearnerModel) {
        self.trainer.options.pass_tokens = model.pass_tokens();
        self.model = model;
    }
}

/// Combines the training settings of `config` with this machine's limits.
fn with_recorded_settings(current: &LearnerModel, config: RunConfig) -> LearnerModel {
    let own = &current.settings.train;
    let mut recorded = TrainSettings::new(config, own.probe.clone());
    recorded.memory = own.memory;

    let mut model = current.clone();
    if recorded.teacher.is_none() {
        model.teacher = None;
    }
    model.settings.train = recorded;
    // The user may have lowered the micro-batch size because the recorded one doesn't fit here.
    if let Some(limit) = own.learner.micro_batch_tokens
        && model.pass_tokens() > limit as usize
    {
        model.settings.train.learner.micro_batch_tokens = Some(limit);
    }
    model
}
