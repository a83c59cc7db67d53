//! Turns a problem into the tokens that the model sees: chat template first, then the tokenizer.

use std::{
    error::Error,
    fs::File,
    io::Read as _,
    sync::{Arc, Mutex, PoisonError},
};

use serde_json::Map;
use tina_chat::{
    Renderer, ToolCallGrammar, ToolCallGrammarError, ToolDescription::Signatures,
    template_with_tools,
};
use tina_grammar::Grammar;
use tina_model_files::{ChatMessage, ChatTemplate, ModelError, TextModel, WordEncoder};

use super::{
    DataError, Example, Prompt,
    conversation::turn,
    tools::{ToolChat, ToolList},
    utf8,
};
use tina_config::RunConfig;

/// The time that chat templates see: midnight of 26 July 2024, UTC, the date that Llama 3's
/// template falls back to. A run that is resumed on another day must render the same prompts.
const TEMPLATE_TIME: u64 = 1_721_952_000;

/// A text with more bytes for each token that a prompt may have is looked at before it is made a prompt.
const BYTES_PER_TOKEN: usize = 32;

/// Makes prompts for one model.
#[derive(Debug)]
pub struct PromptRenderer<'a> {
    model: &'a TextModel,
    /// Prompts share most of their words, and all of their template's.
    words: WordEncoder<'a>,
    /// For the functions of the last problem that had any: most problems have the same.
    last_tools: Mutex<Option<Arc<ToolRenderer<'a>>>>,
    /// Calls are held to the schemas of their functions.
    tool_schemas: bool,
    /// Problems are tasks of an environment: the model is never asked them as they stand.
    are_tasks: bool,
}

/// What writes the prompts of problems with the same functions.
#[derive(Debug)]
struct ToolRenderer<'a> {
    tools: Arc<ToolList>,
    renderer: Renderer<'a>,
    /// The form of completions; empty: any text.
    grammar: String,
}

/// The chat template that a run asks through: the config's, else the model's, told what the config has
/// for it; none where `data.chat` is false.
fn chat_template(config: &RunConfig, model: &TextModel) -> Result<Option<ChatTemplate>, DataError> {
    if !config.data.chat {
        return Ok(None);
    }
    let mut template = match &config.data.chat_template {
        Some(path) => {
            let read = || -> Result<_, Box<dyn Error + Send + Sync>> {
                let mut text = String::new();
                File::open(path).and_then(utf8)?.read_to_string(&mut text)?;
                Ok(ChatTemplate::new(&text, &model.special_tokens)?)
            };
            read().map_err(|source| DataError::ChatTemplate {
                path: path.into(),
                source,
            })?
        }
        None => model.chat.clone().ok_or_else(|| {
            let message = "the model has no chat template; set data.chat_template to a file, or data.chat = false to \
                           ask with the bare text of data.prompt_template";
            DataError::Other(message.to_owned())
        })?,
    };
    if config.data.tool_signatures
        && let Some(text) = template_with_tools(&template, &model.tokenizer, Signatures)
    {
        let compiled = ChatTemplate::new(&text, &model.special_tokens);
        let failed =
            |error: ModelError| DataError::source("data.tool_signatures", error.to_string());
        template = compiled.map_err(failed)?;
    }
    let arguments = &config.data.chat_template_kwargs.0;
    Ok(Some(template.at(TEMPLATE_TIME).with_arguments(arguments)))
}

impl<'a> PromptRenderer<'a> {
    /// Asks the model as the config says. From here on the model has the chat template that the config
    /// asks through (its own file, or the model's, or none), and what ends a turn in it ends a completion.
    pub fn new(config: &RunConfig, model: &'a mut TextModel) -> Result<Self, DataError> {
        model.set_chat(chat_template(config, model)?);
        let model: &'a TextModel = model;
        Ok(Self {
            words: WordEncoder::new(&model.tokenizer),
            model,
            last_tools: Mutex::default(),
            tool_schemas: config.sampling.tool_schemas,
            are_tasks: config.has_environment(),
        })
    }

    /// The prompt of a problem that is asked with this system message, if any.
    pub fn render_as(&self, example: &Example, system: Option<&str>) -> Result<Prompt, DataError> {
        let mut grammar = example.grammar.clone();
        let (text, tokens) = match &self.model.chat {
            Some(template) if !self.are_tasks => {
                let text = match &example.tool_chat {
                    Some(chat) => {
                        let tools = self.tools(template, chat);
                        let tools = tools.map_err(|error| failed(example, error))?;
                        grammar.clone_from(&tools.grammar);
                        let system = system.map(str::to_owned);
                        let text = tools.renderer.conversation(chat.messages.clone(), system);
                        text.map_err(|error| failed(example, error))
                    }
                    None => render_chat(template, example, system),
                };
                let text = text?;
                let tokens = self.words.encode(&text);
                (text, tokens)
            }
            _ => {
                let earlier = example.earlier.iter().map(|turn| turn.content.as_str());
                let turns: Vec<&str> = earlier.chain([example.prompt.as_str()]).collect();
                let text = turns.join("\n\n");
                let tokens = self.model.tokenizer.encode_document(&text);
                (text, tokens)
            }
        };
        Ok(Prompt {
            id: example.id.clone(),
            text,
            tokens: tokens.map_err(|error| failed(example, error))?,
            reference: example.answer.clone(),
            grammar,
            row: example.row.clone(),
        })
    }

    /// What writes a conversation in which functions can be called, as `tina serve` does.
    fn tools(
        &self,
        template: &'a ChatTemplate,
        chat: &ToolChat,
    ) -> Result<Arc<ToolRenderer<'a>>, ToolCallGrammarError> {
        let mut last = self
            .last_tools
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = last
            .as_ref()
            .filter(|known| Arc::ptr_eq(&known.tools, &chat.tools))
        {
            return Ok(known.clone());
        }
        let functions = chat.tools.functions();
        let renderer = Renderer::new(template, &self.model.tokenizer, functions, Map::new());
        let grammar = match self.tool_schemas && !functions.is_empty() {
            true => {
                let grammar = ToolCallGrammar::new(&renderer, self.model)?;
                Some(grammar.text_or_calls(&functions.iter().collect::<Vec<_>>())?)
            }
            false => None,
        };
        let tools = Arc::new(ToolRenderer {
            tools: chat.tools.clone(),
            renderer,
            grammar: Grammar::to_wire(grammar),
        });
        Ok(last.insert(tools).clone())
    }

    /// Whether a text alone has more tokens than these, by a part of it that is long enough to tell.
    pub(super) fn is_beyond(&self, text: &str, tokens: usize) -> bool {
        text.len() / BYTES_PER_TOKEN > tokens
            && self.model.tokenizer.tokens_beyond(text, tokens).is_some()
    }

    /// The most tokens that the model takes.
    pub(super) fn context(&self) -> usize {
        self.model.config.max_positions
    }

    /// What of the model decides what prompts are, besides the config.
    pub(super) fn identity(&self) -> String {
        let TextModel {
            chat,
            special_tokens,
            tokenizer,
            ..
        } = self.model;
        let chat = chat.as_ref().map(ChatTemplate::text);
        let tokenizer = tokenizer.to_json().unwrap_or_default();
        format!("{chat:?}{special_tokens:?}{}{tokenizer}", self.context())
    }
}

fn failed(example: &Example, error: impl Error + Send + Sync + 'static) -> DataError {
    DataError::Render {
        id: example.id.clone(),
        source: Box::new(error),
    }
}

/// The text of a conversation that ends with the problem's prompt. Its own system message goes before `system`.
fn render_chat(
    template: &ChatTemplate,
    example: &Example,
    system: Option<&str>,
) -> Result<String, DataError> {
    let render = |turns: &[ChatMessage]| {
        let text = template.render(turns, true);
        text.map_err(|error| failed(example, error))
    };
    let mut turns = example.earlier.clone();
    turns.push(turn("user", &example.prompt));
    let has_own = turns[0].role == "system";
    if let Some(system) = system.filter(|_| !has_own) {
        turns.insert(0, turn("system", system));
    }
    let text = render(&turns);
    if turns[0].role != "system" {
        return text;
    }
    // Some templates refuse a system message, others leave it out.
    let has_it = |text: &String| text.contains(turns[0].content.trim());
    let is_left_out = !text.as_ref().is_ok_and(has_it)
        && render(&turns[1..]).is_ok_and(|alone| text.as_ref().map_or(true, |t| *t == alone));
    match (is_left_out, has_own) {
        (false, _) => text,
        (true, false) => Err(DataError::NoSystemRole),
        // A conversation's own is then said with its first turn.
        (true, true) => {
            let system = turns.remove(0).content;
            turns[0].content = format!("{system}\n\n{}", turns[0].content);
            render(&turns)
        }
    }
}
