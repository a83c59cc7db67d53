//! Opens what an evaluation measures: the run, its adapters and its base model.

use tina_config::RunConfig;
use tina_data::ProgressCallback;
use tina_model::{ModelSource, TextModel};
use tina_prepare::model_error;
use tina_run::open::{Overrides, Run};

use super::{
    EvaluationOptions,
    adapters::{self, NamedAdapter},
};
use crate::EvalError;

pub(super) struct Subject {
    /// A config that names no existing run has none.
    pub(super) run: Option<Run>,
    pub(super) config: RunConfig,
    pub(super) adapters: Vec<NamedAdapter>,
    pub(super) text: TextModel,
    /// The base model's digest, unless only other machines need the weights.
    pub(super) model_digest: Option<String>,
    /// The digest that those machines must find.
    pub(super) required_model_digest: Option<String>,
}

impl Subject {
    pub(super) fn open(
        options: &EvaluationOptions,
        note: &ProgressCallback<'_>,
    ) -> Result<Self, EvalError> {
        let mut run = match &options.run {
            Some(given) => {
                let overrides = Overrides {
                    model: given.model.as_deref(),
                    sets: &given.sets,
                };
                Some(Run::open(&given.folder, overrides)?)
            }
            None => Run::of_config(&options.config)?,
        };
        let mut config = run.as_ref().map_or(&options.config, Run::config).clone();
        let adapters = adapters::find(&options.adapters, &config, run.as_ref(), &options.announce)?;
        adapters::use_their_context(&adapters, &mut config, run.as_mut())?;
        // A config's model has to be that of the run only if one of the run's adapters is evaluated.
        let mut found = adapters.iter().flat_map(|(_, adapter)| adapter);
        let is_of_run = options.run.is_some() || found.any(|adapter| adapter.is_own);
        let evaluated_run = if is_of_run { run.as_ref() } else { None };

        let source: ModelSource = config.model.source.parse().map_err(model_error(&config))?;
        let (mut text, model_digest) = if options.launch {
            let model = match evaluated_run {
                Some(run) => run.open_model(note)?.model,
                None => tina_model::open(&source).map_err(model_error(&config))?,
            };
            (model.text, Some(model.digest))
        } else {
            let text = match evaluated_run {
                Some(run) => run.open_text(note)?,
                None => tina_model::open_text(&source).map_err(model_error(&config))?,
            };
            (text, None)
        };
        let extended = text.config.extend_context(config.model.longer_context());
        extended.map_err(model_error(&config))?;
        let required = evaluated_run.map(Run::required_model_digest).transpose()?;
        Ok(Self {
            required_model_digest: required.flatten(),
            run,
            config,
            adapters,
            text,
            model_digest,
        })
    }
}
