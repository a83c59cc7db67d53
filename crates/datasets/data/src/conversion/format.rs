//! Describes how rows are filtered and mapped to examples.

use std::{borrow::Cow, collections::BTreeSet};

use serde_json::Value;
use tina_config::Answers;
use tina_reward::{CommaStyle, task::TaskName};

use super::{
    choices::{ChoiceAnswer, Choices},
    column_types::ColumnTypes,
    marks::MARKS,
    padding::without_padding,
    parts::Parts,
    tools::{self, ToolList, ToolReader},
};
use crate::{
    Filter, PromptTemplate, ReaderOptions, Repairs, RowReward,
    formats::{
        conversation::{main_keys, raw_messages},
        field_names::IDS,
        reasoning::REASONING_KEYS,
    },
    rows::{Row, field},
};

/// The keys of a message that function calling reads.
const CALL_KEYS: [&str; 3] = ["tool_calls", "function_call", "tool_call_id"];

/// Selects the fields of a row, the templates that build the prompt from them, and the row filters.
/// A field may be a nested path, such as `extra.answer` or `choices.0`.
#[derive(Clone, Debug)]
pub struct RowFormat {
    pub question_field: String,
    /// The fields that form the question together. If there are any, they replace `question_field`.
    pub question_fields: Vec<String>,
    pub answer_field: String,
    /// The fields that form the target together. If there are any, they replace `answer_field`.
    pub answer_fields: Vec<String>,
    /// The field with the reasoning that leads to the answer.
    pub reasoning_field: Option<String>,
    /// Whether the rows are only evaluated, so that they needn't have `reasoning_field`.
    pub is_held_out: bool,
    /// The task that writes the target. Without one, the target is used as the row has it.
    pub task: Option<TaskName>,
    /// Whether the task may merge rows that have the same input.
    pub merges_rows: bool,
    /// Dataset fields with context, such as a passage, that is prepended to the question. If this
    /// is `None`, such fields are detected by their names.
    pub context_fields: Option<Vec<String>>,
    /// The field with each row's constraint for structured output, if there is one.
    pub constraint_field: Option<String>,
    /// The field with the tests whose function the question must name.
    pub signature_from: Option<String>,
    /// The reader for function-calling rows. Whether a source needs it is detected from its first
    /// rows.
    pub tools: Option<ToolReader>,
    /// The fields that go into the prompt along with the question, such as a passage or a system
    /// message. They are detected from the first rows.
    pub parts: Parts,
    pub options: &'static ReaderOptions,
    pub repairs: Repairs,
    /// Whether a chat template is applied. If so, questions that already contain chat markup are
    /// first parsed back into messages.
    pub is_chat: bool,
    /// Whether every row needs a reference answer, whatever rewards apply to it.
    pub needs_answer: bool,
    /// Whether the marks on replies take effect, if not exactly when `needs_answer` is set.
    pub is_for_sft: Option<bool>,
    /// Whether some row must have `answer_field`, although no single row needs it.
    pub needs_answer_field: bool,
    /// The rewards of this source. If there are any, one of them must apply to each row.
    pub rewards: Vec<RowReward>,
    /// How the reference answer identifies a choice, for multiple-choice datasets.
    pub choice_answer: Option<ChoiceAnswer>,
    /// Class names, indexed by the integer labels in the file. If this is empty, answers are used
    /// unchanged.
    pub label_names: Vec<String>,
    /// The template for the user message.
    pub template: PromptTemplate,
    /// The template for the reference answer that rewards receive. `{answer}` is the row's answer.
    pub answer_template: PromptTemplate,
    /// Whether a comma in a reference answer is a decimal or a thousands separator, detected from
    /// the first rows.
    pub comma: CommaStyle,
    /// A row is kept only if it passes all these filters.
    pub filter: Vec<Filter>,
    /// The config keys that `filter` comes from, unless that is `data.filter` alone.
    pub filter_keys: Option<&'static str>,
    /// If there are any of these filters, a row that passes them all is left to the held-out set.
    pub held_out_filter: Vec<Filter>,
    /// The field whose value is the [group](crate::Example::group) of a row.
    pub group_field: Option<String>,
    /// Whether some row must have `group_field`.
    pub needs_group_field: bool,
    /// The kind of reference answer that is accepted, such as plain numbers only. Rows with other
    /// answers are skipped.
    pub answers: Answers,
    /// Whether examples keep their whole row, which external reward programs need.
    pub keep_row: bool,
    /// The types that the cells of a table have in that row. They are detected from all rows.
    pub column_types: ColumnTypes,
    /// Whether the files give each nested object the keys of all others, as Parquet does.
    pub is_padded: bool,
    /// Whether rows are environment tasks, which are used unchanged and need no question or answer.
    pub is_task: bool,
    /// Whether rows hold token ids instead of a question.
    pub is_tokenized: bool,
}

impl Default for RowFormat {
    /// Returns a format that reads the fields `question` and `answer`, with templates that add no
    /// text.
    fn default() -> Self {
        Self {
            question_field: "question".to_owned(),
            question_fields: Vec::new(),
            answer_field: "answer".to_owned(),
            answer_fields: Vec::new(),
            reasoning_field: None,
            is_held_out: false,
            task: None,
            merges_rows: false,
            context_fields: None,
            constraint_field: None,
            signature_from: None,
            tools: None,
            parts: Parts::default(),
            options: &ReaderOptions::DEFAULT,
            repairs: Repairs::NONE,
            is_chat: true,
            needs_answer: true,
            is_for_sft: None,
            needs_answer_field: false,
            rewards: Vec::new(),
            choice_answer: None,
            label_names: Vec::new(),
            template: PromptTemplate::field("question"),
            answer_template: PromptTemplate::field("answer"),
            comma: CommaStyle::Unknown,
            filter: Vec::new(),
            filter_keys: None,
            held_out_filter: Vec::new(),
            group_field: None,
            needs_group_field: false,
            answers: Answers::Any,
            keep_row: false,
            column_types: ColumnTypes::default(),
            is_padded: false,
            is_task: false,
            is_tokenized: false,
        }
    }
}

impl RowFormat {
    /// Creates a format with these fields and this template, and no filters.
    pub fn new(question_field: &str, answer_field: &str, template: PromptTemplate) -> Self {
        Self {
            question_field: question_field.to_owned(),
            answer_field: answer_field.to_owned(),
            template,
            ..Self::default()
        }
    }

    /// Whether it is an error if this row has no reference answer.
    pub(crate) fn needs_answer_in(&self, row: &Row) -> bool {
        let mut rewards = self.rewards.iter();
        self.needs_answer || rewards.any(|reward| reward.needs_answer && reward.applies_to(row))
    }

    /// Returns a row without its padding. Function calling removes that itself, because it knows the schemas.
    pub(crate) fn content<'a>(&self, row: &'a Row) -> Cow<'a, Row> {
        if !self.is_padded || self.tools.is_some() {
            return Cow::Borrowed(row);
        }
        let content = |value: &Value| without_padding(value.clone(), &ToolList::default());
        Cow::Owned(
            row.iter()
                .map(|(name, value)| (name.clone(), content(value)))
                .collect(),
        )
    }

    /// Returns the fields that the question is read from.
    pub(crate) fn question_sources(&self) -> &[String] {
        match self.question_fields[..] {
            [] => std::slice::from_ref(&self.question_field),
            _ => &self.question_fields,
        }
    }

    /// Returns the fields that prompts, answers and filters use.
    fn used(&self) -> impl Iterator<Item = &str> {
        let templates = self.template.fields().chain(self.answer_template.fields());
        self.question_sources()
            .iter()
            .map(String::as_str)
            .chain([&*self.answer_field])
            .chain(self.answer_fields.iter().map(String::as_str))
            .chain(self.parts.fields().map(String::as_str))
            .chain(self.filter.iter().map(Filter::field))
            .chain(self.held_out_filter.iter().map(Filter::field))
            .chain(self.group_field.as_deref())
            .chain(self.reasoning_field.as_deref())
            .chain(self.constraint_field.as_deref())
            .chain(self.signature_from.as_deref())
            // In templates, `question` and `answer` are placeholders rather than field names.
            .chain(templates.filter(|name| !["question", "answer"].contains(name)))
    }

    /// Returns the fields that the config names explicitly, excluding the default names.
    pub(crate) fn named(&self) -> impl Iterator<Item = &str> {
        let contexts = self.context_fields.iter().flatten();
        let named = self.used().chain(contexts.map(String::as_str));
        named.filter(|name| !["question", "answer"].contains(name))
    }

    /// Returns the fields that have to be read. An empty list means all fields.
    pub(crate) fn wanted(&self) -> Vec<String> {
        if self.keep_row
            || self.signature_from.is_some()
            || self.is_tokenized
            || self.choice_answer.is_some()
            || self.tools.is_some()
        {
            return Vec::new();
        }
        let wanted = IDS.into_iter().chain(self.used());
        wanted.map(str::to_owned).collect()
    }

    /// Returns the fields of rows and messages that are used in neither the prompt nor the reference answer.
    pub(crate) fn unused_fields(&self, sample: &[Row], names: &[String]) -> Vec<String> {
        let are_in_prompt = self.choice_answer.is_some() && self.template.has_question();
        let choices = if are_in_prompt {
            sample
                .iter()
                .find_map(|row| Choices::find(row, self.options))
        } else {
            None
        };
        let mut used: Vec<&str> = self.used().collect();
        if self.tools.is_some() {
            let fields = [&*self.question_field, &*self.answer_field];
            used.extend(
                sample
                    .iter()
                    .flat_map(|row| tools::used_fields(row, fields)),
            );
        }
        used.sort_unstable();
        used.dedup();
        let is_used = |name: &String| {
            let within = |path: &&str| *path == name || path.split('.').next() == Some(name);
            used.iter().any(within)
                || IDS.contains(&name.as_str())
                || choices
                    .as_ref()
                    .is_some_and(|own| own.fields.contains(name))
        };
        let mut unused = Vec::from_iter(names.iter().filter(|name| !is_used(name)).cloned());
        for name in &used {
            let values = sample.iter().filter_map(|row| field(row, name));
            let keys = BTreeSet::from_iter(values.flat_map(|value| unused_message_keys(&value)));
            unused.extend(keys.iter().map(|key| format!("{name}.*.{key}")));
        }
        unused
    }
}

fn unused_message_keys(conversation: &Value) -> Vec<String> {
    let known = [&MARKS[..], &REASONING_KEYS, &CALL_KEYS].concat();
    let mut unused = Vec::new();
    for message in raw_messages(conversation).unwrap_or_default().iter() {
        let main = main_keys(message);
        for (key, value) in message.as_object().into_iter().flatten() {
            if !value.is_null() && !main.contains(&Some(key)) && !known.contains(&&**key) {
                unused.push(key.clone());
            }
        }
    }
    unused
}
