//! Finds the prompt that an export has to carry, writes it into the chat template, and checks that
//! the result gives the tokens of training.

use serde_json::Map;
use tina_chat::{
    Renderer, RunPrompt, ToolDescription::Schemas, reads_content_parts, template_with_tools,
};
use tina_config::RunConfig;
use tina_data::{ProgressCallback, PromptRenderer, QuestionTemplate, TEMPLATE_TIME};
use tina_model::{ChatTemplate, ModelError, TextModel};
use tina_run::{open::Run, usage_example::UsageExample};

use crate::{
    ExportError, PromptDifference,
    examples::{self, ChatExample, ChatRequest},
};

/// The number of characters that an error shows from where two prompts differ.
const SHOWN_CHARACTERS: usize = 60;

pub(crate) struct ExportPrompt {
    /// What the export adds to a client's request.
    pub(crate) carried: RunPrompt,
    /// The run's held-out examples, or one stand-in.
    examples: Vec<ChatExample>,
    /// An example that has nothing of the dataset.
    pub(crate) placeholder: ChatExample,
    template: Option<QuestionTemplate>,
    is_chat: bool,
    pub(crate) has_tools: bool,
    /// An environment writes its own prompts, so the examples are tasks, and their tokens are no prompts.
    are_tasks: bool,
}

impl ExportPrompt {
    /// Reads the run's prompts, and installs training's chat template in `model`. `model` is `None`
    /// if the base model's files no longer exist.
    pub(crate) fn read(
        config: &RunConfig,
        run: Option<&Run>,
        model: Option<&mut TextModel>,
        note: &ProgressCallback<'_>,
    ) -> Result<Self, ExportError> {
        let journal = run.and_then(Run::journal);
        let Some(model) = model else {
            let usage = UsageExample::new(journal, config, None);
            let stand_in = examples::stand_in(config, usage, None)?;
            return Ok(Self::new(config, vec![stand_in]));
        };

        let own = model.chat.clone();
        let mut training = model.clone();
        let renderer = PromptRenderer::new(config, &mut training)?;
        let has_prompts = !config.has_environment() && !config.data.tokenized;
        let mut examples = Vec::new();
        if has_prompts
            && journal.is_some()
            && let Some(run) = run
        {
            match examples::held_out(run, &renderer, note) {
                Ok(found) => examples = found,
                Err(error) => note(format!(
                    "warning: the export has only the parts of the prompt that are in the config, \
                     because the run's held-out examples can't be read: {error}"
                )),
            }
        }

        PromptRenderer::new(config, model)?;
        if examples.is_empty() {
            let usage = UsageExample::new(journal, config, Some(model));
            examples.push(examples::stand_in(config, usage, Some(&renderer))?);
        }
        // A model that was trained on plain text keeps its own template.
        if !config.data.chat {
            model.set_chat(own);
        }
        Ok(Self::new(config, examples))
    }

    pub(crate) fn new(config: &RunConfig, examples: Vec<ChatExample>) -> Self {
        let template = QuestionTemplate::from_config(config).ok();
        let instruction = template.as_ref().map(QuestionTemplate::fixed_parts);
        let instruction = instruction.filter(|parts| !parts.concat().is_empty());
        let requests = || examples.iter().map(|example| &example.request);
        let system = shared(requests().map(ChatRequest::system)).flatten();
        let tools = shared(requests().map(|request| &request.tools));
        let has_tools = requests().any(|request| !request.tools.is_empty());
        let is_single_turn = !requests().any(ChatRequest::has_history);
        Self {
            carried: RunPrompt {
                // Without an instruction the model is a chat model, and tool results need their calls.
                drops_history: is_single_turn && instruction.is_some() && !has_tools,
                instruction: instruction.unwrap_or_default(),
                system: system
                    .map(str::to_owned)
                    .or_else(|| config.data.system_prompt.clone()),
                tools: tools.cloned().unwrap_or_default(),
                variables: config.data.chat_template_kwargs.0.clone(),
            },
            placeholder: examples::placeholder(config),
            template,
            is_chat: config.data.chat,
            are_tasks: config.has_environment(),
            has_tools: has_tools || config.has_tool_call_reward(),
            examples,
        }
    }

    /// Replaces training's chat template in `model` by the one to export.
    pub(crate) fn install(&self, model: &mut TextModel) -> Result<(), ExportError> {
        if !self.is_chat {
            return Ok(());
        }
        let own = model.chat.as_ref().ok_or(ExportError::NoChatTemplate)?;
        let mut text = own.text().to_owned();
        if self.has_tools {
            text = template_with_tools(own, &model.tokenizer, Schemas).unwrap_or(text);
        }
        let compile = |text: &str| ChatTemplate::new(text, &model.special_tokens);
        let text = self.carried.add_to(&compile(&with_fixed_dates(&text))?);
        model.set_chat(Some(compile(&text)?));
        Ok(())
    }

    /// Returns the shortest example, which the model card may quote.
    pub(crate) fn example(&self) -> Option<&ChatExample> {
        self.examples
            .iter()
            .min_by_key(|example| example.tokens.len())
    }

    /// Returns an example's request without the parts that the export adds.
    pub(crate) fn request_without_defaults(&self, example: &ChatExample) -> ChatRequest {
        let mut request = example.request.clone();
        let filled = self
            .template
            .as_ref()
            .map(|template| template.apply(&example.question));
        if filled.as_deref() == Some(request.last_message())
            && let Some(last) = request.messages.last_mut()
        {
            last.content = Some(example.question.clone());
        }
        if request.system().is_some() && request.system() == self.carried.system.as_deref() {
            request.messages.remove(0);
        }
        if request.tools == self.carried.tools {
            request.tools.clear();
        }
        request
    }

    /// Fails unless the exported template and tokenizer give training's tokens for each example,
    /// whether a client sends the whole prompt or only the question.
    pub(crate) fn check(&self, exported: &TextModel) -> Result<(), ExportError> {
        if !self.is_chat || self.are_tasks {
            return Ok(());
        }
        for example in &self.examples {
            let mut requests = vec![
                example.request.clone(),
                self.request_without_defaults(example),
            ];
            // vLLM converts every message to parts for a template that reads them.
            if exported.chat.as_ref().is_some_and(reads_content_parts) {
                requests.push(self.request_without_defaults(example).with_parts());
            }
            for request in &requests {
                let difference = match render(exported, request) {
                    Ok(tokens) if tokens == example.tokens => continue,
                    Ok(tokens) => first_difference(exported, &example.tokens, &tokens)?,
                    Err(difference) => difference,
                };
                return Err(ExportError::PromptMismatch {
                    example: example.id.clone(),
                    difference: Box::new(difference),
                });
            }
        }
        Ok(())
    }
}

/// Returns the value that all items have, or `None` if they differ.
fn shared<T: PartialEq>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.all(|item| item == first).then_some(first)
}

/// Renders and tokenizes a request as another program would.
fn render(model: &TextModel, request: &ChatRequest) -> Result<Vec<u32>, PromptDifference> {
    let template = model.chat.as_ref().ok_or(PromptDifference::NoTemplate)?;
    let has_calls = request
        .messages
        .iter()
        .any(|message| message.has_tool_calls());
    let text = if has_calls {
        // Servers adapt earlier tool calls to what a template accepts, as this renderer does.
        let renderer = Renderer::new(template, &model.tokenizer, &request.tools, Map::new());
        renderer.conversation(request.messages.clone(), None)?
    } else {
        template.render_json(
            &request.json_messages(),
            &tina_chat::tool_variables(&request.tools),
            true,
        )?
    };
    Ok(model.tokenizer.encode(&text)?)
}

fn first_difference(
    model: &TextModel,
    trained: &[u32],
    exported: &[u32],
) -> Result<PromptDifference, ModelError> {
    let same = trained
        .iter()
        .zip(exported)
        .take_while(|(a, b)| a == b)
        .count();
    Ok(PromptDifference::Tokens {
        same,
        trained: excerpt(model, &trained[same..])?,
        exported: excerpt(model, &exported[same..])?,
    })
}

fn excerpt(model: &TextModel, tokens: &[u32]) -> Result<String, ModelError> {
    let text = model.tokenizer.decode(tokens, false)?;
    Ok(text.chars().take(SHOWN_CHARACTERS).collect())
}

/// Replaces each call of `strftime_now` by its result in training, where the date is fixed.
fn with_fixed_dates(template: &str) -> String {
    const CALL: &str = "strftime_now(";
    let mut pieces = template.split(CALL);
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let evaluated = piece.split_once(')').and_then(|(format, rest)| {
            let call = ChatTemplate::new(&format!("{{{{ {CALL}{format}) | tojson }}}}"), &[]);
            Some(call.ok()?.at(TEMPLATE_TIME).render(&[], false).ok()? + rest)
        });
        text += &evaluated.unwrap_or_else(|| format!("{CALL}{piece}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_date_of_training_replaces_the_current_one() {
        let template = "{% if strftime_now is defined %}{{ strftime_now('%d %b %Y') }}{% endif %}";
        assert_eq!(
            with_fixed_dates(template),
            "{% if strftime_now is defined %}{{ \"26 Jul 2024\" }}{% endif %}"
        );
    }
}
