//! Finds the defaults of `data.question_field` and `data.answer_field` in a sample of rows.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap, HashSet},
};

use serde_json::Value;

use super::{
    decisions::{self, DECISION},
    tools,
};
use crate::{
    Choices, ReaderOptions, RowFormat,
    formats::{
        conversation::{Conversation, last_answer},
        field_names::{
            ANSWERS, INPUT, MORE_ANSWERS, MORE_QUESTIONS, QUESTIONS, TEXTS, VAGUE_ANSWERS,
            is_instruction, normalize_name,
        },
    },
    rows::{Row, answers_as, field, text},
};

/// Minimum number of words that a field needs to be treated as an input document, such as an email
/// or a review.
const TEXT_WORDS: usize = 3;

/// The fields detected in a source's rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    /// All field names, in order of first appearance.
    pub names: Vec<String>,
    /// The field that holds the question or the conversation, if one was detected.
    pub question: Option<String>,
    /// The field that holds the reference answer. If this is the conversation's field, the answer
    /// is its last assistant message.
    pub answer: Option<String>,
    /// The field with the real reference answer, in datasets where the field detected as `answer`
    /// holds something else: multiple-choice options or an annotator's
    /// accept/reject decision.
    pub chosen: Option<String>,
    /// The class names of each field that stores labels as integers.
    pub labels: BTreeMap<String, Vec<String>>,
    /// The class names of each field that stores lists of such labels.
    pub list_labels: BTreeMap<String, Vec<String>>,
    /// The rows after the sample that are the first to have some field, or some kind of value in it.
    rare_rows: Vec<Row>,
}

impl Fields {
    /// Detects the fields from a sample of rows.
    pub fn from_rows(rows: &[Row]) -> Self {
        Self::from_rows_as(rows, &ReaderOptions::DEFAULT)
    }

    /// Like [`Fields::from_rows`], but with the given options.
    pub fn from_rows_as(rows: &[Row], options: &'static ReaderOptions) -> Self {
        let mut seen = HashSet::new();
        let names = rows.iter().flat_map(Row::keys);
        let names = Vec::from_iter(names.filter(|name| seen.insert(*name)).cloned());

        // Of two names that are spelled alike, the first one stays in the map.
        let spellings = names
            .iter()
            .rev()
            .map(|name| (normalize_name(name), &**name));
        let search = FieldSearch {
            rows,
            spellings: spellings.collect(),
            options,
        };
        let mut question = search.question();
        let mut answer = search.answer(question.as_deref());
        let chosen = search.chosen(question.as_deref(), answer.as_deref());

        let is_unclear = question.is_none() || answer.is_none() || tools::are_described(rows);
        if options.tool_calls
            && is_unclear
            && let Some([conversation, calls]) = tools::fields(rows)
        {
            question = Some(conversation);
            answer = Some(calls);
        }

        Self {
            names,
            question,
            answer,
            chosen,
            ..Self::default()
        }
    }

    /// Adds the fields of later rows. Those don't replace a question or an answer that the sample has.
    pub(crate) fn add_rare_rows(&mut self, rare: Vec<Row>, sample: &[Row], format: &RowFormat) {
        self.rare_rows = rare;
        let all = Self::from_rows_as(&self.with_rare_rows(sample), format.options);
        self.names = all.names;
        self.question = self.question.take().or(all.question);
        self.answer = self.answer.take().or(all.answer);
    }

    /// Returns a row of each kind that the source has.
    pub(crate) fn with_rare_rows<'a>(&self, sample: &'a [Row]) -> Cow<'a, [Row]> {
        if self.rare_rows.is_empty() {
            return sample.into();
        }
        [sample, &self.rare_rows].concat().into()
    }

    /// Returns whether the dataset has a field named `path`. For a nested path such as
    /// `extra.answer`, having the top-level field `extra` is enough.
    pub(crate) fn has(&self, path: &str) -> bool {
        let first = path.split('.').next().unwrap_or(path);
        self.names.iter().any(|own| own == path || own == first)
    }

    /// Replaces the default question and answer fields in `format` with the detected ones, if the
    /// source lacks the default fields.
    pub(crate) fn complete(&self, format: &mut RowFormat, sample: &[Row]) {
        let has_parts = format.options.context_fields;
        let lacks = |name: &str, found: &Option<String>| {
            let within = found.as_ref().and_then(|found| found.strip_prefix(name));
            let is_nested = within.is_some_and(|rest| rest.starts_with('.'));
            is_nested && has_parts || !sample.iter().any(|row| row.contains_key(name))
        };
        let default = RowFormat::default();
        let field = &format.question_field;
        if format.question_fields.is_empty()
            && *field == default.question_field
            && lacks(field, &self.question)
        {
            let found = self.question.clone();
            format.question_field = found.unwrap_or(default.question_field);
            format.parts.input = if is_instruction(&format.question_field) {
                self.names
                    .iter()
                    .find(|name| normalize_name(name) == INPUT)
                    .cloned()
            } else {
                None
            };
        }
        let field = &format.answer_field;
        if format.answer_fields.is_empty()
            && *field == default.answer_field
            && lacks(field, &self.answer)
        {
            let chosen = if has_parts { self.chosen.clone() } else { None };
            let found = chosen.or_else(|| self.answer.clone());
            format.answer_field = found.unwrap_or(default.answer_field);
        }
    }
}

/// Looks for fields with the usual names and fitting values in a sample of rows.
struct FieldSearch<'a> {
    rows: &'a [Row],
    /// The dataset's names by their normalized form.
    spellings: HashMap<String, &'a str>,
    options: &'a ReaderOptions,
}

impl FieldSearch<'_> {
    fn question(&self) -> Option<String> {
        if let Some(name) = self.find(QUESTIONS, None, is_question_value) {
            return Some(name);
        }
        if let Some(name) = self.find(TEXTS, None, |value, _| is_document(value)) {
            return Some(name);
        }
        if !self.options.more_default_fields {
            return None;
        }
        self.find(MORE_QUESTIONS, None, is_question_value)
    }

    fn answer(&self, question: Option<&str>) -> Option<String> {
        if let Some(name) = self.find(ANSWERS, question, is_answer_value) {
            return Some(name);
        }
        if let Some(name) = question
            && self.any_value(name, ends_with_reply)
        {
            return Some(name.to_owned());
        }
        self.label(question)
    }

    fn label(&self, question: Option<&str>) -> Option<String> {
        let found = self.find(VAGUE_ANSWERS, question, is_answer_value);
        if found.is_some() || !self.options.more_default_fields {
            return found;
        }
        self.find(MORE_ANSWERS, question, is_answer_value)
    }

    /// Finds the field for [`Fields::chosen`].
    fn chosen(&self, question: Option<&str>, answer: Option<&str>) -> Option<String> {
        let answer = answer?;
        if answer == DECISION && decisions::are_in(self.rows) {
            let label = self.label(question)?;
            return decisions::has_labels(self.rows, &label).then_some(label);
        }

        // A list named `answers` holds multiple-choice options, rather than reference answers, if
        // another field identifies one item as correct.
        if normalize_name(answer) != "answers" {
            return None;
        }
        let name = self.find(VAGUE_ANSWERS, question, is_answer_value)?;
        let names_choice = Choices::named_by_as(self.rows, &name, self.options).is_some();
        names_choice.then_some(name)
    }

    /// Returns the first of the space-separated `candidates` that has a fitting value in some row, as
    /// the dataset spells it.
    fn find(&self, candidates: &str, excluded: Option<&str>, fits: ValueTest) -> Option<String> {
        for candidate in candidates.split(' ') {
            let spelled = self.spellings.get(&normalize_name(candidate));
            let name = spelled.copied().unwrap_or(candidate);
            if excluded != Some(name) && self.any_value(name, fits) {
                return Some(name.to_owned());
            }
        }
        None
    }

    fn any_value(&self, name: &str, fits: ValueTest) -> bool {
        let mut values = self.rows.iter().filter_map(|row| field(row, name));
        values.any(|value| fits(&value, self.options))
    }
}

type ValueTest = fn(&Value, &ReaderOptions) -> bool;

fn is_question_value(value: &Value, options: &ReaderOptions) -> bool {
    text(value).is_some_and(|text| !text.trim().is_empty())
        || Conversation::read(value, options).is_some()
}

fn is_document(value: &Value) -> bool {
    text(value).is_some_and(|text| text.split_whitespace().count() >= TEXT_WORDS)
}

fn is_answer_value(value: &Value, options: &ReaderOptions) -> bool {
    answers_as(value, options).is_some()
}

fn ends_with_reply(value: &Value, options: &ReaderOptions) -> bool {
    last_answer(value, options).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(row: &str) -> (Option<String>, Option<String>) {
        let row = serde_json::from_str(row).unwrap();
        let fields = Fields::from_rows(&[Row::new(), row]);
        (fields.question, fields.answer)
    }

    #[test]
    fn the_fields_are_found_by_the_names_that_people_give_them() {
        for (row, question, answer) in [
            (
                r#"{"answer": "2", "question": "1 + 1?"}"#,
                "question",
                "answer",
            ),
            (
                r#"{"Question ": "1 + 1?", "Final Answer": 2}"#,
                "Question ",
                "Final Answer",
            ),
            (
                r#"{"problem": "?", "solution": "so 2", "answer": "2"}"#,
                "problem",
                "answer",
            ),
            (
                r#"{"problem": "?", "solution": "so 2", "answer": null}"#,
                "problem",
                "solution",
            ),
            (
                r#"{"instruction": "Add.", "input": "1 1", "output": "2"}"#,
                "instruction",
                "output",
            ),
            (r#"{"input": "?", "target": 2}"#, "input", "target"),
            (r#"{"text": "?", "label": true}"#, "text", "label"),
            (
                r#"{"email": "a@b.de", "Message": "Where is it?", "department": "Sales"}"#,
                "Message",
                "department",
            ),
            (
                r#"{"question": "?", "answers": {"text": ["a", "b"], "answer_start": [1, 2]}}"#,
                "question",
                "answers.text",
            ),
            (
                r#"{"prompt": [{"role": "user", "content": "?"}],
                    "reward_model": {"style": "rule", "ground_truth": "2"}}"#,
                "prompt",
                "reward_model.ground_truth",
            ),
            (
                r#"{"label": "sums", "messages": [{"role": "user", "content": "?"},
                    {"role": "assistant", "content": "2"}]}"#,
                "messages",
                "messages",
            ),
        ] {
            let expected = (Some(question.to_owned()), Some(answer.to_owned()));
            assert_eq!(found(row), expected, "{row}");
        }
        assert_eq!(found(r#"{"frage": "?", "antwort": 2}"#), (None, None));
    }
}
