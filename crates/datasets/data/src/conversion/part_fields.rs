//! Finds the fields that go into the prompt along with the question, by their names.

use super::parts::{Parts, context};
use crate::{
    RowFormat,
    formats::{
        conversation::history,
        field_names::{INPUT, is_instruction, is_text, normalize_name},
    },
    rows::{Row, field},
};

/// Names of context fields. Matching ignores case, spaces and underscores.
const CONTEXTS: &str = "\
    context passage paragraph article story background situation body document excerpt transcript dialogue \
    premise sentence1 question1 table schema sqlcontext email letter receipt review ticket";

/// SciQ's context field.
const MORE_CONTEXT: &str = "support";

/// Names of title fields, which are placed before an input document.
const TITLES: &str = "title subject headline";

/// Names of the field with a row's system message.
const SYSTEMS: &str = "system systemprompt systemmessage";

/// Gemini's system message field.
const MORE_SYSTEM: &str = "systeminstruction";

/// Names of the field with the chat history.
const HISTORIES: &str = "history chathistory";

/// Names of media fields. A trailing number or `s` is ignored when matching.
const MEDIA: [&str; 6] = ["image", "picture", "photo", "imagepath", "video", "audio"];

/// Minimum number of words for a field to count as a context passage or system message. Some
/// datasets use the same field names for numbers or class labels.
const MIN_WORDS: usize = 2;

impl Parts {
    /// Detects the context, input, history, system message and media fields from a sample of rows,
    /// ignoring fields that `format` already uses.
    pub fn detect(sample: &[Row], names: &[String], format: &RowFormat) -> Self {
        let mut unused = names.to_vec();
        unused.retain(|name| !is_used(name, format));

        let mut input = None;
        if format.template.has_question() && is_instruction(&format.question_field) {
            input = fields_named(&unused, INPUT).into_iter().next();
        }

        let mut systems = fields_named(&unused, SYSTEMS);
        if format.options.more_default_fields {
            for name in fields_named(&unused, MORE_SYSTEM) {
                systems.push(format!("{name}.parts"));
            }
        }

        let histories = fields_named(&unused, HISTORIES);
        Self {
            contexts: context_fields(sample, &unused, format),
            input,
            system: systems.into_iter().find(|name| has_words(sample, name)),
            history: histories
                .into_iter()
                .find(|name| has_turns(sample, name, format)),
            variables: format.parts.variables.clone(),
            media: unused.into_iter().filter(|name| is_media(name)).collect(),
        }
    }
}

fn context_fields(sample: &[Row], unused: &[String], format: &RowFormat) -> Vec<String> {
    if let Some(configured) = &format.context_fields {
        return configured.clone();
    }
    if !format.template.has_question() {
        return Vec::new();
    }

    // The empty name matches a column such as `#` or `s`, which a run may have in its prompts.
    let titles = if is_text(&format.question_field) {
        TITLES
    } else {
        ""
    };
    let mut contexts = fields_named(unused, titles);
    contexts.extend(fields_named(unused, CONTEXTS));
    if format.options.more_default_fields {
        contexts.extend(fields_named(unused, MORE_CONTEXT));
    }
    contexts.retain(|name| has_words(sample, name));
    contexts
}

/// Returns the names that are among the space-separated `known` ones, or are their plurals.
fn fields_named(names: &[String], known: &str) -> Vec<String> {
    let mut found = Vec::new();
    for name in names {
        let normalized = normalize_name(name);
        let singular = normalized.trim_end_matches('s');
        if known
            .split(' ')
            .any(|known| known == normalized || known == singular)
        {
            found.push(name.clone());
        }
    }
    found
}

fn is_used(name: &str, format: &RowFormat) -> bool {
    format.question_sources().iter().any(|field| field == name)
        || format.answer_field == name
        || format.reasoning_field.as_deref() == Some(name)
        || format.answer_fields.iter().any(|field| field == name)
        || format.template.fields().any(|field| field == name)
}

fn has_words(sample: &[Row], name: &str) -> bool {
    let mut texts = sample.iter().filter_map(|row| context(&*field(row, name)?));
    texts.any(|text| text.split_whitespace().count() >= MIN_WORDS)
}

fn has_turns(sample: &[Row], name: &str, format: &RowFormat) -> bool {
    let mut values = sample.iter().filter_map(|row| row.get(name));
    values.any(|value| history(value, format.options).is_some())
}

fn is_media(name: &str) -> bool {
    let name = normalize_name(name);
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit());
    MEDIA.contains(&name.strip_suffix('s').unwrap_or(name))
}
