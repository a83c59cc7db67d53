//! Renders replies with a chat template, to see how the model writes them.

use serde_json::{Map, Value, json};

use super::{ReplyFormat, atoms, derive::PlainTurn, derive_calls::CallProbe};

const QUESTION: &str = "zqquestion";

/// A chat template. This crate doesn't depend on the engine that renders it.
pub trait RenderChat {
    fn source(&self) -> &str;

    /// Renders messages in OpenAI's format, or returns `None` if the template rejects them.
    fn render_chat(
        &self,
        messages: &[Value],
        variables: &Map<String, Value>,
        add_generation_prompt: bool,
    ) -> Option<String>;
}

/// A prompt, and what the model would generate for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exchange {
    pub prompt: String,
    /// The reply, including the end of its turn.
    pub reply: String,
}

/// A chat template with one setting of its variables.
#[derive(Clone)]
pub struct Probe<'a> {
    template: &'a dyn RenderChat,
    variables: Map<String, Value>,
}

impl<'a> Probe<'a> {
    pub fn new(template: &'a dyn RenderChat) -> Self {
        Self {
            template,
            variables: Map::new(),
        }
    }

    pub(super) fn source(&self) -> &str {
        self.template.source()
    }

    /// Offers tools, because some templates write calls only to tools that they know.
    #[must_use]
    pub fn with_tools(&self, tools: &[Value]) -> Self {
        self.with_variable("tools", tools.into())
    }

    fn with_variable(&self, name: &str, value: Value) -> Self {
        let mut probe = self.clone();
        probe.variables.insert(name.to_owned(), value);
        probe
    }

    /// Returns this probe as it is, then with thinking turned on, and then with it turned off.
    pub(super) fn thinking_modes(&self) -> Vec<Self> {
        let mut modes = vec![self.clone()];
        if self.source().contains("thinking") {
            for is_on in [true, false] {
                let probe = self.with_variable("enable_thinking", is_on.into());
                modes.push(probe.with_variable("thinking", is_on.into()));
            }
        }
        modes
    }

    /// Renders a turn with reasoning and an answer, in the first way that the template accepts.
    /// Returns it with the thinking mode in which it did.
    pub(super) fn reasoning_turn(&self, reasoning: &str, answer: &str) -> Option<(Self, String)> {
        let in_fields = json!({
            "role": "assistant", "content": answer,
            "reasoning_content": reasoning, "reasoning": reasoning, "thinking": reasoning,
        });
        let in_parts = json!({"role": "assistant", "content": [
            {"type": "thinking", "thinking": reasoning},
            {"type": "text", "text": answer},
        ]});

        for message in [in_fields, in_parts] {
            for mode in self.thinking_modes() {
                let turn = mode.turn(&message).unwrap_or_default();
                // A template that expects text may print the list of content parts as it is.
                let prints_parts = turn.contains("'thinking': ") || turn.contains("\"thinking\": ");
                if turn.contains(reasoning) && turn.contains(answer) && !prints_parts {
                    return Some((mode, turn));
                }
            }
        }
        None
    }

    /// Returns a reply with reasoning and an answer, or `None` if the template writes no reasoning.
    pub fn reasoning_exchange(&self, reasoning: &str, answer: &str) -> Option<Exchange> {
        let (mode, turn) = self.reasoning_turn(reasoning, answer)?;
        let mut exchange = mode.split_turn(&turn)?;
        // The prompt may open the reasoning with a text that the history leaves out.
        if let Some(close) = exchange.reply.trim_start().strip_prefix(reasoning) {
            let prompt = mode.prompt()?;
            let opening = atoms::after_common_prefix(&prompt, &exchange.prompt);
            if atoms::common_prefix(opening, close) == 0 {
                exchange.prompt = prompt;
            }
        }
        Some(exchange)
    }

    /// Returns a reply with calls, which are names with their arguments. Returns `None` if the
    /// template doesn't write all of them.
    pub fn call_exchange(&self, calls: &[(&str, Value)]) -> Option<Exchange> {
        let turn = CallProbe::find(self)?.with_probe(self).named_turn(calls)?;
        let exchange = self.split_turn(&turn)?;
        let mut names = calls.iter().map(|(name, _)| name);
        names
            .all(|name| exchange.reply.contains(name))
            .then_some(exchange)
    }

    /// Returns the end of a prompt, from the user's message on.
    pub(super) fn prompt(&self) -> Option<String> {
        self.after_question(&[], true)
    }

    /// Returns whether the template itself begins the model's turn in a prompt.
    pub(super) fn has_generation_prompt(&self) -> bool {
        self.prompt() != self.after_question(&[], false)
    }

    /// Returns the end of a conversation in which the model has replied, from the user's message on.
    pub(super) fn turn(&self, reply: &Value) -> Option<String> {
        self.after_question(std::slice::from_ref(reply), false)
            .or_else(|| {
                // Some templates of reasoning models insist on reasoning, even if it is empty.
                let mut reply = reply.clone();
                let fields = reply.as_object_mut()?;
                fields.entry("reasoning_content").or_insert("".into());
                self.after_question(&[reply], false)
            })
    }

    /// Like [`Self::turn`], for a reply after which the user has spoken again.
    pub(super) fn earlier_turn(&self, reply: &Value) -> Option<String> {
        let next = json!({"role": "user", "content": "?"});
        self.after_question(&[reply.clone(), next], true)
    }

    /// Returns what the template writes for a reply that has no reasoning, from where reasoning would
    /// have ended to the end of the turn. Returns `None` if the template rejects the reply.
    pub fn reply_body(&self, reply: &Value, format: &ReplyFormat) -> Option<String> {
        let turn = self
            .turn(reply)
            .or_else(|| self.turn(&as_text_only(reply)))?;
        let plain = PlainTurn::render(self)?.before;
        let header = atoms::strip_suffix(&plain, &format.answer().open);
        let header = &plain[..header.map_or(plain.len(), str::len)];

        // Whitespace at the end of the header belongs to the body, if the answer's delimiter has it.
        let header = header
            .strip_suffix(atoms::leading_space(&format.answer().open))
            .unwrap_or(header);
        let body = match turn.strip_prefix(header) {
            Some(body) => body,
            None => format.after_empty_reasoning(&turn[atoms::common_prefix(&turn, header)..]),
        };
        Some(body.to_owned())
    }

    /// Splits a rendered turn into what a prompt has and what the model generates.
    fn split_turn(&self, turn: &str) -> Option<Exchange> {
        // A prompt may open or close the reasoning where the history doesn't, so the thinking mode
        // is taken whose prompt the turn continues.
        let modes = self.thinking_modes();
        let prompts: Vec<String> = modes.iter().filter_map(Self::prompt).collect();
        let continued = prompts
            .iter()
            .find(|prompt| atoms::strip_prefix(turn, prompt).is_some());
        let start = match prompts.iter().find(|prompt| turn.starts_with(*prompt)) {
            Some(prompt) => prompt.len(),
            None => atoms::common_prefix(turn, continued.or(prompts.first())?),
        };

        let (prompt, reply) = turn.split_at(start);
        Some(Exchange {
            prompt: prompt.to_owned(),
            reply: reply.to_owned(),
        })
    }

    pub(super) fn after_question(
        &self,
        others: &[Value],
        add_generation_prompt: bool,
    ) -> Option<String> {
        let mut messages = vec![json!({"role": "user", "content": QUESTION})];
        messages.extend_from_slice(others);
        let text = self
            .template
            .render_chat(&messages, &self.variables, add_generation_prompt)?;
        let (_, rest) = text.rsplit_once(QUESTION).unwrap_or(("", &text));
        Some(rest.to_owned())
    }
}

/// Rewrites a message for a template that can only concatenate strings.
fn as_text_only(message: &Value) -> Value {
    let mut message = message.clone();
    if message["content"].is_null() {
        message["content"] = "".into();
    }
    let calls = message.get_mut("tool_calls").and_then(Value::as_array_mut);
    for call in calls.into_iter().flatten() {
        let arguments = &mut call["function"]["arguments"];
        if !arguments.is_string() {
            *arguments = arguments.to_string().into();
        }
    }
    message
}
