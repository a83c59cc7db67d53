//! Renders and tokenizes the examples of a suite.

use std::sync::Arc;

use tina_config::{PromptStyle, RunConfig};
use tina_model_files::TextModel;
use tina_reply::ReplyStart;

use super::{Suite, SuiteError, SuiteFinder, read::read};
use crate::{DataError, Dataset, Example, Prompt, PromptRenderer};

#[derive(Debug)]
pub struct RenderedSuite {
    pub examples: Vec<Example>,
    pub system_prompt: Option<String>,
    pub prompts: Vec<Prompt>,
    /// Sentences about what undermines the suite's figures.
    pub caveats: Vec<String>,
}

impl Suite {
    /// Reads the first `limit` examples.
    pub fn examples(&self, config: &RunConfig, limit: usize) -> Result<Vec<Example>, DataError> {
        Ok(read(self, config, limit)?.examples)
    }

    /// Renders the first `limit` examples. `base_model` must still have its own chat template.
    pub fn render(
        &self,
        config: &RunConfig,
        base_model: &TextModel,
        limit: usize,
    ) -> Result<RenderedSuite, DataError> {
        let mut rows = read(self, config, limit)?;

        let mut config = config.clone();
        if self.is_benchmark() {
            config.environment.command.clear();
        }
        if self.style == PromptStyle::Paper {
            config.data.system_prompt = None;
            // The paper evaluates with the base model's chat template, whichever one training used.
            if base_model.chat.is_some() {
                config.data.chat_template = None;
            }
        }
        let mut model = base_model.clone();
        let renderer = PromptRenderer::new(&config, &mut model)?;

        let system_prompt = config.data.system_prompt.clone();
        let mut prompts = Vec::new();
        for example in &rows.examples {
            prompts.push(Prompt {
                // The answer verifier can't compare tool calls.
                is_benchmark: self.is_benchmark() && example.tool_chat.is_none(),
                grammar: String::new(),
                ..renderer.render_as(example, system_prompt.as_deref())?
            });
        }

        if let Some(first) = prompts.first().filter(|first| first.is_benchmark) {
            rows.caveats
                .extend(inherited_keys_caveat(&self.name, first, &config));
        }
        Ok(RenderedSuite {
            examples: rows.examples,
            system_prompt,
            prompts,
            caveats: rows.caveats,
        })
    }
}

/// Names the run's keys that can make a benchmark's correct answer wrong. They still apply, because the
/// model itself may need them.
fn inherited_keys_caveat(name: &str, prompt: &Prompt, config: &RunConfig) -> Option<String> {
    let mut keys = Vec::new();
    if !config.sampling.stop.is_empty() {
        keys.push("sampling.stop");
    }
    if ReplyStart::after(&prompt.text, config.reasoning_mode()) == ReplyStart::Required {
        keys.push("data.require_reasoning");
    }
    if keys.is_empty() {
        return None;
    }
    Some(format!(
        "{name} is evaluated with the run's {}, which may lower its score. `tina eval --set` overrides that.",
        keys.join(" and ")
    ))
}

/// One of `eval.suites`.
#[derive(Clone, Debug)]
pub struct LoadedSuite {
    pub name: String,
    /// Each id is prefixed with the suite's name.
    pub prompts: Vec<Arc<Prompt>>,
    /// The digest of its prompts and reference answers.
    pub digest: String,
    pub caveats: Vec<String>,
}

impl LoadedSuite {
    /// Loads `eval.suites` for a run that trains on `data`. `base_model` must still have its own chat
    /// template.
    pub fn load_all(
        config: &RunConfig,
        base_model: &TextModel,
        data: &Dataset,
    ) -> Result<Vec<Self>, DataError> {
        let suites = SuiteFinder::for_training(config)
            .find_all(&config.eval.suites)?
            .into_iter();
        suites
            .map(|suite| Self::load(&suite, config, base_model, data))
            .collect()
    }

    fn load(
        suite: &Suite,
        config: &RunConfig,
        base_model: &TextModel,
        data: &Dataset,
    ) -> Result<Self, DataError> {
        let name = suite.name.clone();
        if suite.is_benchmark() && config.has_environment() {
            return Err(SuiteError::WithEnvironment.in_suite(&name));
        }
        let RenderedSuite {
            mut prompts,
            mut caveats,
            ..
        } = suite.render(config, base_model, usize::MAX)?;
        for prompt in &mut prompts {
            prompt.id = format!("{name}/{}", prompt.id);
        }

        // A suite that the run's templates can't render has no prompt in common with the training set.
        let as_in_training = suite
            .as_in_training()
            .render(config, base_model, usize::MAX);
        let seen = as_in_training.map_or(0, |rendered| data.count_in_training(&rendered.prompts));
        if seen > 0 {
            caveats.push(format!(
                "The training set has {seen} of the {} prompts of {name}, so its results are optimistic.",
                prompts.len()
            ));
        }
        let is_constrained = !config.grammar().is_empty()
            || config.data.form_field.is_some()
            || config.sampling.tool_schemas;
        if is_constrained && !config.has_environment() {
            caveats.push(format!("{name} is sampled without constrained decoding."));
        }

        Ok(Self {
            name,
            digest: Dataset::to_evaluate(&prompts).digest(),
            prompts: prompts.into_iter().map(Arc::new).collect(),
            caveats,
        })
    }

    pub fn is_benchmark(&self) -> bool {
        self.prompts.iter().all(|prompt| prompt.is_benchmark)
    }
}
