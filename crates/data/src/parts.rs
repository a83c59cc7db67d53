//! What belongs to a question besides its own field: the text that it is about, the row's system message, the turns
//! before it. Pictures belong to it too, so a row that has some is refused.

use serde_json::Value;

use super::{
    ReaderVersion, RowFormat,
    conversation::{Conversation, history, turn},
    fields::{is_text, plain},
    rows::{Row, field, text},
};

/// Names of texts that a question is about. Letter case, spaces and `_` don't matter.
const CONTEXTS: &str = "\
    context passage paragraph article story background situation body document excerpt transcript dialogue \
    premise sentence1 question1 table schema sqlcontext email letter receipt review ticket";
/// SciQ's name, which earlier releases didn't ask.
const LATER_CONTEXT: &str = "support";
/// Names of the texts within an object that is a context.
const NESTED: &str = "contexts sentences paragraphs passage_text text";
/// Names of what stands above a text about which something is asked.
const TITLES: &str = "title subject headline";
/// Names of a row's own system message.
const SYSTEMS: &str = "system systemprompt systemmessage";
/// That of Gemini's API, which earlier releases didn't read.
const LATER_SYSTEM: &str = "systeminstruction";
/// Names of the turns before a question.
const HISTORIES: &str = "history chathistory";
/// What follows an `instruction`.
pub(super) const INPUT: &str = "input";
/// Names of what a model that reads text can't be shown, without a number or an `s` behind them.
const MEDIA: [&str; 6] = ["image", "picture", "photo", "imagepath", "video", "audio"];
/// Stands for a picture in a question's text.
const IMAGE_MARK: &str = "<image>";

/// Fewest words of a context or a system message. The same names are also used for numbers and labels.
const FEWEST_WORDS: usize = 2;

/// The fields of a source that belong to its questions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    /// Texts that stand before the question.
    pub contexts: Vec<String>,
    /// The text that stands behind an instruction.
    pub(super) input: Option<String>,
    system: Option<String>,
    history: Option<String>,
    /// Pictures, films and sounds.
    media: Vec<String>,
}

impl Parts {
    /// The parts that these rows have, and that the format doesn't use otherwise.
    pub fn of(sample: &[Row], names: &[String], format: &RowFormat) -> Self {
        let is_used = |name: &str| {
            let mut template = format.template.fields();
            format.question_field == name
                || format.answer_field == name
                || template.any(|field| field == name)
        };
        let has_words = |name: &String| {
            let texts = sample.iter().filter_map(|row| context(&*field(row, name)?));
            let mut lengths = texts.map(|text| text.split_whitespace().count());
            lengths.any(|words| words >= FEWEST_WORDS)
        };
        let free = || names.iter().filter(|name| !is_used(name));
        let has_question = format.template.has_question();
        let named = |known: &'static str| {
            free().filter(move |name| {
                let name = plain(name);
                let one = name.trim_end_matches('s');
                known.split(' ').any(|known| known == name || known == one)
            })
        };
        let is_current = format.version.is_current();
        let later = |known| named(known).filter(move |_| is_current);
        let input = named(INPUT).next();
        let input = input.filter(|_| is_instruction(&format.question_field));
        let titles = if is_text(&format.question_field) {
            TITLES
        } else {
            ""
        };
        let contexts = || {
            named(titles)
                .chain(named(CONTEXTS))
                .chain(later(LATER_CONTEXT))
                .filter(|name| has_words(name))
        };
        let has_turns = |name: &&String| {
            let mut values = sample.iter().filter_map(|row| row.get(*name));
            values.any(|value| history(value, format.version).is_some())
        };
        Self {
            contexts: match &format.context_fields {
                Some(named) => named.clone(),
                None => contexts().filter(|_| has_question).cloned().collect(),
            },
            input: input.filter(|_| has_question).cloned(),
            system: named(SYSTEMS)
                .cloned()
                .chain(later(LATER_SYSTEM).map(|name| format!("{name}.parts")))
                .find(has_words),
            history: named(HISTORIES).find(has_turns).cloned(),
            media: free().filter(|name| is_media(name)).cloned().collect(),
        }
    }

    /// All fields that are looked at.
    pub(super) fn fields(&self) -> impl Iterator<Item = &String> {
        let others = [&self.input, &self.system, &self.history];
        let others = others.into_iter().flatten();
        self.contexts.iter().chain(others).chain(&self.media)
    }

    /// The fields that questions are asked with.
    pub(super) fn asked(&self) -> Vec<String> {
        let asked = self.fields().filter(|name| !self.media.contains(name));
        asked.cloned().collect()
    }

    /// A row's question with all that belongs to it.
    /// A question with a picture is refused.
    pub(super) fn add_to(
        &self,
        mut conversation: Conversation,
        row: &Row,
        version: ReaderVersion,
    ) -> Result<Conversation, String> {
        let is_filled = |name: &&String| row.get(*name).is_some_and(is_media_file);
        let media = self.media.iter().find(is_filled).map(String::as_str);
        let question = conversation.question.trim();
        let has_mark = question.starts_with(IMAGE_MARK) || question.ends_with(IMAGE_MARK);
        if let Some(place) = media.or(has_mark.then_some(IMAGE_MARK)) {
            return Err(format!(
                "the problem has pictures, film or sound ({place}), and the model reads text alone"
            ));
        }
        let text_of = |name: &String| context(&*field(row, name)?);
        let contexts = self.contexts.iter().filter_map(text_of);
        // Some files have the whole prompt beside its parts.
        let contexts = contexts.filter(|text| !conversation.question.contains(text.trim()));
        let mut texts: Vec<String> = contexts.collect();
        texts.push(std::mem::take(&mut conversation.question));
        texts.extend(self.input.as_ref().and_then(text_of));
        conversation.question = texts.join("\n\n");
        let history = |name| history(row.get::<String>(name)?, version);
        let turns = self.history.as_ref().and_then(history);
        let first = conversation.earlier.first();
        let has_system = first.is_some_and(|turn| turn.role == "system");
        let at = usize::from(has_system);
        conversation
            .earlier
            .splice(at..at, turns.unwrap_or_default());
        if let Some(system) = self
            .system
            .as_ref()
            .and_then(text_of)
            .filter(|_| !has_system)
        {
            conversation.earlier.insert(0, turn("system", system));
        }
        Ok(conversation)
    }
}

/// True for the field of an instruction, which an input may follow.
pub(super) fn is_instruction(name: &str) -> bool {
    plain(name) == "instruction"
}

/// A text, or a list of texts with a line each; none where it is empty. Of an object its texts, behind their titles.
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
    let name = plain(name);
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit());
    MEDIA.contains(&name.strip_suffix('s').unwrap_or(name))
}

/// A file's name or content. A link is none: tables of products have them beside texts that can be asked alone.
fn is_media_file(value: &Value) -> bool {
    match value {
        Value::String(text) => !text.trim().is_empty() && !text.starts_with("http"),
        Value::Array(items) => items.iter().any(is_media_file),
        Value::Object(fields) => fields.values().any(is_media_file),
        _ => false,
    }
}
