//! Puts `teacher.system_prompt` into the prompts that the policy has seen (context distillation).
//!
//! A run stores its prompts only as they were rendered, and an environment writes its own. So this works on
//! the rendered text, with the places that the chat template gives a system message.

use serde_json::{Map, Value, json};
use tina_config::RunConfig;
use tina_model_files::{ChatMessage, ChatTemplate, ModelError, TextModel, Tokenizer};

use crate::{
    Prompt, PromptTemplate, RowFormat,
    conversion::{
        example::placeholder_text,
        teacher_template::{TeacherPromptError, system_template},
    },
    rows::field,
};

/// Rendering these as messages reveals the text that the chat template puts around them.
const SYSTEM: &str = "@system@";
const USER: &str = "@user@";

/// Converts the policy's prompts to the teacher's.
#[derive(Clone, Debug)]
pub struct TeacherPrompts {
    system: PromptTemplate,
    question_field: String,
    tokenizer: Tokenizer,
    /// The text before the user's message in a prompt without a system message of its own.
    usual_start: String,
    before_system: String,
    /// The text between the system message and the user's.
    after_system: String,
    /// Some templates announce tools before the system message.
    before_system_with_tools: Option<String>,
}

impl TeacherPrompts {
    /// Returns `None` without `teacher.system_prompt`. `model` must have the run's chat template.
    pub fn new(config: &RunConfig, model: &TextModel) -> Result<Option<Self>, TeacherPromptError> {
        let Some(system) = system_template(config)? else {
            return Ok(None);
        };
        let chat = model.chat.as_ref();
        let chat = chat.ok_or(TeacherPromptError::NoChatTemplate)?;

        let usual_start = text_before_user(chat, config.data.system_prompt.as_deref())?;
        let with_system = text_before_user(chat, Some(SYSTEM)).unwrap_or_default();
        let (before, after) = with_system
            .split_once(SYSTEM)
            .ok_or(TeacherPromptError::NoSystemRole)?;
        Ok(Some(Self {
            system,
            question_field: config.data.question_field.clone(),
            tokenizer: model.tokenizer.clone(),
            usual_start,
            before_system: before.to_owned(),
            after_system: after.to_owned(),
            before_system_with_tools: text_before_system_with_tools(chat),
        }))
    }

    /// Returns the text with which the prompts of an environment begin, unless it sends a system message.
    pub fn usual_start(&self) -> &str {
        &self.usual_start
    }

    /// Returns the teacher's version of `rendered`, which is the prompt of `example` or of one of its
    /// episodes. The run's system message is replaced, and any other one stays, after the teacher's.
    pub fn text(&self, example: &Prompt, rendered: &str) -> Result<String, TeacherPromptError> {
        let system = self.system_message(example)?;
        let mut starts = (self.before_system_with_tools.iter()).chain([&self.before_system]);
        let own_start = starts.find(|start| rendered.starts_with(*start));

        // Llama 2's system message is part of the first user turn, so its prompts all have the usual start.
        if let Some(rest) = rendered.strip_prefix(&self.usual_start)
            && own_start.is_none_or(|start| start.len() <= self.usual_start.len())
        {
            let (before, after) = (&self.before_system, &self.after_system);
            return Ok(format!("{before}{system}{after}{rest}"));
        }
        let Some(start) = own_start else {
            let id = example.id.clone();
            return Err(TeacherPromptError::NoPlace { id });
        };
        Ok(format!("{start}{system}\n\n{}", &rendered[start.len()..]))
    }

    /// Returns the teacher's prompt for an example of the dataset.
    pub fn tokens(&self, example: &Prompt) -> Result<Vec<u32>, TeacherPromptError> {
        Ok(self.tokenizer.encode(&self.text(example, &example.text)?)?)
    }

    /// Returns the teacher's prompt for a conversation in an episode of `task`, which begins with `prompt`.
    pub fn tokens_in_episode(
        &self,
        task: &Prompt,
        prompt: &[u32],
    ) -> Result<Vec<u32>, TeacherPromptError> {
        let rendered = self.tokenizer.decode(prompt, false)?;
        Ok(self.tokenizer.encode(&self.text(task, &rendered)?)?)
    }

    fn system_message(&self, example: &Prompt) -> Result<String, TeacherPromptError> {
        let row = example.row.as_deref().unwrap_or("{}");
        let row: Map<String, Value> = serde_json::from_str(row).unwrap_or_default();
        let reference = example.reference.each()[0].text();
        let format = RowFormat::default();

        let filled = self.system.fill(|name| {
            let value = match name {
                "answer" if !reference.is_empty() => return Some(reference.to_owned()),
                "question" => field(&row, &self.question_field).or_else(|| field(&row, name))?,
                _ => field(&row, name)?,
            };
            let text = message_texts(&value).or_else(|| placeholder_text(&value, &format))?;
            (!text.trim().is_empty()).then_some(text)
        });
        filled.map_err(|unfilled| TeacherPromptError::MissingField {
            id: example.id.clone(),
            field: unfilled.field,
        })
    }
}

/// Joins the contents of a list of messages, in which datasets often keep a worked solution.
fn message_texts(value: &Value) -> Option<String> {
    let contents = value.as_array()?.iter().map(|one| one["content"].as_str());
    Some(contents.collect::<Option<Vec<_>>>()?.join("\n\n"))
}

fn text_before_user(chat: &ChatTemplate, system: Option<&str>) -> Result<String, ModelError> {
    let mut turns = Vec::from_iter(system.map(ChatMessage::system));
    turns.push(ChatMessage::user(USER));
    let mut text = chat.render(&turns, true)?;
    text.truncate(text.find(USER).unwrap_or(text.len()));
    Ok(text)
}

fn text_before_system_with_tools(chat: &ChatTemplate) -> Option<String> {
    let messages = [
        json!({"role": "system", "content": SYSTEM}),
        json!({"role": "user", "content": USER}),
    ];
    let parameters = json!({"type": "object", "properties": {}});
    let function = json!({"name": "f", "description": "", "parameters": parameters});
    let tools = json!([{"type": "function", "function": function}]);
    let arguments = Map::from_iter([("tools".to_owned(), tools)]);
    let text = chat.render_json(&messages, &arguments, true).ok()?;
    Some(text.split_once(SYSTEM)?.0.to_owned())
}

#[cfg(test)]
mod tests;
