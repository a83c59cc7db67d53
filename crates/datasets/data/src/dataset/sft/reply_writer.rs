//! Writes an assistant's message as the tokens that the model would generate for it. SFT and
//! `tina improve` build their targets here.

use serde_json::Map;
use tina_chat::Renderer;
use tina_model_files::{ChatMessage, ChatTemplate, ChatToolCall, Result, TextModel};
use tina_reply::{ParsedReply, ReasoningMode, ReplyFormat, ReplyStart, ThinkBlock, ThinkTags};
use tina_reward::calls::ExpectedCall;

use super::{ANSWER, block_layout::BlockLayout, own_delimiters};
use crate::prompts::render::own_tags;

/// Converts a reference answer, which is text or tool calls as JSON, to an assistant's message.
pub fn reference_message(answer: &str, model: &TextModel) -> ChatMessage {
    let mut calls = Vec::new();
    for expected in ExpectedCall::from_reference(answer) {
        let call = expected.example();
        let arguments = serde_json::from_str(&call.arguments).unwrap_or_default();
        calls.push(ChatToolCall {
            id: None,
            name: call.name,
            arguments,
        });
    }
    if !calls.is_empty() && has_own_call_delimiters(model) {
        return ChatMessage::from_tool_calls(calls);
    }
    let written = write_calls(model, &calls);
    ChatMessage::assistant(written.as_deref().unwrap_or(answer))
}

fn has_own_call_delimiters(model: &TextModel) -> bool {
    let format = model.tokenizer.reply_format();
    model.chat.is_some() && format.has_own_delimiters() && format.calls().is_some()
}

/// Writes replies in the model's format.
#[derive(Debug)]
pub struct ReplyWriter<'a> {
    model: &'a TextModel,
    mode: ReasoningMode,
    delimiters: ResponseDelimiters,
    layout: BlockLayout<'a>,
    is_reasoning_model: bool,
}

impl<'a> ReplyWriter<'a> {
    pub fn new(model: &'a TextModel, mode: ReasoningMode) -> Self {
        let chat = model.chat.as_ref();
        let tags = own_tags(model);
        let delimiters = chat
            .and_then(ResponseDelimiters::from_template)
            .unwrap_or_default();
        Self {
            model,
            mode,
            layout: BlockLayout::new(
                model,
                tags.unwrap_or(ThinkTags::DEFAULT),
                &delimiters.before,
            ),
            is_reasoning_model: tags.is_some(),
            delimiters,
        }
    }

    /// Tokenizes a reply to `prompt`, including the end-of-turn token. Together they have one think
    /// block at most, so the reply loses its reasoning if the prompt has turned thinking off.
    pub fn target_tokens(&self, prompt: &str, reply: &ChatMessage) -> Result<Vec<u32>> {
        let is_written_by_template = !reply.has_tool_calls() || has_own_call_delimiters(self.model);
        let has_own_delimiters = self.model.chat.is_some() && self.format().has_own_delimiters();
        if has_own_delimiters && is_written_by_template {
            return own_delimiters::target_tokens(self.model, prompt, self.start(prompt), reply);
        }

        let mut text = self.write(prompt, reply);
        if let Some(calls) = write_calls(self.model, &reply.tool_calls) {
            if !reply.text().is_empty() && !text.ends_with('\n') {
                text.push('\n');
            }
            text += &calls;
        }
        if self.model.chat.is_none()
            && !prompt.ends_with(char::is_whitespace)
            && !text.starts_with(char::is_whitespace)
        {
            text.insert(0, ' ');
        }
        self.encode_turn(&text)
    }

    /// Like [`Self::target_tokens`], but reasoning that the model itself wrote isn't repaired, so that
    /// a rating applies to what was rated.
    pub fn sampled_tokens(&self, prompt: &str, reply: &ChatMessage) -> Result<Vec<u32>> {
        if ParsedReply::new(reply.text(), prompt, self.format(), self.mode).has_reasoning() {
            return self.encode_turn(reply.text());
        }
        self.target_tokens(prompt, reply)
    }

    fn format(&self) -> &'a ReplyFormat {
        self.model.tokenizer.reply_format()
    }

    fn start(&self, prompt: &str) -> ReplyStart<'a> {
        ReplyStart::after(prompt, self.format(), self.mode)
    }

    pub(super) fn encode_turn(&self, text: &str) -> Result<Vec<u32>> {
        let mut tokens = self.model.tokenizer.encode(text)?;
        let stops = &self.model.stop_token_ids;
        let after = self.model.tokenizer.encode(&self.delimiters.after)?;
        let of_template = after.iter().find(|token| stops.contains(token));
        let end = self.model.end_token.as_ref().or(of_template);
        tokens.extend(end.or(stops.first()));
        Ok(tokens)
    }

    fn write(&self, prompt: &str, reply: &ChatMessage) -> String {
        let start = self.start(prompt);
        // For a model that knows nothing of reasoning, tags in the text are only text.
        if !self.is_reasoning_model && start == ReplyStart::Undecided && reply.reasoning.is_none() {
            return self.without_reasoning(start, reply.text());
        }

        let written = ThinkBlock::at_start(reply.text());
        // A block in the model's own tags keeps its whitespace, on which format rewards depend.
        if let Some(block) = written
            && reply.reasoning.is_none()
            && reply.text().trim_start().starts_with(self.layout.tags.open)
        {
            return self.with_reasoning(prompt, start, block);
        }
        let Some(reasoning) = reply
            .reasoning
            .as_deref()
            .or(written.map(|block| block.reasoning))
        else {
            return self.without_reasoning(start, reply.text());
        };

        let layout = &self.layout;
        let answer = ThinkBlock::strip(reply.text()).trim_start();
        let rest = [&layout.after_close, answer].concat();
        let block = ThinkBlock {
            reasoning: &[&layout.after_open, reasoning.trim(), &layout.before_close].concat(),
            rest: Some(&rest),
        };
        self.with_reasoning(prompt, start, block)
    }

    fn with_reasoning(&self, prompt: &str, start: ReplyStart<'_>, block: ThinkBlock<'_>) -> String {
        let mut tags = self.layout.tags;
        let mut text = match start {
            ReplyStart::Closed => {
                let answer = block.rest.unwrap_or_default().trim_start();
                return self.without_reasoning(start, answer);
            }
            ReplyStart::Opened(opened) => {
                tags = opened;
                if prompt.ends_with(char::is_whitespace) {
                    block.reasoning.trim_start().to_owned()
                } else {
                    block.reasoning.to_owned()
                }
            }
            ReplyStart::Undecided | ReplyStart::Required => {
                [&self.layout.header, tags.open, block.reasoning].concat()
            }
        };

        if let Some(rest) = block.rest {
            text += tags.close;
            text += rest;
        }
        text
    }

    /// An answer inside an open block would count as unfinished reasoning, so the block is closed.
    fn without_reasoning(&self, start: ReplyStart<'_>, answer: &str) -> String {
        let before = &self.delimiters.before;
        let is_closed_by_template = self.start(before) == ReplyStart::Closed;
        match start {
            ReplyStart::Closed if is_closed_by_template => answer.to_owned(),
            ReplyStart::Opened(tags) if !is_closed_by_template => {
                [before, tags.close, &self.layout.after_close, answer].concat()
            }
            ReplyStart::Required if !is_closed_by_template => {
                let tags = self.layout.tags;
                [
                    before,
                    tags.open,
                    "\n\n",
                    tags.close,
                    &self.layout.after_close,
                    answer,
                ]
                .concat()
            }
            _ => [before, answer].concat(),
        }
    }
}

/// Formats tool calls in the syntax of the model's chat template. Returns `None` if there are no
/// calls, or the template can't render them.
fn write_calls(model: &TextModel, calls: &[ChatToolCall]) -> Option<String> {
    if calls.is_empty() {
        return None;
    }
    let template = model.chat.as_ref()?;
    let stops = model.stop_token_ids.iter();
    let stops = stops.filter_map(|stop| model.tokenizer.decode(&[*stop], false).ok());
    let stops: Vec<String> = stops.filter(|stop| !stop.is_empty()).collect();
    Renderer::new(template, &model.tokenizer, &[], Map::new())
        .render_tool_calls(calls.to_vec(), &stops)
}

/// The text that the chat template puts around an assistant response. It is empty without a chat
/// template.
#[derive(Debug, Default, PartialEq)]
struct ResponseDelimiters {
    /// The text between the generation prompt and the response, such as a reasoning model's empty
    /// think block.
    before: String,
    after: String,
}

impl ResponseDelimiters {
    /// Finds the surrounding text by rendering a placeholder response.
    fn from_template(template: &ChatTemplate) -> Option<Self> {
        let unanswered = [ChatMessage::user("?")];
        let answered = [ChatMessage::user("?"), ChatMessage::assistant(ANSWER)];
        let prompt = template.render(&unanswered, true).ok()?;
        let whole = template.render(&answered, false).ok()?;
        let (before, after) = whole.rsplit_once(ANSWER)?;
        Some(Self {
            before: before.strip_prefix(&*prompt).unwrap_or_default().to_owned(),
            after: after.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_is_what_the_template_puts_around_an_answer() {
        let of = |template: &str| {
            let template = ChatTemplate::new(template, &[]).unwrap();
            ResponseDelimiters::from_template(&template).unwrap()
        };
        let turns = "{% for m in messages %}<{{ m.role }}>{{ m.content }}<end>\n{% endfor %}";
        let plain = of(&format!(
            "{turns}{{% if add_generation_prompt %}}<assistant>{{% endif %}}"
        ));
        assert_eq!((&*plain.before, &*plain.after), ("", "<end>\n"));
        let thinks = of(
            "{% for m in messages %}<{{ m.role }}>{% if m.role == 'assistant' %}<think></think>\
             {% endif %}{{ m.content }}<end>{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}",
        );
        assert_eq!(
            (&*thinks.before, &*thinks.after),
            ("<think></think>", "<end>")
        );
    }
}
