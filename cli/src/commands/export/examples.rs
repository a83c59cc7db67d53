//! Reads a run's held-out examples in the form of chat requests. They show what the run's prompts
//! have in common, and the exported template is checked against them.

use std::collections::HashMap;

use serde_json::{Value, json};
use tina_config::RunConfig;
use tina_data::{DataError, Example, PromptRenderer, ToolList};
use tina_run::Run;

use crate::{Failure, commands::data::print_note, example::UsageExample};

const MAX_EXAMPLES: usize = 50;

/// A chat request, as a client sends it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ChatRequest {
    pub(super) messages: Vec<Value>,
    pub(super) tools: Vec<Value>,
}

impl ChatRequest {
    pub(super) fn system(&self) -> Option<&str> {
        let first = self.messages.first()?;
        if first["role"] != "system" {
            return None;
        }
        first["content"].as_str()
    }

    /// Whether the request has turns before its last message, other than a system message.
    pub(super) fn has_history(&self) -> bool {
        self.messages.len() > 1 + usize::from(self.system().is_some())
    }

    /// Returns the request with the last user message as a list of content parts.
    pub(super) fn with_parts(mut self) -> Self {
        let text = self.last_message().to_owned();
        if let Some(last) = self
            .messages
            .last_mut()
            .filter(|last| last["role"] == "user")
        {
            last["content"] = json!([{"type": "text", "text": text}]);
        }
        self
    }

    /// Returns the text of the last message.
    pub(super) fn last_message(&self) -> &str {
        let last = self.messages.last();
        last.and_then(|last| last["content"].as_str()).unwrap_or("")
    }
}

#[derive(Clone, Debug)]
pub(super) struct ChatExample {
    pub(super) id: String,
    /// The complete request, with the instruction, the system message and the tools.
    pub(super) request: ChatRequest,
    /// The last user message without the instruction.
    pub(super) question: String,
    /// The prompt's tokens in training.
    pub(super) tokens: Vec<u32>,
}

/// Reads the first held-out examples. The list is empty if the run has none.
pub(super) fn held_out(
    run: &Run,
    renderer: &PromptRenderer<'_>,
) -> Result<Vec<ChatExample>, Failure> {
    let dataset = run.dataset(renderer, &print_note)?;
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
        // A run of an earlier release has no copy of its template, but its evaluations have the tokens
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
pub(super) fn stand_in(
    config: &RunConfig,
    usage: UsageExample,
    renderer: Option<&PromptRenderer<'_>>,
) -> Result<ChatExample, DataError> {
    let tools = ToolList::from_config(config).ok().flatten();
    let example = Example {
        id: "for the model card".to_owned(),
        tool_chat: tools.map(|tools| tina_data::ToolChat {
            tools: tools.into(),
            messages: vec![json!({"role": "user", "content": usage.message})],
        }),
        prompt: usage.message,
        question: usage.question,
        ..Example::default()
    };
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

/// Converts an example to a request. `system` is used if the example has no system message.
fn request(example: &Example, system: Option<&str>) -> ChatRequest {
    let mut request = match &example.tool_chat {
        Some(chat) => ChatRequest {
            messages: chat.messages.clone(),
            tools: chat.tools.functions().to_vec(),
        },
        None => {
            let earlier = example.earlier.iter();
            let earlier = earlier.map(|turn| json!({"role": turn.role, "content": turn.content}));
            let last = json!({"role": "user", "content": example.prompt});
            ChatRequest {
                messages: earlier.chain([last]).collect(),
                tools: Vec::new(),
            }
        }
    };
    if let (None, Some(system)) = (request.system(), system) {
        let message = json!({"role": "system", "content": system});
        request.messages.insert(0, message);
    }
    request
}
