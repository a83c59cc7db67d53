//! Takes a config through the checks of a new run, for `tina check`, without starting or storing
//! anything.
//!
//! The config may be meant for another machine. So an input that isn't here is no error: it is recorded
//! as an obstacle, and the checks that don't need it are still made.

use std::collections::HashMap;

use tina_config::RunConfig;
use tina_data::{Dataset, PromptRenderer, model_fit_warnings, sft_schedule};
use tina_model::{ModelConfig, ModelSource, TextModel};
use tina_model_files::source::stored_weights;
use tina_results::statistics::mean;

use crate::{
    DownloadScope, EarlierStart, Inputs, Obstacles, PrepareError, SequenceUse, check_sequences,
    derive::max_tokens_without_dataset, describe::rival_notes, describe_data, fill_unset,
    given_adapters, model_error, settle_steps, start_warnings,
};

/// The token counts of a dataset's prompts.
#[derive(Clone, Copy, Debug)]
pub struct PromptLengths {
    pub mean: usize,
    pub longest: usize,
}

pub struct Inspection {
    /// The config with the keys that a run would derive, as far as the inputs are on this machine.
    pub config: RunConfig,
    /// The derived keys, each as `key = value`.
    pub derived: Vec<String>,
    pub model: ModelConfig,
    /// This is `None` if an obstacle kept the dataset from being read.
    pub data: Option<Dataset>,
    /// The warnings that `tina up` would start with, as far as the inputs are on this machine.
    pub warnings: Vec<String>,
}

impl Inspection {
    /// Checks `config`, whose base model is `base`. `note` receives the progress of a long read. This
    /// function blocks.
    pub fn new(
        config: &RunConfig,
        base: &TextModel,
        obstacles: &mut Obstacles,
        note: impl Fn(String) + Sync,
    ) -> Result<Self, PrepareError> {
        let earlier = EarlierStart::default();
        let loaded = Inputs::load(config.clone(), earlier.clone(), DownloadScope::Text, note);
        let mut inspection = match obstacles.tolerate(loaded)? {
            Some(inputs) => Self::with_dataset(inputs, obstacles)?,
            None => Self::without_dataset(config.clone(), base.clone(), obstacles)?,
        };
        inspection.warnings.extend(rival_notes(config));
        obstacles.tolerate(given_adapters::check(config, &base.config, &earlier))?;
        obstacles.tolerate(check_local_weights(config, &base.config))?;
        Ok(inspection)
    }

    fn with_dataset(inputs: Inputs, obstacles: &mut Obstacles) -> Result<Self, PrepareError> {
        let Inputs {
            mut config,
            text,
            data,
            record,
        } = inputs;
        let mut derived = fill_unset(&mut config, &text, &data);
        describe_data(&config, &data, drop)?;
        if config.data.epochs.is_some() {
            settle_steps(&mut config, &data, drop);
            derived.push(format!("run.steps = {}", config.run.steps));
        }
        // The pass rates decide which examples SFT trains on, and measuring them needs the weights.
        if config.data.pass_rate.is_none() {
            sft_schedule(&config, &text, &data, &HashMap::new())?;
        }

        obstacles.tolerate(check_sequences(
            &config,
            &text,
            &data,
            SequenceUse::Training,
        ))?;
        Ok(Self {
            warnings: start_warnings(&config, Some(&record)),
            config,
            derived,
            model: text.config,
            data: Some(data),
        })
    }

    fn without_dataset(
        mut config: RunConfig,
        mut text: TextModel,
        obstacles: &mut Obstacles,
    ) -> Result<Self, PrepareError> {
        // A template that can't be read is reported below.
        let mut warnings = model_fit_warnings(&config, &text).unwrap_or_default();
        warnings.extend(start_warnings(&config, None));
        // This gives `text` the run's chat template.
        obstacles.tolerate(PromptRenderer::new(&config, &mut text).map(drop))?;
        if config.sampling.max_tokens.is_none() {
            config.sampling.max_tokens = Some(max_tokens_without_dataset(&config, &text));
        }

        obstacles.tolerate(check_sequences(
            &config,
            &text,
            &Dataset::default(),
            SequenceUse::Training,
        ))?;
        Ok(Self {
            config,
            derived: Vec::new(),
            model: text.config,
            data: None,
            warnings,
        })
    }

    /// Returns `None` without the dataset, and for an environment, whose program writes the prompts.
    pub fn prompt_lengths(&self) -> Option<PromptLengths> {
        if self.config.has_environment() {
            return None;
        }
        let data = self.data.as_ref()?;
        let longest = data.longest_prompt();
        // The report also has the prompts that were dropped for their length.
        let lengths = data.report().prompt_tokens.iter();
        let kept = lengths.filter(|&&tokens| tokens as usize <= longest);
        Some(PromptLengths {
            mean: mean(kept.map(|&tokens| f64::from(tokens))).round() as usize,
            longest,
        })
    }
}

/// Reads the headers of a model folder's weights. Those on the Hub aren't downloaded for this.
fn check_local_weights(config: &RunConfig, model: &ModelConfig) -> Result<(), PrepareError> {
    let source = config.model.source.parse().map_err(model_error(config))?;
    if matches!(source, ModelSource::Folder(_)) {
        stored_weights(&source, model.architecture.family().names).map_err(model_error(config))?;
    }
    Ok(())
}
