//! Adds a row's context passages, system message and chat history to its question. Rows with
//! images, video or audio are rejected, because the model accepts only text.

use serde_json::Value;
use tina_model_files::{ChatMessage, ChatRole};

use super::{
    cells::{parsed, prompt_text, tokens},
    error::ExampleError,
};
use crate::{
    RowFormat,
    formats::conversation::{Conversation, history},
    rows::{Row, field, text},
};

/// The keys under which a context passage's text is looked up, if the context field is a JSON
/// object.
const NESTED: &str = "contexts sentences paragraphs passage_text text";
/// The image placeholder of multimodal datasets.
const IMAGE_MARK: &str = "<image>";
/// verl's field for the only template variable that it reads from a row.
const THINKING: &str = "enable_thinking";
pub(super) const VARIABLE_FIELDS: [&str; 2] = [THINKING, "chat_template_kwargs"];

/// The fields of a source that are included in the prompt along with the question.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    /// Fields that are prepended to the question.
    pub contexts: Vec<String>,
    /// The field that is appended to an instruction.
    pub(crate) input: Option<String>,
    pub(super) system: Option<String>,
    pub history: Option<String>,
    /// Fields with the row's own variables for the chat template.
    pub(super) variables: Vec<String>,
    /// Fields with images, video or audio.
    pub(super) media: Vec<String>,
}

impl Parts {
    /// Returns all fields that have to be read, including media fields.
    pub(crate) fn fields(&self) -> impl Iterator<Item = &String> {
        let others = [&self.input, &self.system, &self.history];
        let others = others.into_iter().flatten();
        let last = self.variables.iter().chain(&self.media);
        self.contexts.iter().chain(others).chain(last)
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
    ) -> Result<Conversation, ExampleError> {
        if let Some(place) = self.find_media(row, &conversation.question) {
            return Err(ExampleError::Media {
                place: place.to_owned(),
            });
        }

        let mut texts = Vec::new();
        for name in &self.contexts {
            // Some datasets already include the context in the question.
            if let Some(text) = field_text(row, name, format)
                && !conversation.question.contains(text.trim())
            {
                texts.push(text);
            }
        }
        texts.push(conversation.question);
        if let Some(name) = &self.input {
            texts.extend(field_text(row, name, format));
        }
        conversation.question = texts.join("\n\n");

        let first = conversation.earlier.first();
        let has_system = first.is_some_and(|turn| turn.role == ChatRole::System);
        if let Some(name) = &self.history
            && let Some(value) = row.get(name)
            && let Some(turns) = history(value, format.options)
        {
            let at = usize::from(has_system);
            conversation.earlier.splice(at..at, turns);
        }
        if !has_system
            && let Some(name) = &self.system
            && let Some(system) = field_text(row, name, format)
        {
            conversation.earlier.insert(0, ChatMessage::system(system));
        }
        Ok(conversation)
    }

    /// Returns the row's own variables for the chat template. A table has them as text, or as null.
    pub(super) fn template_variables(&self, row: &Row) -> Result<Row, ExampleError> {
        let mut variables = Row::new();
        for name in &self.variables {
            let value = parsed(row.get(name).cloned().unwrap_or_default());
            let switch = text(&value).and_then(|text| text.to_lowercase().parse::<bool>().ok());
            match (value, switch) {
                (value, _) if value.is_null() || value == "" => {}
                (_, Some(on)) if name == THINKING => variables.extend([(name.clone(), on.into())]),
                (Value::Object(own), _) if name != THINKING => variables.extend(own),
                (value, _) => {
                    return Err(ExampleError::Variables {
                        name: name.clone(),
                        wanted: if name == THINKING {
                            "true or false"
                        } else {
                            "an object"
                        },
                        value: Box::new(value),
                    });
                }
            }
        }
        variables.retain(|_, value| !value.is_null());
        Ok(variables)
    }

    /// Returns the field or the placeholder that shows that a row has media.
    fn find_media(&self, row: &Row, question: &str) -> Option<&str> {
        for name in &self.media {
            if row.get(name).is_some_and(is_media_file) {
                return Some(name);
            }
        }

        let question = question.trim();
        let has_mark = question.starts_with(IMAGE_MARK) || question.ends_with(IMAGE_MARK);
        has_mark.then_some(IMAGE_MARK)
    }
}

/// Returns a field as text for the prompt. A task also accepts lists of tokens, and structures.
fn field_text(row: &Row, name: &str, format: &RowFormat) -> Option<String> {
    if format.task.is_some() && tokens(row, name).is_some() {
        return prompt_text(row, name, format);
    }
    let plain = context(&*field(row, name)?);
    if format.task.is_some() && plain.is_none() {
        return prompt_text(row, name, format);
    }
    plain
}

/// Converts a context value to text, or returns `None` if it is empty. List items go on separate
/// lines. For an object, each passage is prefixed with its title.
pub(super) fn context(value: &Value) -> Option<String> {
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
