//! Which fields of a file hold the question and the gold answer, where the config doesn't name them.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    Choices, DataError, ReaderVersion, RowFormat, SourceFile,
    conversation::{Conversation, last_answer},
    decisions::{self, DECISION},
    parts::{INPUT, is_instruction},
    rows::{Row, answers_as, field, text},
    source::FileReading,
    tools,
};

/// Fields of the question by the names that people give them; the first that a file has is taken. Letter case, spaces
/// and `_` don't matter.
const QUESTIONS: &str = "\
    question problem prompt messages conversations conversation instruction query input question_text task text \
    question_stem stem question.stem question.text";

/// Fields of a text that something is asked about, where no field has a question. Some of these names are also used for
/// addresses and numbers, so only a field with several words counts.
const TEXTS: &str = "\
    message email mail review comment ticket receipt document sentence description body content hypothesis \
    sentence2 question2 ctx goal";

/// Fields of the gold answer, before the last answer of a conversation.
const ANSWERS: &str = "\
    answer gold gold_answer ground_truth reward_model.ground_truth expected_answer correct_answer final_answer \
    reference_answer answer_key answers answers.text answers_spans.spans answer.value solution completion \
    expected";

/// Fields of the gold answer whose names may also mean something else beside a conversation.
const VAGUE_ANSWERS: &str = "\
    target targets label output response result category class department topic total sentiment rating stars \
    intent priority correct correct_option correct_choice right_answer answer_idx answer_index cop \
    final_decision";

/// Fields of the question, and below of the answer, that are looked for where there are none of the above: those of
/// Gemini's conversations, OpenAI's and Hugging Face's preferences, Label Studio and others.
const LATER_QUESTIONS: &str = "\
    contents request.contents input.messages body.messages dialog dialogue turns chat input_text data.text";
const LATER_ANSWERS: &str = "\
    cats preferred_output chosen output_text accept annotations.0.result.0.value.choices";

/// Fewest words of a text that something is asked about.
const TEXT_WORDS: usize = 3;

/// Rows that are looked at.
const SAMPLE: usize = 100;

/// The fields of a source's rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    /// All of them, in the order of the first rows.
    pub names: Vec<String>,
    /// The one that holds the question or the conversation, if any seems to.
    pub question: Option<String>,
    /// The one that holds the gold answer. A conversation's own field stands for its last answer.
    pub answer: Option<String>,
    /// The one that holds it instead where `answer` has the choices, which earlier releases took for answers, or what an
    /// annotator decided.
    pub chosen: Option<String>,
    /// What the numbers in some of them stand for.
    pub labels: BTreeMap<String, Vec<String>>,
}

/// The first rows of some files, without those that can't be read.
pub fn first_rows(files: &[SourceFile]) -> Result<Vec<Row>, DataError> {
    first_rows_as(files, ReaderVersion::Current)
}

/// [`first_rows`] as this version reads them.
pub(super) fn first_rows_as(
    files: &[SourceFile],
    version: ReaderVersion,
) -> Result<Vec<Row>, DataError> {
    let how = FileReading::new(version);
    let mut rows = Vec::new();
    for file in files {
        for row in file.rows_as(&[], &how)?.take(SAMPLE - rows.len()) {
            rows.extend(row?.parse().1.ok());
        }
        if rows.len() >= SAMPLE {
            break;
        }
    }
    Ok(rows)
}

/// Whether files call the question so.
pub(super) fn is_question(name: &str) -> bool {
    QUESTIONS
        .split(' ')
        .any(|known| plain(known) == plain(name))
}

/// Whether files call the question or the answer so.
pub(super) fn is_known(name: &str) -> bool {
    let name = plain(name);
    let lists = [QUESTIONS, TEXTS, ANSWERS, VAGUE_ANSWERS, "id"];
    lists
        .iter()
        .any(|list| list.split(' ').any(|known| plain(known) == name))
}

/// Whether files call a text so about which something is asked.
pub(super) fn is_text(name: &str) -> bool {
    let name = plain(name);
    name == "text" || TEXTS.split(' ').any(|known| plain(known) == name)
}

/// A name without what people write one way or another.
pub(super) fn plain(name: &str) -> String {
    let letters = name.chars().filter(|c| c.is_alphanumeric() || *c == '.');
    letters.flat_map(char::to_lowercase).collect()
}

impl Fields {
    /// The fields of these rows.
    pub fn of_rows(rows: &[Row]) -> Self {
        Self::of_rows_as(rows, ReaderVersion::Current)
    }

    /// [`Fields::of_rows`] as this version finds them.
    pub(super) fn of_rows_as(rows: &[Row], version: ReaderVersion) -> Self {
        let mut names: Vec<String> = Vec::new();
        for name in rows.iter().flat_map(Row::keys) {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        let find = |known: &str, holds: &dyn Fn(&Row, &str) -> bool| {
            known.split(' ').find_map(|known| {
                let same = names.iter().find(|name| plain(name) == plain(known));
                let name = same.map_or(known, String::as_str);
                let is_there = rows.iter().any(|row| holds(row, name));
                is_there.then(|| name.to_owned())
            })
        };
        let holds_question = |row: &Row, name: &str| {
            field(row, name).is_some_and(|value| {
                text(&value).is_some_and(|text| !text.trim().is_empty())
                    || Conversation::read(&value, version).is_some()
            })
        };
        let has_words = |row: &Row, name: &str| {
            let text = field(row, name).and_then(|value| text(&value));
            text.is_some_and(|text| text.split_whitespace().count() >= TEXT_WORDS)
        };
        let is_current = version.is_current();
        let question = find(QUESTIONS, &holds_question)
            .or_else(|| find(TEXTS, &has_words))
            .or_else(|| find(LATER_QUESTIONS, &holds_question).filter(|_| is_current));
        let holds_answer = |row: &Row, name: &str| {
            let answers = |value: &Value| answers_as(value, version);
            question.as_deref() != Some(name)
                && field(row, name).is_some_and(|value| answers(&value).is_some())
        };
        let in_conversation = || {
            let name = question.clone()?;
            let ends =
                |row: &Row| field(row, &name).is_some_and(|v| last_answer(&v, version).is_some());
            rows.iter().any(ends).then_some(name)
        };
        let label = || {
            let later = || find(LATER_ANSWERS, &holds_answer).filter(|_| is_current);
            find(VAGUE_ANSWERS, &holds_answer).or_else(later)
        };
        let answer = find(ANSWERS, &holds_answer)
            .or_else(in_conversation)
            .or_else(label);
        // Several answers are choices where another field names one of them.
        let several = answer.as_ref().filter(|name| plain(name) == "answers");
        let chosen = several.and_then(|_| find(VAGUE_ANSWERS, &holds_answer));
        let by = |name: &String| Choices::named_by_as(rows, name, version);
        let chosen = chosen.filter(|name| by(name).is_some());
        let are_decisions = answer.as_deref() == Some(DECISION) && decisions::are_in(rows);
        let label = label().filter(|label| are_decisions && decisions::has_labels(rows, label));
        let is_unclear = question.is_none() || answer.is_none() || tools::are_described(rows);
        let with_calls = (is_current && is_unclear).then(|| tools::fields(rows));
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
        }
    }

    /// The same, with what the first of these files says of its labels.
    pub fn with_labels(self, files: &[SourceFile]) -> Self {
        let labels = files.first().and_then(SourceFile::labels);
        Self {
            labels: labels.unwrap_or_default(),
            ..self
        }
    }

    /// Whether there is a field of this name, or one that this path begins with.
    pub(super) fn has(&self, path: &str) -> bool {
        let first = path.split('.').next().unwrap_or(path);
        self.names.iter().any(|own| own == path || own == first)
    }

    /// Puts the fields found in place of those that the config leaves as they are by default, and that the source
    /// doesn't have.
    pub(super) fn complete(&self, format: &mut RowFormat) {
        let is_current = format.version >= ReaderVersion::WithParts;
        let lacks = |name: &str, found: &Option<String>| {
            let within = found.as_ref().and_then(|found| found.strip_prefix(name));
            let is_nested = within.is_some_and(|rest| rest.starts_with('.'));
            is_nested && is_current || !self.names.iter().any(|own| own == name)
        };
        let default = RowFormat::default();
        let field = &format.question_field;
        if *field == default.question_field && lacks(field, &self.question) {
            let found = self.question.clone();
            format.question_field = found.unwrap_or(default.question_field);
            let input = self.names.iter().find(|name| plain(name) == INPUT);
            let input = input.filter(|_| is_instruction(&format.question_field));
            format.parts.input = input.cloned();
        }
        let field = &format.answer_field;
        if *field == default.answer_field && lacks(field, &self.answer) {
            let chosen = self.chosen.clone().filter(|_| is_current);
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
        let fields = Fields::of_rows(&[Row::new(), row]);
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
