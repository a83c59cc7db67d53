//! Reads a run's held-out examples in the form of chat requests. They show what the run's prompts
//! have in common, and the exported template is checked against them.

use std::collections::HashMap;

use serde_json::{Value, json};
use tina_config::RunConfig;
use tina_data::{DataError, Example, ProgressCallback, PromptRenderer, QuestionTemplate, ToolList};
use tina_model::{ChatMessage, ChatRole};
use tina_run::{open::Run, usage_example::UsageExample};

use crate::ExportError;

const MAX_EXAMPLES: usize = 50;

/// A chat request, as a client sends it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ChatRequest {
    pub(crate) messages: Vec<ChatMessage>,
    pub(crate) tools: Vec<Value>,
    /// Whether the last user message is sent as a list of content parts.
    has_parts: bool,
}

impl ChatRequest {
    pub(crate) fn system(&self) -> Option<&str> {
        let first = self.messages.first()?;
        if first.role != ChatRole::System {
            return None;
        }
        first.content.as_deref()
    }

    /// Whether the request has turns before its last message, other than a system message.
    pub(crate) fn has_history(&self) -> bool {
        self.messages.len() > 1 + usize::from(self.system().is_some())
    }

    /// Returns the messages as the client sends them.
    pub(crate) fn json_messages(&self) -> Vec<Value> {
        let mut all: Vec<Value> = self.messages.iter().map(ChatMessage::to_json).collect();
        let ends_with_user = self
            .messages
            .last()
            .is_some_and(|last| last.role == ChatRole::User);
        if self.has_parts
            && ends_with_user
            && let Some(last) = all.last_mut()
        {
            last["content"] = json!([{"type": "text", "text": self.last_message()}]);
        }
        all
    }

    pub(crate) fn with_parts(self) -> Self {
        Self {
            has_parts: true,
            ..self
        }
    }

    /// Returns the text of the last message.
    pub(crate) fn last_message(&self) -> &str {
        let last = self.messages.last();
        last.map_or("", ChatMessage::text)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct ChatExample {
    pub(crate) id: String,
    /// The complete request, with the instruction, the system message and the tools.
    pub(crate) request: ChatRequest,
    /// The last user message without the instruction.
    pub(crate) question: String,
    /// The prompt's tokens in training.
    pub(crate) tokens: Vec<u32>,
}

/// Reads the first held-out examples. The list is empty if the run has none.
pub(crate) fn held_out(
    run: &Run,
    renderer: &PromptRenderer<'_>,
    note: &ProgressCallback<'_>,
) -> Result<Vec<ChatExample>, ExportError> {
    let dataset = run.dataset(renderer, note)?;
    let mut prompts = match run.stored_held_out()? {
        Some(stored) => stored,
        None => dataset.held_out(MAX_EXAMPLES),
    };
    prompts.truncate(MAX_EXAMPLES);

    let evaluated = run.evaluated_prompts()?.into_iter();
    let mut recorded: HashMap<_, _> = evaluated.map(|row| (row.example_id.clone(), row)).collect();
    let examples = dataset.examples_of(&prompts, run.config(), renderer)?;
    let mut found = Vec::new();
    for ((example, system), prompt) in examples.into_iter().zip(prompts) {
        // A plain request doesn't give the prompt of a row that has its own template variables.
        if !example.template_variables.is_empty() {
            continue;
        }
        // A run may have no copy of its template, but its evaluations have the tokens
        // that were really used. They don't apply if the row itself has changed.
        let row = recorded.remove(&prompt.id);
        let row = row.filter(|row| row.text.contains(example.prompt.trim()));
        found.push(ChatExample {
            id: prompt.id.clone(),
            request: request(&example, system.as_deref()),
            question: example.question,
            tokens: row.map_or_else(|| prompt.tokens.clone(), |row| row.tokens),
        });
    }
    Ok(found)
}

/// Builds an example from the config and one message, for runs whose dataset isn't available.
pub(crate) fn stand_in(
    config: &RunConfig,
    usage: UsageExample,
    renderer: Option<&PromptRenderer<'_>>,
) -> Result<ChatExample, DataError> {
    let example = example_of(config, usage);
    let system = config.data.system_prompt.as_deref();
    let prompt = renderer.map(|renderer| renderer.render_as(&example, system));
    Ok(ChatExample {
        tokens: prompt
            .transpose()?
            .map(|prompt| prompt.tokens)
            .unwrap_or_default(),
        request: request(&example, system),
        id: example.id,
        question: example.question,
    })
}

/// Builds an example from the config alone.
pub(crate) fn placeholder(config: &RunConfig) -> ChatExample {
    let mut usage = UsageExample::new(None, config, None);
    // A template with further fields can't be filled in, but it shows what a prompt consists of.
    if QuestionTemplate::from_config(config).is_err() && config.data.prompt_template != "{question}"
    {
        usage.message.clone_from(&config.data.prompt_template);
    }
    let example = example_of(config, usage);
    ChatExample {
        tokens: Vec::new(),
        request: request(&example, config.data.system_prompt.as_deref()),
        id: example.id,
        question: example.question,
    }
}

fn example_of(config: &RunConfig, usage: UsageExample) -> Example {
    let tools = ToolList::from_config(config).ok().flatten();
    Example {
        id: "for the model card".to_owned(),
        tool_chat: tools.map(|tools| tina_data::ToolChat {
            tools: tools.into(),
            messages: vec![ChatMessage::user(&usage.message)],
        }),
        prompt: usage.message,
        question: usage.question,
        ..Example::default()
    }
}

/// Converts an example to a request. `system` is used if the example has no system message.
fn request(example: &Example, system: Option<&str>) -> ChatRequest {
    let mut request = ChatRequest {
        messages: example.history().to_vec(),
        ..ChatRequest::default()
    };
    match &example.tool_chat {
        Some(chat) => request.tools = chat.tools.functions().to_vec(),
        None => request.messages.push(ChatMessage::user(&example.prompt)),
    }
    if let (None, Some(system)) = (request.system(), system) {
        let message = ChatMessage::system(system);
        request.messages.insert(0, message);
    }
    request
}
