//! Renders and tokenizes the examples of a suite.

use std::sync::Arc;

use tina_config::{PromptStyle, Repair, RunConfig};
use tina_model_files::TextModel;
use tina_reply::ReplyStart;

use super::{Suite, read::read};
use crate::{DataError, Example, Prompt, PromptRenderer};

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
        let mut config = config.clone();
        if base_model.dialect.repairs_suites() && config.data.repairs.is_empty() {
            config.data.repairs = Repair::ALL.to_vec();
        }
        let mut rows = read(self, &config, limit)?;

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
                .extend(inherited_keys_caveat(&self.name, first, &config, &model));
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
fn inherited_keys_caveat(
    name: &str,
    prompt: &Prompt,
    config: &RunConfig,
    model: &TextModel,
) -> Option<String> {
    let mut keys = Vec::new();
    if !config.sampling.stop.is_empty() {
        keys.push("sampling.stop");
    }
    let format = model.tokenizer.reply_format();
    if ReplyStart::after(&prompt.text, format, config.reasoning_mode()) == ReplyStart::Required {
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
    /// The number of its prompts that the adapter is, or has been, trained on.
    pub trained: usize,
    pub caveats: Vec<String>,
}

impl LoadedSuite {
    pub fn is_benchmark(&self) -> bool {
        self.prompts.iter().all(|prompt| prompt.is_benchmark)
    }
}
