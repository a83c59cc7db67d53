//! The loaded model of a run.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use tina_base::device::DeviceName;
use tina_config::RunConfig;
use tina_grammar::GrammarCompiler;
use tina_model::{Decoder, Device};
use tina_trainer::{SequenceLimits, TrainerOptions, memory::default_limit, ranks::SharedRanks};
use tracing::info;

use crate::{
    algorithm::teacher::Teacher,
    error::{Incompatibility, LearnerError},
    ranks::{ConnectedRanks, RankIdentity},
    settings::Settings,
};

/// A run's loaded model and settings. Each data-parallel rank of the learner has its own copy.
#[derive(Clone, Debug)]
pub struct LearnerModel {
    /// The run's settings. If the config sets no memory limit, an estimate is filled in.
    pub settings: Settings,
    pub decoder: Arc<Decoder>,
    /// The SHA-256 of the model's configuration and weights, in hex.
    pub digest: String,
    /// Compiles the grammars for constrained decoding.
    pub grammars: Option<Arc<GrammarCompiler>>,
    /// The other data-parallel ranks. Only rank 0 of a multi-rank run has them.
    pub ranks: Option<SharedRanks>,
    /// The teacher for distillation, if the config has one. Only rank 0 loads it.
    pub teacher: Option<Arc<Teacher>>,
}

impl LearnerModel {
    /// Opens and loads the run's model. This takes seconds.
    pub(crate) fn load(mut settings: Settings, device: DeviceName) -> Result<Self, LearnerError> {
        info!(source = %settings.source, %device, "loading the model");
        let started = Instant::now();
        let mut model = tina_model::open(&settings.source)?;
        model.text.config.extend_context(settings.longer_context)?;
        let config = &model.text.config;
        if settings.max_sequence_tokens > config.max_positions {
            return Err(Incompatibility::ContextLength {
                tokens: settings.max_sequence_tokens,
                context_length: config.max_positions,
            }
            .into());
        }
        let mut needs = settings.backend_needs();
        needs.model = Some(config);
        let device = Device::resolve(device, &needs)?;
        let decoder = Decoder::load_shared(&model, device, settings.dtype, &settings.batch_sizes)?;
        let seconds = started.elapsed().as_secs_f64();
        let digest = model.digest;
        info!(seconds, digest, "model loaded");
        let memory = settings.train.memory;
        settings.train.memory = memory.or_else(|| default_limit(&decoder));
        Ok(Self {
            settings,
            decoder,
            digest,
            grammars: Some(Arc::new(GrammarCompiler::new(&model.text))),
            ranks: None,
            teacher: None,
        })
    }

    /// Loads the teacher, if the settings have one.
    pub(crate) fn load_teacher(&mut self) -> Result<(), LearnerError> {
        if let Some(settings) = &self.settings.train.teacher {
            let teacher = Teacher::load(settings, self, self.decoder.device().name())?;
            self.teacher = Some(Arc::new(teacher));
        }
        Ok(())
    }

    /// Loads the model and the teacher again, with the context of an earlier step's `config`. The other
    /// ranks keep the run's context, so the result computes all micro-batches itself.
    pub(crate) fn with_context_of(&self, config: &RunConfig) -> Result<Self, LearnerError> {
        let mut settings = self.settings.clone();
        settings.longer_context = config.model.longer_context();
        let mut shape = tina_model::open_text(&settings.source)?.config;
        shape.extend_context(settings.longer_context)?;

        let longest = settings.max_prompt_tokens + config.max_completion_tokens() as usize;
        settings.max_sequence_tokens = longest.min(shape.max_positions);
        settings.batch_sizes = config.batch_sizes(settings.max_sequence_tokens);
        let mut model = Self::load(settings, self.decoder.device().name())?;
        if config.has_teacher() {
            model.load_teacher()?;
        }
        Ok(model)
    }

    /// Returns the limits against which incoming sequences are validated.
    pub(crate) fn limits(&self) -> SequenceLimits {
        SequenceLimits {
            vocab_size: self.decoder.config().vocab_size,
            max_sequence_tokens: self.settings.max_sequence_tokens,
        }
    }

    /// Returns the limits of the model itself, which also allow sequences beyond the run's length.
    pub(crate) fn context_limits(&self) -> SequenceLimits {
        SequenceLimits {
            max_sequence_tokens: self.decoder.config().max_positions,
            ..self.limits()
        }
    }

    pub(crate) fn pass_tokens(&self) -> usize {
        let train = &self.settings.train;
        let longest = self.settings.max_sequence_tokens;
        match train.learner.micro_batch_tokens {
            Some(tokens) => tokens as usize,
            None => self
                .decoder
                .default_micro_batch_tokens(&train.lora, longest),
        }
    }

    pub(crate) fn trainer_options(&self) -> TrainerOptions {
        TrainerOptions {
            pass_tokens: self.pass_tokens(),
            memory: self.settings.train.memory,
            ranks: self.ranks.clone(),
            grammars: self.grammars.clone(),
            ..TrainerOptions::default()
        }
    }

    /// Enables data-parallel training, so that `ranks` compute some micro-batches of every later
    /// step.
    pub(crate) fn share_with(&mut self, mut ranks: ConnectedRanks) {
        ranks.own = self.identity();
        self.ranks = Some(Arc::new(Mutex::new(ranks)));
    }

    pub(crate) fn identity(&self) -> RankIdentity {
        RankIdentity {
            model_digest: self.digest.clone(),
            numerics: self.decoder.numerics(),
        }
    }
}
