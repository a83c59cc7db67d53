//! Converts an example to prompt tokens by applying the chat template and then the tokenizer.

use std::{
    collections::BTreeMap,
    error::Error,
    fs::File,
    io::Read as _,
    sync::{Arc, Mutex, PoisonError},
};

use serde_json::{Map, Value, json};
use tina_chat::{
    Renderer, ToolCallGrammar, ToolCallGrammarError, ToolDescription::Signatures,
    template_with_tools, without_run_prompt,
};
use tina_config::RunConfig;
use tina_grammar::Grammar;
use tina_model_files::{ChatMessage, ChatRole, ChatTemplate, ModelError, TextModel, WordEncoder};
use tina_reply::{ReasoningMode, ReplyFormat, ReplyStart, ThinkTags};
use tina_reward::task::TaskName;

use crate::{
    DataError, Example, Prompt, PromptFrame,
    conversion::{
        tools::{ToolChat, ToolList},
        traces::{EarlierReply, Traces, reasoning_of},
    },
    utf8,
};

/// The fixed "current time" for chat templates that print the date, so that a run resumed on
/// another day renders the same prompts. It is midnight UTC on 26 July 2024, the default date of
/// Llama 3's template.
pub const TEMPLATE_TIME: u64 = 1_721_952_000;

/// A generous estimate of the bytes per token. A text with more than `BYTES_PER_TOKEN` times the
/// prompt token limit in bytes is probably too long, so it gets a cheap length check before it is
/// rendered.
const BYTES_PER_TOKEN: usize = 32;

/// Renders and tokenizes prompts for one model.
#[derive(Debug)]
pub struct PromptRenderer<'a> {
    model: &'a TextModel,
    /// The text of the config's or the model's chat template, without Tina's adaptations.
    given_template: Option<String>,
    /// Caches the tokens of each word, because prompts share most of their words.
    words: WordEncoder<'a>,
    /// The renderer for the most recent tool list. Most examples have the same tools.
    last_tools: Mutex<Option<Arc<ToolRenderer<'a>>>>,
    /// Whether constrained decoding enforces the JSON schemas of tool calls.
    tool_schemas: bool,
    /// Whether examples are environment tasks, which are never sent to the model directly.
    are_tasks: bool,
    /// Whether prompts keep their input, to which the metrics of a rewritten text refer.
    keeps_inputs: bool,
    /// Whether SFT trains on the earlier replies of a conversation too.
    all_turns: bool,
}

/// Renders the prompts of examples that have the same tools and template variables.
#[derive(Debug)]
struct ToolRenderer<'a> {
    tools: Arc<ToolList>,
    variables: Map<String, Value>,
    renderer: Renderer<'a>,
    /// The grammar for constrained decoding, or an empty string for unconstrained text.
    grammar: String,
}

/// Reads the file of `data.chat_template`.
pub fn read_chat_template(path: &str, model: &TextModel) -> Result<ChatTemplate, DataError> {
    let read = || -> Result<_, Box<dyn Error + Send + Sync>> {
        let mut text = String::new();
        File::open(path).and_then(utf8)?.read_to_string(&mut text)?;
        Ok(model.compile_template(&text)?)
    };
    read().map_err(|source| DataError::ChatTemplate {
        path: path.into(),
        source,
    })
}

/// Returns the chat template from the config, or else the model's own, with
/// `data.chat_template_kwargs` applied. Returns `None` if `data.chat` is false.
pub(crate) fn chat_template(
    config: &RunConfig,
    model: &TextModel,
) -> Result<Option<ChatTemplate>, DataError> {
    if !config.data.chat {
        return Ok(None);
    }
    let mut template = match &config.data.chat_template {
        Some(path) => read_chat_template(path, model)?,
        None => model.chat.clone().ok_or_else(|| {
            let message = "the model has no chat template; set data.chat_template to a file, or data.chat = false to \
                           use data.prompt_template as a raw prompt";
            DataError::Other(message.to_owned())
        })?,
    };
    // A model that Tina exported carries the prompt of its own run, which this config's replaces.
    let has_dataset = config.data.source.is_some() || !config.data.sources.is_empty();
    if has_dataset && let Some(own) = without_run_prompt(template.text()) {
        let compiled = model.compile_template(own);
        template =
            compiled.map_err(|error| DataError::source("model.source", error.to_string()))?;
    }
    if config.data.tool_signatures
        && let Some(text) = template_with_tools(&template, &model.tokenizer, Signatures)
    {
        let compiled = model.compile_template(&text);
        let failed =
            |error: ModelError| DataError::source("data.tool_signatures", error.to_string());
        template = compiled.map_err(failed)?;
    }
    let arguments = &config.data.chat_template_kwargs.0;
    Ok(Some(template.at(TEMPLATE_TIME).with_arguments(arguments)))
}

impl<'a> PromptRenderer<'a> {
    pub fn frame(&self, config: &RunConfig) -> PromptFrame {
        PromptFrame::new(config, self.model)
    }

    /// Creates a renderer and installs the configured chat template in `model`. The template's
    /// end-of-turn token then also ends completions, and so does `sampling.end_token`.
    pub fn new(config: &RunConfig, model: &'a mut TextModel) -> Result<Self, DataError> {
        let given_template = match &config.data.chat_template {
            _ if !config.data.chat => None,
            Some(path) => Some(read_chat_template(path, model)?.text().to_owned()),
            None => model.chat.as_ref().map(|chat| chat.text().to_owned()),
        };
        model.set_chat(chat_template(config, model)?);
        if let Some(token) = &config.sampling.end_token {
            let failed =
                |error: ModelError| DataError::source("sampling.end_token", error.to_string());
            model.set_end_token(token).map_err(failed)?;
        }
        let model: &'a TextModel = model;
        Ok(Self {
            words: WordEncoder::new(&model.tokenizer),
            model,
            given_template,
            last_tools: Mutex::default(),
            tool_schemas: config.sampling.tool_schemas,
            all_turns: config.sft.all_turns,
            are_tasks: config.has_environment(),
            keeps_inputs: config.data.task == Some(TaskName::Rewrite),
        })
    }

    /// Renders and tokenizes an example with an optional default system message.
    pub fn render_as(&self, example: &Example, system: Option<&str>) -> Result<Prompt, DataError> {
        let mut grammar = example.grammar.clone();
        let mut traces = Traces {
            reasoning: example.reasoning.clone(),
            target: example.target.clone(),
            ..Traces::default()
        };
        let (text, tokens) = match (&example.tokens, &self.model.chat) {
            (Some(tokens), _) => (self.decode(example, tokens)?, Ok(tokens.clone())),
            (None, Some(template)) if !self.are_tasks => {
                let tools = example
                    .tool_chat
                    .as_ref()
                    .map(|chat| self.tools(template, chat, &example.template_variables));
                let tools = tools.transpose().map_err(|error| failed(example, error))?;
                let mut messages = example.history().to_vec();
                match &tools {
                    Some(tools) => grammar.clone_from(&tools.grammar),
                    None => messages.push(ChatMessage::user(&example.prompt)),
                }

                let chat = ExampleChat {
                    format: self.model.tokenizer.reply_format(),
                    example,
                    template,
                    system,
                    tools: tools.as_deref(),
                };
                let text = chat.render(messages)?;
                if self.all_turns && example.may_split() {
                    traces.has_masked_replies = example.reply_mask.contains(&false);
                    traces.earlier_replies = chat.earlier_replies(&text)?;
                }
                let tokens = self.words.encode(&text);
                (text, tokens)
            }
            _ => {
                let earlier = example.earlier.iter().map(|turn| turn.text());
                let turns: Vec<&str> = earlier.chain([example.prompt.as_str()]).collect();
                let text = turns.join("\n\n");
                let tokens = self.model.tokenizer.encode_document(&text);
                (text, tokens)
            }
        };
        Ok(Prompt {
            source: None,
            is_benchmark: false,
            traces,
            id: example.id.clone(),
            text,
            tokens: tokens.map_err(|error| failed(example, error))?,
            reference: example.answer.clone(),
            grammar,
            row: example.row.clone(),
            input: if self.keeps_inputs {
                example.question.clone()
            } else {
                String::new()
            },
        })
    }

    /// Decodes the prompt of an example that is already tokenized, for rewards and the dashboard.
    fn decode(&self, example: &Example, tokens: &[u32]) -> Result<String, DataError> {
        let vocabulary = self.model.config.vocab_size;
        if let Some(id) = tokens.iter().find(|&&id| id as usize >= vocabulary) {
            return Err(DataError::Other(format!(
                "example {}: token id {id} is outside the model's vocabulary of {vocabulary} tokens",
                example.id
            )));
        }
        let text = self.model.tokenizer.decode(tokens, false);
        text.map_err(|error| failed(example, error))
    }

    /// Returns the renderer for a function-calling conversation. It produces the same prompts as
    /// `tina serve`.
    fn tools(
        &self,
        template: &'a ChatTemplate,
        chat: &ToolChat,
        variables: &Map<String, Value>,
    ) -> Result<Arc<ToolRenderer<'a>>, ToolCallGrammarError> {
        let mut last = self
            .last_tools
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = last
            .as_ref()
            .filter(|known| Arc::ptr_eq(&known.tools, &chat.tools) && known.variables == *variables)
        {
            return Ok(known.clone());
        }
        let functions = chat.tools.functions();
        let renderer = Renderer::new(
            template,
            &self.model.tokenizer,
            functions,
            variables.clone(),
        );
        let grammar = if self.tool_schemas && !functions.is_empty() {
            let grammar = ToolCallGrammar::new(self.model);
            Some(grammar.text_or_calls(&functions.iter().collect::<Vec<_>>())?)
        } else {
            None
        };
        let tools = Arc::new(ToolRenderer {
            tools: chat.tools.clone(),
            variables: variables.clone(),
            renderer,
            grammar: Grammar::to_wire(grammar),
        });
        Ok(last.insert(tools).clone())
    }

    /// Returns whether a very long text exceeds `tokens` tokens, without tokenizing all of it.
    pub(crate) fn exceeds_tokens(&self, text: &str, tokens: usize) -> bool {
        text.len() / BYTES_PER_TOKEN > tokens
            && self.model.tokenizer.tokens_beyond(text, tokens).is_some()
    }

    /// Returns whether none of an example's targets is longer than `tokens` tokens.
    pub(crate) fn target_fits(&self, example: &Example, tokens: usize) -> bool {
        let mut targets = vec![example.whole_reply()];
        targets.extend(
            example
                .answer
                .each()
                .iter()
                .skip(1)
                .map(|answer| answer.text().into()),
        );
        if self.all_turns {
            targets.extend(example.earlier_whole_replies());
        }
        targets.iter().all(|text| self.text_fits(text, tokens))
    }

    pub(crate) fn text_fits(&self, text: &str, tokens: usize) -> bool {
        // A token has at least one byte, so a short text needs no tokenizing.
        text.len() <= tokens
            || !self.exceeds_tokens(text, tokens)
                && self.words.encode(text).is_ok_and(|ids| ids.len() <= tokens)
    }

    pub(crate) fn has_think_tags(&self) -> bool {
        own_tags(self.model).is_some()
    }

    /// Describes the model's files. Unlike [`Self::identity`], this doesn't depend on how Tina renders them.
    pub(crate) fn given_files(&self) -> Value {
        let special_tokens: BTreeMap<_, _> = self.model.special_tokens.iter().cloned().collect();
        json!({
            "chat_template": self.given_template,
            "tokenizer": self.model.tokenizer.digest(),
            "special_tokens": special_tokens,
        })
    }

    /// Returns the model's context length in tokens.
    pub(crate) fn context(&self) -> usize {
        self.model.config.max_positions
    }

    /// Returns the model properties that affect prompts, for use in the cache key.
    pub(crate) fn identity(&self) -> String {
        let TextModel {
            chat,
            dialect,
            special_tokens,
            tokenizer,
            ..
        } = self.model;
        let chat = chat.as_ref().map(ChatTemplate::text);
        let tokenizer = tokenizer.to_json().unwrap_or_default();
        format!(
            "{chat:?}{dialect:?}{special_tokens:?}{}{tokenizer}",
            self.context()
        )
    }
}

fn failed(example: &Example, error: impl Error + Send + Sync + 'static) -> DataError {
    DataError::Render {
        id: example.id.clone(),
        source: Box::new(error),
    }
}

/// Renders the conversation of one example, or a part of it.
struct ExampleChat<'a> {
    example: &'a Example,
    template: &'a ChatTemplate,
    format: &'a ReplyFormat,
    system: Option<&'a str>,
    tools: Option<&'a ToolRenderer<'a>>,
}

impl ExampleChat<'_> {
    fn render(&self, messages: Vec<ChatMessage>) -> Result<String, DataError> {
        let Some(tools) = self.tools else {
            return render_chat(self.template, self.example, messages, self.system);
        };
        let text = tools
            .renderer
            .conversation(messages, self.system.map(str::to_owned));
        text.map_err(|error| failed(self.example, error))
    }

    /// Pairs each earlier reply with its own prompt, if some are masked or `prompt` lacks their reasoning.
    /// Training on replies from which the template has removed it would teach the model to skip it.
    fn earlier_replies(&self, prompt: &str) -> Result<Vec<EarlierReply>, DataError> {
        let history = self.example.history();
        let mut replies = Vec::new();
        let is_kept = history
            .iter()
            .filter_map(reasoning_of)
            .all(|reasoning| prompt.contains(reasoning));
        // With thinking turned off, the reasoning that the prompt has kept must not be trained on.
        if is_kept
            && !self.example.reply_mask.contains(&false)
            && ReplyStart::after(prompt, self.format, ReasoningMode::Optional) != ReplyStart::Closed
        {
            return Ok(replies);
        }

        // A greeting before the user's first message has no prompt to respond to.
        let first_question = history.iter().position(|one| one.role == ChatRole::User);
        for (at, message) in self.example.trained_replies() {
            if first_question.is_some_and(|first| first < at) {
                replies.push(EarlierReply {
                    prompt: self.render(history[..at].to_vec())?,
                    message: message.clone(),
                });
            }
        }
        Ok(replies)
    }
}

/// Applies the chat template to an example. The example's own system message takes precedence over
/// `system`.
fn render_chat(
    template: &ChatTemplate,
    example: &Example,
    mut turns: Vec<ChatMessage>,
    system: Option<&str>,
) -> Result<String, DataError> {
    let render = |turns: &[ChatMessage]| {
        let text = template.render_with(turns, &example.template_variables, true);
        text.map_err(|error| failed(example, error))
    };
    let has_own = turns[0].role == ChatRole::System;
    if !has_own && let Some(system) = system {
        turns.insert(0, ChatMessage::system(system));
    }
    let text = render(&turns);
    if turns[0].role != ChatRole::System {
        return text;
    }
    // Some templates reject a system message, and others silently drop it.
    let has_it = |text: &String| text.contains(turns[0].text().trim());
    let is_left_out = !text.as_ref().is_ok_and(has_it)
        && render(&turns[1..]).is_ok_and(|alone| text.as_ref().map_or(true, |t| *t == alone));
    if !is_left_out {
        return text;
    }
    if !has_own {
        return Err(DataError::NoSystemRole);
    }
    // The chat template doesn't support system messages, so merge the example's system message into
    // its first user message.
    let system = turns.remove(0);
    turns[0].content = Some(format!("{}\n\n{}", system.text(), turns[0].text()));
    render(&turns)
}

/// Returns the think tags of a model's chat template or vocabulary.
pub(crate) fn own_tags(model: &TextModel) -> Option<ThinkTags<'_>> {
    let in_template = model.tokenizer.reply_format().think_tags();
    in_template.or_else(|| tina_grammar::think_tokens(&model.tokenizer))
}
