//! Adds a row's context passages, system message and chat history to its question. Rows with
//! images, video or audio are rejected, because the model accepts only text.

use serde_json::Value;
use tina_model_files::{ChatMessage, ChatRole};

use super::{
    conversation::{Conversation, history},
    fields::{is_text, normalize_name},
    target::{input_text, tokens},
};
use crate::{
    RowFormat,
    rows::{Row, field, text},
};

/// Names of context fields. Matching ignores case, spaces and underscores.
const CONTEXTS: &str = "\
    context passage paragraph article story background situation body document excerpt transcript dialogue \
    premise sentence1 question1 table schema sqlcontext email letter receipt review ticket";
/// SciQ's context field.
const MORE_CONTEXT: &str = "support";
/// The keys under which a context passage's text is looked up, if the context field is a JSON
/// object.
const NESTED: &str = "contexts sentences paragraphs passage_text text";
/// Names of title fields, which are placed before an input document.
const TITLES: &str = "title subject headline";
/// Names of the field with a row's system message.
const SYSTEMS: &str = "system systemprompt systemmessage";
/// Gemini's system message field.
const MORE_SYSTEM: &str = "systeminstruction";
/// Names of the field with the chat history.
const HISTORIES: &str = "history chathistory";
/// The name of the `input` field of Alpaca-style datasets. Its text is appended to the row's
/// `instruction`.
pub(crate) const INPUT: &str = "input";
/// Names of media fields. A trailing number or `s` is ignored when matching.
const MEDIA: [&str; 6] = ["image", "picture", "photo", "imagepath", "video", "audio"];
/// The image placeholder of multimodal datasets.
const IMAGE_MARK: &str = "<image>";

/// Minimum number of words for a field to count as a context passage or system message. Some
/// datasets use the same field names for numbers or class labels.
const MIN_WORDS: usize = 2;

/// The fields of a source that are included in the prompt along with the question.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    /// Fields that are prepended to the question.
    pub contexts: Vec<String>,
    /// The field that is appended to an instruction.
    pub(crate) input: Option<String>,
    system: Option<String>,
    history: Option<String>,
    /// Fields with images, video or audio.
    media: Vec<String>,
}

impl Parts {
    /// Detects the context, input, history, system message and media fields from a sample of rows,
    /// ignoring fields that `format` already uses.
    pub fn detect(sample: &[Row], names: &[String], format: &RowFormat) -> Self {
        let is_used = |name: &str| {
            let mut template = format.template.fields();
            format.question_sources().iter().any(|field| field == name)
                || format.answer_field == name
                || format.reasoning_field.as_deref() == Some(name)
                || format.answer_fields.iter().any(|field| field == name)
                || template.any(|field| field == name)
        };
        let has_words = |name: &String| {
            let texts = sample.iter().filter_map(|row| context(&*field(row, name)?));
            let mut lengths = texts.map(|text| text.split_whitespace().count());
            lengths.any(|words| words >= MIN_WORDS)
        };
        let free = || names.iter().filter(|name| !is_used(name));
        let has_question = format.template.has_question();
        let named = |known: &'static str| {
            free().filter(move |name| {
                let name = normalize_name(name);
                let one = name.trim_end_matches('s');
                known.split(' ').any(|known| known == name || known == one)
            })
        };
        let has_more = format.options.more_default_fields;
        let more = |known| has_more.then(|| named(known)).into_iter().flatten();
        let input = if has_question && is_instruction(&format.question_field) {
            named(INPUT).next().cloned()
        } else {
            None
        };
        let titles = if is_text(&format.question_field) {
            TITLES
        } else {
            ""
        };
        let contexts = || {
            named(titles)
                .chain(named(CONTEXTS))
                .chain(more(MORE_CONTEXT))
                .filter(|name| has_words(name))
        };
        let has_turns = |name: &&String| {
            let mut values = sample.iter().filter_map(|row| row.get(*name));
            values.any(|value| history(value, format.options).is_some())
        };
        Self {
            contexts: match &format.context_fields {
                Some(named) => named.clone(),
                None if has_question => contexts().cloned().collect(),
                None => Vec::new(),
            },
            input,
            system: named(SYSTEMS)
                .cloned()
                .chain(more(MORE_SYSTEM).map(|name| format!("{name}.parts")))
                .find(has_words),
            history: named(HISTORIES).find(has_turns).cloned(),
            media: free().filter(|name| is_media(name)).cloned().collect(),
        }
    }

    /// Returns all fields that have to be read, including media fields.
    pub(crate) fn fields(&self) -> impl Iterator<Item = &String> {
        let others = [&self.input, &self.system, &self.history];
        let others = others.into_iter().flatten();
        self.contexts.iter().chain(others).chain(&self.media)
    }

    /// Returns the fields that are included in the prompt.
    pub(crate) fn prompt_fields(&self) -> Vec<String> {
        let asked = self.fields().filter(|name| !self.media.contains(name));
        asked.cloned().collect()
    }

    /// Adds the row's contexts, input, chat history and system message to the conversation. Fails
    /// if the row contains media.
    pub(crate) fn add_to(
        &self,
        mut conversation: Conversation,
        row: &Row,
        format: &RowFormat,
    ) -> Result<Conversation, String> {
        let is_filled = |name: &&String| row.get(*name).is_some_and(is_media_file);
        let media = self.media.iter().find(is_filled).map(String::as_str);
        let question = conversation.question.trim();
        let has_mark = question.starts_with(IMAGE_MARK) || question.ends_with(IMAGE_MARK);
        if let Some(place) = media.or(has_mark.then_some(IMAGE_MARK)) {
            return Err(format!(
                "the example has images, video or audio ({place}), but the model accepts only text"
            ));
        }
        let text_of = |name: &String| {
            let plain = || context(&*field(row, name)?);
            match format.task {
                None => plain(),
                Some(_) if tokens(row, name).is_some() => input_text(row, name),
                Some(_) => plain().or_else(|| input_text(row, name)),
            }
        };
        let contexts = self.contexts.iter().filter_map(text_of);
        // Some datasets already include the context in the question.
        let contexts = contexts.filter(|text| !conversation.question.contains(text.trim()));
        let mut texts: Vec<String> = contexts.collect();
        texts.push(std::mem::take(&mut conversation.question));
        texts.extend(self.input.as_ref().and_then(text_of));
        conversation.question = texts.join("\n\n");
        let history = |name| history(row.get::<String>(name)?, format.options);
        let turns = self.history.as_ref().and_then(history);
        let first = conversation.earlier.first();
        let has_system = first.is_some_and(|turn| turn.role == ChatRole::System);
        let at = usize::from(has_system);
        conversation
            .earlier
            .splice(at..at, turns.unwrap_or_default());
        if !has_system && let Some(system) = self.system.as_ref().and_then(text_of) {
            conversation.earlier.insert(0, ChatMessage::system(system));
        }
        Ok(conversation)
    }
}

/// Returns whether this is an Alpaca-style `instruction` field, which may come with an `input`.
pub(crate) fn is_instruction(name: &str) -> bool {
    normalize_name(name) == "instruction"
}

/// Converts a context value to text, or returns `None` if it is empty. List items go on separate
/// lines. For an object, each passage is prefixed with its title.
fn context(value: &Value) -> Option<String> {
    let text = match value {
        Value::Object(fields) => {
            let texts = NESTED.split(' ').find_map(|name| fields.get(name))?;
            match (fields.get("title").and_then(Value::as_array), texts) {
                (Some(titles), Value::Array(texts)) if titles.len() == texts.len() => {
                    let both =
                        |(title, text)| Some(format!("{}: {}", context(title)?, context(text)?));
                    let all: Option<Vec<String>> = titles.iter().zip(texts).map(both).collect();
                    all?.join("\n")
                }
                _ => context(texts)?,
            }
        }
        Value::Array(items) => {
            let items: Option<Vec<String>> = items.iter().map(context).collect();
            items?.join("\n")
        }
        value => text(value)?,
    };
    (!text.trim().is_empty()).then_some(text)
}

fn is_media(name: &str) -> bool {
    let name = normalize_name(name);
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit());
    MEDIA.contains(&name.strip_suffix('s').unwrap_or(name))
}

/// Returns whether the value is a media file's name or content. URLs don't count, because product
/// datasets often include image links although the text is sufficient without the image.
fn is_media_file(value: &Value) -> bool {
    match value {
        Value::String(text) => !text.trim().is_empty() && !text.starts_with("http"),
        Value::Array(items) => items.iter().any(is_media_file),
        Value::Object(fields) => fields.values().any(is_media_file),
        _ => false,
    }
}
