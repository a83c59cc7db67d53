//! The defaults of `data.question_field` and `data.answer_field`. Configs that leave these keys
//! unset rely on the lists of names below, so new names go to `tina-detect` instead.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    conversation::{Conversation, last_answer},
    decisions::{self, DECISION},
    parts::{INPUT, is_instruction},
    tools,
};
use crate::{
    Choices, DataError, ReaderOptions, RowFormat, SourceFile,
    rows::{Row, answers_as, field, text},
    sources::source::FileReading,
};

/// Common names of the question field, in order of preference. Matching ignores case, spaces and
/// underscores.
const QUESTIONS: &str = "\
    question problem prompt messages conversations conversation instruction query input question_text task text \
    question_stem stem question.stem question.text";

/// Names of fields that hold an input document, used if there is no question field. Some of these
/// names are also used for addresses and numbers, so the field must contain several words.
const TEXTS: &str = "\
    message email mail review comment ticket receipt document sentence description body content hypothesis \
    sentence2 question2 ctx goal";

/// Common names of the dataset field with the reference answer. If a row has both such a field and
/// a conversation that ends with an assistant message, the field is used as the answer.
const ANSWERS: &str = "\
    answer gold gold_answer ground_truth reward_model.ground_truth expected_answer correct_answer final_answer \
    reference_answer answer_key answers answers.text answers_spans.spans answer.value solution completion \
    expected";

/// Field names that may hold the reference answer, but often mean something else. Such a field is
/// used only if the row has no conversation that ends with an assistant message.
const VAGUE_ANSWERS: &str = "\
    target targets label output response result category class department topic total sentiment rating stars \
    intent priority correct correct_option correct_choice right_answer answer_idx answer_index cop \
    final_decision";

/// Fallback names of the question field (and, below, of the answer field). They cover Gemini
/// conversations, OpenAI and Hugging Face preference data, Label Studio and others.
const MORE_QUESTIONS: &str = "\
    contents request.contents input.messages body.messages dialog dialogue turns chat input_text data.text \
    utterances";
const MORE_ANSWERS: &str = "\
    cats preferred_output chosen output_text accept annotations.0.result.0.value.choices";

/// Minimum number of words that a field needs to be treated as an input document, such as an email
/// or a review.
const TEXT_WORDS: usize = 3;

/// Number of rows that are sampled for field detection.
const SAMPLE: usize = 100;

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
}

/// The first rows of a source, and what the reader had to say about its files.
pub struct FirstRows {
    pub rows: Vec<Row>,
    pub warnings: Vec<String>,
}

/// Returns a sample of the first rows of the files, skipping rows that don't parse.
pub fn first_rows(files: &[SourceFile]) -> Result<Vec<Row>, DataError> {
    first_rows_as(files, &ReaderOptions::DEFAULT)
}

/// Like [`first_rows`], but returns up to `count` rows.
pub fn first_rows_up_to(files: &[SourceFile], count: usize) -> Result<FirstRows, DataError> {
    read_first_rows(files, &ReaderOptions::DEFAULT, count)
}

/// Like [`first_rows`], but with the given options.
pub(crate) fn first_rows_as(
    files: &[SourceFile],
    options: &'static ReaderOptions,
) -> Result<Vec<Row>, DataError> {
    Ok(read_first_rows(files, options, SAMPLE)?.rows)
}

fn read_first_rows(
    files: &[SourceFile],
    options: &'static ReaderOptions,
    count: usize,
) -> Result<FirstRows, DataError> {
    let how = FileReading::new(options);
    let mut rows = Vec::new();
    for file in files {
        for row in file.rows_as(&[], &how)?.take(count - rows.len()) {
            rows.extend(row?.parse().1.ok());
        }
        if rows.len() >= count {
            break;
        }
    }
    let warnings = how.take_warnings();
    Ok(FirstRows { rows, warnings })
}

/// Returns whether this is a common name of a question field.
pub(crate) fn is_question(name: &str) -> bool {
    QUESTIONS
        .split(' ')
        .any(|known| normalize_name(known) == normalize_name(name))
}

/// Returns whether this is a common name of a question, answer or id field.
pub(crate) fn is_known(name: &str) -> bool {
    let name = normalize_name(name);
    let lists = [QUESTIONS, TEXTS, ANSWERS, VAGUE_ANSWERS, "id"];
    lists
        .iter()
        .any(|list| list.split(' ').any(|known| normalize_name(known) == name))
}

/// Returns whether this is a common name of a field with an input document.
pub(crate) fn is_text(name: &str) -> bool {
    let name = normalize_name(name);
    name == "text" || TEXTS.split(' ').any(|known| normalize_name(known) == name)
}

/// Normalizes a field name by lowercasing it and removing everything except letters, digits and
/// dots.
pub(crate) fn normalize_name(name: &str) -> String {
    let letters = name.chars().filter(|c| c.is_alphanumeric() || *c == '.');
    letters.flat_map(char::to_lowercase).collect()
}

impl Fields {
    /// Detects the fields from a sample of rows.
    pub fn from_rows(rows: &[Row]) -> Self {
        Self::from_rows_as(rows, &ReaderOptions::DEFAULT)
    }

    /// Like [`Fields::from_rows`], but with the given options.
    pub(crate) fn from_rows_as(rows: &[Row], options: &'static ReaderOptions) -> Self {
        let mut names: Vec<String> = Vec::new();
        for name in rows.iter().flat_map(Row::keys) {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        let find = |known: &str, holds: &dyn Fn(&Row, &str) -> bool| {
            known.split(' ').find_map(|known| {
                let same = names
                    .iter()
                    .find(|name| normalize_name(name) == normalize_name(known));
                let name = same.map_or(known, String::as_str);
                let is_there = rows.iter().any(|row| holds(row, name));
                is_there.then(|| name.to_owned())
            })
        };
        let holds_question = |row: &Row, name: &str| {
            field(row, name).is_some_and(|value| {
                text(&value).is_some_and(|text| !text.trim().is_empty())
                    || Conversation::read(&value, options).is_some()
            })
        };
        let has_words = |row: &Row, name: &str| {
            let text = field(row, name).and_then(|value| text(&value));
            text.is_some_and(|text| text.split_whitespace().count() >= TEXT_WORDS)
        };
        let mut question = find(QUESTIONS, &holds_question).or_else(|| find(TEXTS, &has_words));
        if question.is_none() && options.more_default_fields {
            question = find(MORE_QUESTIONS, &holds_question);
        }
        let holds_answer = |row: &Row, name: &str| {
            let answers = |value: &Value| answers_as(value, options);
            question.as_deref() != Some(name)
                && field(row, name).is_some_and(|value| answers(&value).is_some())
        };
        let in_conversation = || {
            let name = question.clone()?;
            let ends =
                |row: &Row| field(row, &name).is_some_and(|v| last_answer(&v, options).is_some());
            rows.iter().any(ends).then_some(name)
        };
        let label = || match find(VAGUE_ANSWERS, &holds_answer) {
            None if options.more_default_fields => find(MORE_ANSWERS, &holds_answer),
            found => found,
        };
        let answer = find(ANSWERS, &holds_answer)
            .or_else(in_conversation)
            .or_else(label);
        // A list named `answers` holds multiple-choice options, rather than reference answers, if
        // another field identifies one item as correct.
        let several = answer
            .as_ref()
            .filter(|name| normalize_name(name) == "answers");
        let chosen = several.and_then(|_| find(VAGUE_ANSWERS, &holds_answer));
        let by = |name: &String| Choices::named_by_as(rows, name, options);
        let chosen = chosen.filter(|name| by(name).is_some());
        let are_decisions = answer.as_deref() == Some(DECISION) && decisions::are_in(rows);
        let label = label().filter(|label| are_decisions && decisions::has_labels(rows, label));
        let is_unclear = question.is_none() || answer.is_none() || tools::are_described(rows);
        let with_calls = (options.tool_calls && is_unclear).then(|| tools::fields(rows));
        let (question, answer) = with_calls
            .flatten()
            .map_or((question, answer), |[question, answer]| {
                (Some(question), Some(answer))
            });
        Self {
            names,
            question,
            chosen: label.or(chosen),
            answer,
            labels: BTreeMap::new(),
            list_labels: BTreeMap::new(),
        }
    }

    /// Adds the class names from the metadata of the first file.
    pub fn with_labels(self, files: &[SourceFile]) -> Self {
        let labels = files.first().and_then(SourceFile::labels);
        let list_labels = files.first().and_then(SourceFile::list_labels);
        Self {
            labels: labels.unwrap_or_default(),
            list_labels: list_labels.unwrap_or_default(),
            ..self
        }
    }

    /// Returns whether the dataset has a field named `path`. For a nested path such as
    /// `extra.answer`, having the top-level field `extra` is enough.
    pub(crate) fn has(&self, path: &str) -> bool {
        let first = path.split('.').next().unwrap_or(path);
        self.names.iter().any(|own| own == path || own == first)
    }

    /// Replaces the default question and answer fields in `format` with the detected ones, if the
    /// source lacks the default fields.
    pub(crate) fn complete(&self, format: &mut RowFormat) {
        let has_parts = format.options.context_fields;
        let lacks = |name: &str, found: &Option<String>| {
            let within = found.as_ref().and_then(|found| found.strip_prefix(name));
            let is_nested = within.is_some_and(|rest| rest.starts_with('.'));
            is_nested && has_parts || !self.names.iter().any(|own| own == name)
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
