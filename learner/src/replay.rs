//! Trains a recorded step again, with the settings and the model that it had. They may differ from the
//! run's current ones, because the run is a fork or has been resumed with another schedule.

use std::{mem::take, sync::Arc};

use tina_config::RunConfig;
use tina_model::LongerContext;
use tina_proto::v1::{BeginStep, PolicyVersion, StepArithmetic, StepResult};
use tina_trainer::{Progress, SavedTrainer, Trainer, TrainerOptions};

use crate::{
    algorithm::reference::ReferenceAdapter,
    batch::{Batch, BatchAssembler},
    error::LearnerError,
    model::LearnerModel,
    run::LearnerRun,
    settings::TrainSettings,
};

/// What the journal says about a step, besides its batch.
#[derive(Clone, Debug)]
pub(crate) struct RecordedSettings {
    pub(crate) config: RunConfig,
    /// The tokens on which `learner.max_policy_change` was measured.
    pub(crate) probe: Vec<u32>,
    pub(crate) arithmetic: Option<StepArithmetic>,
    /// The version that the step gave.
    pub(crate) result: Option<PolicyVersion>,
}

impl RecordedSettings {
    /// Describes a step of which only the config is known.
    pub(crate) fn new(config: RunConfig) -> Self {
        Self {
            config,
            probe: Vec::new(),
            arithmetic: None,
            result: None,
        }
    }

    pub(crate) fn from_message(begin: &BeginStep) -> Result<Self, LearnerError> {
        Ok(Self {
            probe: begin.replay_probe_tokens.clone(),
            arithmetic: begin.replay_arithmetic.clone(),
            result: begin.replay_result.clone(),
            ..Self::new(RunConfig::from_toml(&begin.replay_config)?)
        })
    }
}

/// What a learner keeps from one replayed step to the next.
#[derive(Debug, Default)]
pub(crate) struct ReplayState {
    /// Whether a step was replayed in another way than it was trained, which changes the optimizer's state
    /// even if the adapter is still the recorded one.
    has_diverged: bool,
    /// The model of the last replayed step, if that has another RoPE than the run has now.
    earlier_model: Option<LearnerModel>,
}

impl LearnerRun {
    /// Starts to receive the batch of a recorded step. After a replay with other arithmetic, the
    /// adapter differs from the recorded one by rounding, so only the steps have to agree.
    pub(crate) fn begin_replay(&self, begin: BeginStep, config: &RunConfig) -> BatchAssembler {
        let recorded = begin.version.clone().unwrap_or_default();
        let current = if recorded.step == self.version.step {
            &recorded
        } else {
            &self.version
        };
        // The step may have had a higher token limit and a longer context than the run has now.
        let mut limits = self.model.context_limits();
        let context = config.model.context_length.unwrap_or(0) as usize;
        limits.max_sequence_tokens = limits.max_sequence_tokens.max(context);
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
        if take(&mut self.is_unconfirmed) {
            self.save()?;
        }

        let current = self.model.clone();
        let model = self.model_for(&recorded.config)?;
        self.use_model(with_recorded_settings(model, &recorded))?;
        self.lower_micro_batch_size(&current);

        let is_exact = batch.version == self.version
            && recorded.arithmetic.is_some()
            && recorded.arithmetic == self.arithmetic();
        self.replay.has_diverged |= !is_exact;
        let mut required = recorded.result.as_ref();
        if self.replay.has_diverged {
            required = None;
        }

        let result = self.step_to(required, batch, progress);
        self.use_model(current)?;
        if self.version.step >= self.recorded_step {
            self.replay.earlier_model = None;
        }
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

    /// Describes how the next step is computed. Returns `None` if repeating it may give other bits. The
    /// numerics of a GPU don't say which kernels it uses, and PyTorch and servers aren't deterministic.
    pub(crate) fn arithmetic(&self) -> Option<StepArithmetic> {
        let numerics = self.model.decoder.numerics();
        let teacher = self.model.settings.train.teacher.as_ref();
        let has_server = teacher.is_some_and(|teacher| teacher.section.url.is_some());
        let is_restored = self.result.as_ref().is_some_and(|last| last.is_restored);
        if !numerics.starts_with("cpu") || has_server || is_restored {
            return None;
        }
        Some(StepArithmetic {
            build: tina_base::build::build_id(),
            numerics,
            micro_batch_tokens: self.model.pass_tokens() as u64,
        })
    }

    /// Replaces the adapter that a replay gave with the recorded one, whose file is `weights`.
    pub(crate) fn restore_adapter(
        &mut self,
        version: PolicyVersion,
        weights: Vec<u8>,
    ) -> Result<(), LearnerError> {
        let saved = SavedTrainer {
            adapter: Arc::new(weights),
            ..self.trainer.save()?
        };
        let options = self.trainer.options.clone();
        self.trainer = Trainer::load(self.model.decoder.clone(), &saved, options)?;
        self.probe_logprobs = self.probe()?;

        if let Some(result) = &mut self.result {
            result.version = Some(version.clone());
            result.is_restored = true;
        }
        self.version = version;
        // The user has been told why the steps were replayed.
        self.fallback.clear();
        self.share_adapter();
        Ok(())
    }

    /// Returns a model that computes as the one of a step with `config` did.
    fn model_for(&mut self, config: &RunConfig) -> Result<LearnerModel, LearnerError> {
        let context = config.model.longer_context();
        let has_other_limit = context
            .is_some_and(|context| context.tokens > self.model.decoder.config().max_positions);
        let own = self.model.settings.longer_context;
        if LongerContext::have_same_rope(context, own) && !has_other_limit {
            self.replay.earlier_model = None;
            return Ok(self.model.clone());
        }

        // A model for yet another context is freed before this one is loaded.
        let kept = self.replay.earlier_model.take();
        let model = match kept.filter(|model| model.settings.longer_context == context) {
            Some(model) => model,
            None => self.model.with_context_of(config)?,
        };
        self.replay.earlier_model = Some(model.clone());
        Ok(model)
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
        let has_other_decoder = !Arc::ptr_eq(&model.decoder, &self.model.decoder);
        if has_other_decoder {
            self.move_weights_to(&model)?;
        }
        self.trainer.options.pass_tokens = model.pass_tokens();
        self.model = model;
        if has_other_probe || has_other_decoder {
            self.probe_logprobs = self.probe()?;
        }
        Ok(())
    }

    fn move_weights_to(&mut self, model: &LearnerModel) -> Result<(), LearnerError> {
        let options = TrainerOptions {
            ranks: model.ranks.clone(),
            ..self.trainer.options.clone()
        };
        self.trainer = Trainer::load(model.decoder.clone(), &self.trainer.save()?, options)?;
        if let Some(reference) = &mut self.reference {
            *reference = ReferenceAdapter::from_file(reference.file.clone(), model)?;
        }
        Ok(())
    }
}

/// Combines the recorded training settings with this machine's limits.
fn with_recorded_settings(mut model: LearnerModel, settings: &RecordedSettings) -> LearnerModel {
    let own = &model.settings.train;
    let probe = if settings.probe.is_empty() {
        own.probe.clone()
    } else {
        settings.probe.clone()
    };
    let mut recorded = TrainSettings::new(settings.config.clone(), probe);
    recorded.memory = own.memory;
    // The step is part of the run already, and other hardware may have sampled it.
    recorded.learner.max_logprob_mismatch = 0.0;

    if recorded.teacher.is_none() {
        model.teacher = None;
    }
    model.settings.train = recorded;
    model
}
