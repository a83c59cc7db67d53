//! Renders a conversation with the model's chat template. Templates differ in the roles and tool
//! messages that they accept, so unsupported messages are rewritten into supported ones.

use std::sync::OnceLock;

use serde_json::{Map, Value, json};
use tina_model_files::{ChatMessage, ChatRole, ChatTemplate, ChatToolCall, ModelError, Tokenizer};

use crate::tool_text;

/// A chat template with the template variables that are the same throughout a request.
#[derive(Clone, Debug)]
pub struct Renderer<'a> {
    template: &'a ChatTemplate,
    tokenizer: &'a Tokenizer,
    arguments: Map<String, Value>,
    add_generation_prompt: bool,
    /// Caches whether the template lists the tools in the prompt. Index 0 is for conversations
    /// without a system message, and index 1 for those with one.
    renders_tools: [OnceLock<bool>; 2],
    /// A plain-text description of the tools, for templates that don't list them.
    description: OnceLock<String>,
}

/// The kinds of tool messages that a chat template can render.
#[derive(Clone, Copy, Default)]
pub(crate) struct ToolSupport {
    /// Whether the template renders an assistant message's `tool_calls`.
    pub(crate) calls: bool,
    /// Whether the template renders messages with the role `tool`.
    pub(crate) results: bool,
}

/// SmolLM3's template takes its tools from this variable, and then uses the Hermes tool call
/// format.
pub(crate) const XML_TOOLS: &str = "xml_tools";

// The following constants form a sample conversation, which is rendered to find out how a chat
// template formats tool calls. The length of the call id matters, because Mistral's templates
// reject other lengths.
const QUESTION: &str = "How is the weather in Bern?";
const NAME: &str = "look_up_the_weather";
const CALL_ID: &str = "123456789";

fn question_and_call() -> Vec<ChatMessage> {
    let call = ChatToolCall {
        id: Some(CALL_ID.to_owned()),
        name: NAME.to_owned(),
        arguments: json!({"city": "Bern"}),
    };
    vec![
        ChatMessage::user(QUESTION),
        ChatMessage::from_tool_calls(vec![call]),
    ]
}

/// Returns the template variables that offer these tools.
pub fn tool_variables(tools: &[Value]) -> Map<String, Value> {
    let mut variables = Map::new();
    if !tools.is_empty() {
        let texts: Value = tools.iter().map(Value::to_string).collect();
        variables.insert("tools".to_owned(), tools.into());
        variables.insert(XML_TOOLS.to_owned(), texts);
    }
    variables
}

impl<'a> Renderer<'a> {
    /// Creates a renderer for prompts that offer these `tools`. `arguments` are extra template
    /// variables.
    pub fn new(
        template: &'a ChatTemplate,
        tokenizer: &'a Tokenizer,
        tools: &[Value],
        mut arguments: Map<String, Value>,
    ) -> Self {
        for (name, value) in tool_variables(tools) {
            if name != XML_TOOLS || !arguments.contains_key(XML_TOOLS) {
                arguments.insert(name, value);
            }
        }
        Self {
            template,
            tokenizer,
            arguments,
            add_generation_prompt: true,
            renders_tools: Default::default(),
            description: OnceLock::new(),
        }
    }

    /// Sets whether the rendered text ends with the start of an assistant turn.
    #[must_use]
    pub fn with_generation_prompt(mut self, add_generation_prompt: bool) -> Self {
        self.add_generation_prompt = add_generation_prompt;
        self
    }

    /// Renders a conversation. `system` is the default system message, used if the conversation has
    /// none. If the template doesn't list the tools, they are described in the system message.
    pub fn conversation(
        &self,
        mut messages: Vec<ChatMessage>,
        system: Option<String>,
    ) -> Result<String, ModelError> {
        let is_system = |message: &ChatMessage| message.role == ChatRole::System;
        let begins_with_system = messages.first().is_some_and(is_system);
        let mut system = if begins_with_system { None } else { system };
        let own_system = messages.first().filter(|message| is_system(message));
        let lists_tools = || self.renders_tools(own_system);
        let tools = self.arguments.get("tools").and_then(Value::as_array);
        if let Some(tools) = tools
            && !self.renders_tools[usize::from(begins_with_system)].get_or_init(lists_tools)
        {
            tracing::debug!(
                "the chat template has no tool support, so the system message describes the tools"
            );
            if begins_with_system {
                system = messages.remove(0).content;
            }
            let description = || tool_text::description(tools, self.tokenizer);
            let described = self.description.get_or_init(description);
            system =
                Some(system.map_or(described.clone(), |text| format!("{text}\n\n{described}")));
        }
        if let Some(system) = system {
            messages.insert(0, ChatMessage::system(system));
        }
        self.render(messages)
    }

    /// Whether the chat template itself writes the request's tool definitions into the prompt, when
    /// the conversation begins with the `system` message.
    pub(crate) fn renders_tools(&self, system: Option<&ChatMessage>) -> bool {
        let user = ChatMessage::user("?");
        let messages: Vec<ChatMessage> = system.cloned().into_iter().chain([user]).collect();
        let mut without = self.arguments.clone();
        without.retain(|name, _| name != "tools" && name != XML_TOOLS);
        // An exported template has default tools, so the same prompt without any proves nothing.
        let mut with_other = without.clone();
        with_other.extend(tool_variables(&[
            json!({"type": "function", "function": {"name": NAME}}),
        ]));
        let render = |arguments| self.template.render_with(&messages, arguments, true).ok();
        let with = render(&self.arguments);
        with.is_some() && (with != render(&without) || with != render(&with_other))
    }

    fn render(&self, mut messages: Vec<ChatMessage>) -> Result<String, ModelError> {
        if messages.iter().any(is_tool_message) {
            self.rewrite_tool_messages(&mut messages, self.tool_support());
        }
        let mut text = self.render_with_fallbacks(messages.clone());
        if text.is_err() && messages.iter().any(ChatMessage::has_tool_calls) {
            // Mistral's templates reject a user message after a tool result, so retry with tool
            // calls and results as plain text.
            self.rewrite_tool_messages(&mut messages, ToolSupport::default());
            text = self.render_with_fallbacks(messages).or(text);
        }
        text
    }

    /// Detects whether the chat template supports tool calls and tool results, by rendering a
    /// sample conversation that has both.
    pub(crate) fn tool_support(&self) -> ToolSupport {
        const RESULT: &str = "It rains.";
        let mut probe = question_and_call();
        probe.push(ChatMessage::tool_result(CALL_ID, RESULT));
        let mut text = self
            .render_with_fallbacks(probe.clone())
            .unwrap_or_default();
        let results = text.contains(RESULT);
        if !results {
            probe.pop();
            text = self.render_with_fallbacks(probe).unwrap_or_default();
        }
        let calls = text.contains(NAME);
        ToolSupport { calls, results }
    }

    /// Returns the completion text that the model would generate for these tool calls. The text
    /// stops before the end-of-turn marker or any of `stops`. Returns `None` if the chat template
    /// can't render a sample conversation with the calls.
    pub fn render_tool_calls(
        &self,
        mut calls: Vec<ChatToolCall>,
        stops: &[String],
    ) -> Option<String> {
        const WORDS: &str = "Forty-two";
        let renderer = self.clone().with_generation_prompt(false);
        let answered = |answer: ChatMessage| {
            let question = ChatMessage::user(QUESTION);
            renderer.render(vec![question, answer]).ok()
        };
        let plain = answered(ChatMessage::assistant(WORDS))?;
        let (before, after) = plain.rsplit_once(WORDS)?;
        for call in &mut calls {
            call.id = Some(CALL_ID.to_owned());
        }
        let text = answered(ChatMessage::from_tool_calls(calls))?;
        let same = before.char_indices().zip(text.chars());
        let other = same.into_iter().find(|((_, a), b)| a != b);
        let turn = &text[other.map_or(before.len(), |((at, _), _)| at)..];
        let turn = until_stop(turn, stops);
        let turn = turn.strip_suffix(after).unwrap_or(turn);
        Some(turn.trim().to_owned())
    }

    /// Rewrites tool messages that the template doesn't support: tool calls become assistant text,
    /// and tool results become user messages.
    fn rewrite_tool_messages(&self, messages: &mut [ChatMessage], known: ToolSupport) {
        for message in messages {
            let content = message.text();
            if !known.results && message.role == ChatRole::Tool {
                *message = ChatMessage::user(tool_text::result(content));
            } else if !known.calls && message.has_tool_calls() {
                let calls = tool_text::calls(&message.tool_calls, self.tokenizer);
                let between = if content.is_empty() { "" } else { "\n" };
                message.content = Some(format!("{content}{between}{calls}"));
                message.tool_calls.clear();
            }
        }
    }

    /// Renders the messages, and tries a series of workarounds if the template rejects them.
    fn render_with_fallbacks(&self, mut messages: Vec<ChatMessage>) -> Result<String, ModelError> {
        let render = |messages: &[ChatMessage]| {
            let begins = self.add_generation_prompt;
            self.template.render_with(messages, &self.arguments, begins)
        };
        if let Ok(text) = render(&messages) {
            return Ok(text);
        }
        // Some templates can only concatenate strings. Pass them the arguments as a JSON string,
        // and an empty string for missing content.
        for message in &mut messages {
            message.content.get_or_insert_default();
            for ChatToolCall { arguments, .. } in &mut message.tool_calls {
                if !arguments.is_string() {
                    *arguments = tool_text::json(arguments).into();
                }
            }
        }
        render(&messages).or_else(|error| {
            // Some templates require alternating user and assistant turns, and some of those don't
            // support system messages.
            if let Ok(text) = render(&alternating(&messages)) {
                return Ok(text);
            }
            for message in messages
                .iter_mut()
                .filter(|one| one.role == ChatRole::System)
            {
                message.role = ChatRole::User;
            }
            render(&alternating(&messages)).or(Err(error))
        })
    }
}

/// Truncates the text at the first stop string.
fn until_stop<'t>(text: &'t str, stops: &[String]) -> &'t str {
    let ends = stops.iter().filter_map(|stop| text.find(stop.as_str()));
    &text[..ends.min().unwrap_or(text.len())]
}

fn is_tool_message(message: &ChatMessage) -> bool {
    message.has_tool_calls() || message.role == ChatRole::Tool
}

/// Merges consecutive messages of the same role. Tool calls and tool results are never merged.
fn alternating(messages: &[ChatMessage]) -> Vec<ChatMessage> {
    let mut joined: Vec<ChatMessage> = Vec::new();
    for message in messages {
        if let Some(before) = joined.last_mut()
            && before.role == message.role
            && !is_tool_message(before)
            && !is_tool_message(message)
        {
            before.content = Some(format!("{}\n\n{}", before.text(), message.text()));
        } else {
            joined.push(message.clone());
        }
    }
    joined
}
