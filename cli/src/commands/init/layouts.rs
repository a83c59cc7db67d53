//! Recognizes the layouts whose columns have a fixed meaning, so that nothing has to be guessed:
//! usual names, chats, tool calls, multiple choice and unit tests.

use serde_json::Value;
use tina_data::{
    Choices, Fields, Split,
    instruction::are_questions,
    rows::{self, Row},
};

use super::{
    names::Name,
    profile::{Column, Kind},
    targets::CLEAR_NAME,
};

/// The fields in which `examples/rewards/unit_tests.py` looks for an example's unit tests.
const TESTS: [&str; 3] = ["tests", "test_list", "test"];
/// Words in the names of columns that hold nothing but the reference answer.
const ANSWERS: &str = "answer gold truth solution completion expected chosen preferred";
/// Names of columns that say whether a reply is a good one.
const VERDICTS: [&str; 6] = [
    "label",
    "kto_tag",
    "thumbs_up",
    "good",
    "is_good",
    "preferred",
];
/// Words in the names of columns with dialogues.
const DIALOGUES: &str =
    "dialog dialogue conversation chat turn utterance message log transcript text chosen";
/// Words in the names of texts that set the scene for a dialogue.
const SETTINGS: &str = "persona profile situation context scenario background";
/// The number of words from which a value counts as a sentence.
const SENTENCE_WORDS: f64 = 4.0;
/// The number of words from which a text counts as a document, whatever other columns it has.
const DOCUMENT_WORDS: f64 = 50.0;

/// The first rows of a dataset, with what is known about their columns.
#[derive(Clone, Copy)]
pub(super) struct Table<'a> {
    pub(super) rows: &'a [Row],
    pub(super) fields: &'a Fields,
    pub(super) columns: &'a [Column],
}

impl<'a> Table<'a> {
    pub(super) fn column(self, path: &str) -> Option<&'a Column> {
        self.columns.iter().find(|column| column.path == path)
    }

    /// Returns the column with unit tests.
    pub(super) fn tests(self) -> Option<&'static str> {
        TESTS.into_iter().find(|name| {
            let mut tests = self.rows.iter().filter_map(|row| row.get(*name));
            tests.any(|tests| tests.to_string().contains("assert"))
        })
    }

    /// Returns the columns of the question and of the answer, if the layout leaves no doubt.
    pub(super) fn certain_pair(self) -> Option<[String; 2]> {
        let question = self.fields.question.clone();
        let Some(question) = question.filter(|name| !Name::new(name).has("chosen rejected")) else {
            let chosen = self
                .column("chosen")
                .filter(|column| column.has_dialogues)?;
            return Some([chosen.path.clone(), chosen.path.clone()]);
        };
        let named = self
            .fields
            .chosen
            .as_deref()
            .or(self.fields.answer.as_deref());
        let answer = named.filter(|answer| self.is_certain(&question, answer));
        let choice = || {
            self.fields
                .names
                .iter()
                .find(|name| Choices::named_by(self.rows, name).is_some())
        };
        let answer = answer.or_else(|| self.tests()).map(str::to_owned);
        Some([question, answer.or_else(|| choice().cloned())?])
    }

    /// Whether a column with a usual name of an answer can't mean anything else.
    fn is_certain(self, question: &str, answer: &str) -> bool {
        let has = |words: &str| self.columns.iter().any(|column| column.name.is(words));
        let is_flag = |name: &str| {
            self.column(name)
                .is_some_and(|column| column.kind == Kind::Flag)
        };
        let is_decision = |value: &String| ["accept", "reject", "ignore"].contains(&&**value);
        let has_decisions = self
            .column(answer)
            .is_some_and(|column| column.values.iter().all(is_decision));
        // A flag beside a question and an answer says whether the answer fits.
        let is_judged =
            answer.eq_ignore_ascii_case("answer") && is_flag("label") && !is_flag(answer);
        let is_named = Name::new(answer).has(ANSWERS) && !has_decisions && !is_judged;
        let is_chat = self
            .rows
            .iter()
            .any(|row| row.get(question).is_some_and(|value| value[0].is_object()));
        is_named
            || is_chat
            || has("tool function instruction")
            || self.fields.chosen.is_some()
            || self.tests().is_some()
            || self.good_rows(answer).is_some()
            || Choices::named_by(self.rows, answer).is_some()
    }

    /// Whether a column of dialogues is its own target, given the column that would be otherwise.
    /// Beside a summary or a label, a dialogue is only the input.
    pub(super) fn is_chat(input: &Column, target: Option<&Column>) -> bool {
        let is_target = |target: &Column| {
            let is_text =
                target.kind == Kind::Text && !input.has_lists && !target.name.has(SETTINGS);
            is_text || target.name.target_weight() >= CLEAR_NAME && target.kind != Kind::Structure
        };
        let is_named = input.name.has(DIALOGUES) || !input.has_lists;
        input.has_dialogues && is_named && !target.is_some_and(is_target)
    }

    /// Whether a column without any answer beside it has texts to train on as they are. Requests
    /// without answers need a reward instead.
    pub(super) fn has_documents(self, column: &Column) -> bool {
        let is_request = column.name.is("question prompt problem instruction query")
            || are_questions(column.values.iter().map(String::as_str));
        let words = match self.fields.names.len() {
            1 => SENTENCE_WORDS,
            _ => DOCUMENT_WORDS,
        };
        !is_request && column.kind == Kind::Text && column.words >= words
    }

    /// Returns the filter for the training rows, if a column says to which split each row belongs.
    pub(super) fn training_rows(self, answer: &str) -> Option<String> {
        let is_split = |value: &String| !value.contains(' ') && Split::from_name(value).is_some();
        let has_splits = |column: &&Column| {
            let is_named = column.name.has("split set subset partition");
            (is_named || column.values.len() > 1) && column.values.iter().all(is_split)
        };
        let column = self
            .columns
            .iter()
            .filter(|column| column.path != answer)
            .find(has_splits)?;
        let is_training = |value: &&str| Split::from_name(value) == Some(Split::Train);
        let mut values: Vec<&str> = column
            .values
            .iter()
            .map(String::as_str)
            .filter(is_training)
            .collect();
        values.sort_unstable();
        (!values.is_empty()).then(|| format!("{} in {}", column.path, Value::from(values)))
    }

    /// Returns the filter for the rows that are marked as good, if the answers are replies with a
    /// thumb up or down.
    pub(super) fn good_rows(self, answer: &str) -> Option<String> {
        let reply = self.column(answer)?;
        let is_verdict = |column: &&Column| {
            column.kind == Kind::Flag
                && VERDICTS.contains(&&*column.path.to_lowercase().replace(' ', "_"))
        };
        let name = &self.columns.iter().find(is_verdict)?.path;
        if !reply.name.is("completion response reply output") && !reply.has_dialogues
            || name == answer
        {
            return None;
        }
        let is_good = |value: &&Value| {
            rows::text(value).is_some_and(|text| text.starts_with(['1', 't', 'T']))
        };
        let good = self
            .rows
            .iter()
            .filter_map(|row| row.get(name))
            .find(is_good)?;
        Some(format!("{name} == {good}"))
    }
}
