//! Detects a dataset's question and answer columns, by their names or else by their contents.

use std::collections::HashSet;

use serde_json::Value;
use tina_data::{
    Choices, Fields, Source,
    answer_kinds::{MAX_LABELS, mostly, occurs_in},
    first_names, first_rows,
    instruction::are_questions,
    looks::{is_address, is_date},
    rows::{self, Row, answers, field},
};

use super::Args;
use crate::{Failure, words::argument};

/// The fields in which `examples/rewards/unit_tests.py` looks for an example's unit tests.
const TESTS: [&str; 3] = ["tests", "test_list", "test"];

/// Column names which indicate that the column holds code, such as a database query or a shell
/// command.
const CODE: [&str; 6] = ["query", "sql", "sparql", "cypher", "cmd", "command"];

pub(super) struct Columns {
    pub(super) question: String,
    pub(super) answer: String,
    /// Whether the answer is code that the row's unit tests score.
    pub(super) has_tests: bool,
}

/// How likely a column is to hold the answer, from least to most likely.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    /// The column holds row numbers, ids or long texts.
    None,
    /// The column has the same value in all of the first rows. The column may still hold the
    /// answer, if the file is sorted by answer.
    Same,
    /// The column holds dates, which are usually timestamps but can be the answer.
    Date,
    /// The column's values are short, but have no visible relation to the question.
    Possible,
    /// The column's values occur in the question's text, or come from a small set of labels.
    Good,
    /// The column's value identifies one of the row's multiple-choice options.
    Choice,
}

impl Columns {
    /// Detects the question and answer columns, unless `--question` and `--answer` specify them.
    pub(super) fn detect(args: &Args, source: &Source) -> Result<Self, Failure> {
        let rows = first_rows(&source.files()?)?;
        let Fields {
            names,
            question,
            answer,
            chosen,
            ..
        } = Fields::from_rows(&rows);
        let names: Vec<String> = names.iter().flat_map(|name| paths(&rows, name)).collect();
        let asserts = |name: &&&str| {
            let mut tests = rows.iter().filter_map(|row| row.get(**name));
            tests.any(|tests| tests.to_string().contains("assert"))
        };
        let tests = TESTS.iter().find(asserts);
        let question = args.question.clone().or(question);
        let longest = || longest(&rows, &names, args.answer.as_deref());
        let question = question.or_else(longest);
        let mut answer = args.answer.clone().or(chosen).or(answer);
        answer = answer.or_else(|| tests.map(|tests| (*tests).to_owned()));
        if let (Some(question), None) = (&question, &answer) {
            answer = code_column(&names, question).or_else(|| best_answer(&rows, &names, question));
        }
        let (question, answer) = match (question, answer) {
            (Some(question), Some(answer)) => (question, answer),
            // No columns were found, so the dataset is either built in or unreadable. If it is
            // unreadable, the dataset reader reports the error later.
            _ if names.is_empty() => ("question".to_owned(), "answer".to_owned()),
            (question, _) => return Err(unclear(args, &names, question).into()),
        };
        Ok(Self {
            question,
            answer,
            has_tests: tests.is_some(),
        })
    }
}

/// Returns the dotted paths of a column's nested fields. A list of objects is represented by its
/// first element.
fn paths(rows: &[Row], name: &str) -> Vec<String> {
    let first = rows.iter().find_map(|row| row.get(name));
    first.map_or_else(Vec::new, |value| within(value, name.to_owned()))
}

fn within(value: &Value, path: String) -> Vec<String> {
    match value {
        // An object of one-hot labels, such as `{"spam": 1, "ham": 0}`, is a single answer, so its
        // fields aren't treated as separate columns.
        Value::Object(_) if answers(value).is_some() => vec![path],
        Value::Object(fields) => {
            let fields = fields.iter();
            let paths = fields.flat_map(|(key, value)| within(value, format!("{path}.{key}")));
            paths.collect()
        }
        Value::Array(items) if items.first().is_some_and(Value::is_object) => {
            within(&items[0], format!("{path}.0"))
        }
        _ => vec![path],
    }
}

/// Returns a column's value in each row, converted to text in the same way as a question column.
fn texts(rows: &[Row], name: &str) -> impl Iterator<Item = String> {
    rows.iter()
        .filter_map(move |row| rows::question(&*field(row, name)?))
}

/// Returns the column with the most text, counting duplicate values once. If columns have similar
/// lengths, the first is chosen, because tables usually start with the input.
fn longest(rows: &[Row], names: &[String], answer: Option<&str>) -> Option<String> {
    let length = |name: &String| {
        let texts: HashSet<String> = texts(rows, name).collect();
        // A value without spaces is probably a URL or an id. Chinese text and "3+4=?" have no
        // spaces either, so a value is treated as an id for this reason only if it is long and
        // ASCII.
        let is_long_word = |text: &str| text.len() > 15 && text.is_ascii() && !text.contains(' ');
        let is_id = |text: &&String| {
            is_long_word(text)
                || text.trim().parse::<f64>().is_ok()
                || is_date(text)
                || is_address(text)
        };
        let (ids, texts): (Vec<&String>, Vec<&String>) = texts.iter().partition(is_id);
        let length = texts.iter().map(|text| text.chars().count()).sum::<usize>();
        (texts.len() > 1 && texts.len() > ids.len()).then_some(length)
    };
    let others = names.iter().filter(|name| answer != Some(name.as_str()));
    let lengths = others.filter_map(|name| Some((length(name)?, name)));
    let longest = lengths.reduce(|best, next| if 2 * next.0 > 3 * best.0 { next } else { best });
    longest.map(|(_, name)| name.clone())
}

/// Finds a column whose name indicates code, such as `sql`. Such a column is preferred to a column
/// of labels as the answer column.
fn code_column(names: &[String], question: &str) -> Option<String> {
    let is_code = |name: &&String| CODE.iter().any(|code| name.eq_ignore_ascii_case(code));
    let mut others = names.iter().filter(|name| *name != question);
    others.find(is_code).cloned()
}

/// Returns the column that most likely holds the answer. Ties go to the last column, because tables
/// usually end with the target.
fn best_answer(rows: &[Row], names: &[String], question: &str) -> Option<String> {
    let others = names.iter().filter(|name| *name != question);
    let fits = others.map(|name| (fit(rows, name, question), name));
    let fits: Vec<(Fit, &String)> = fits.filter(|(fit, _)| *fit > Fit::None).collect();
    let (best, name) = fits.iter().max_by_key(|(fit, _)| *fit)?;
    let alike = fits.iter().filter(|(fit, _)| fit == best).count();
    let is_only = *best == Fit::Possible && alike == 1 || fits.len() == 1;
    (*best >= Fit::Good || is_only).then(|| (*name).clone())
}

fn fit(rows: &[Row], name: &str, question: &str) -> Fit {
    if Choices::named_by(rows, name).is_some() {
        return Fit::Choice;
    }
    let pairs = rows.iter().filter_map(|row| {
        let answer = answers(&*field(row, name)?)?.into_iter().next()?;
        Some((
            answer.trim().to_owned(),
            rows::question(&*field(row, question)?)?,
        ))
    });
    let (answers, questions): (Vec<String>, Vec<String>) = pairs.unzip();
    let values = answers.iter().collect::<HashSet<_>>().len();
    let is_long = |text: &String| text.split_whitespace().count() > 12;
    let parsed = answers.iter().filter_map(|text| text.parse().ok());
    let numbers: Vec<u64> = parsed.collect();
    let are_numbers = numbers.len() == answers.len();
    let is_row_number = are_numbers && numbers.windows(2).all(|pair| pair[1] == pair[0] + 1);
    let is_rare = 2 * answers.len() < rows.len();
    if is_rare || is_row_number || mostly(&answers, is_long) {
        return Fit::None;
    }
    if values < 2 {
        return Fit::Same;
    }
    let pairs: Vec<(&String, &String)> = answers.iter().zip(&questions).collect();
    let is_extract = mostly(&pairs, |(answer, question)| occurs_in(answer, question));
    if is_extract {
        return Fit::Good;
    }
    if mostly(&answers, |text| is_date(text)) {
        return Fit::Date;
    }
    if values <= MAX_LABELS && 3 * values <= answers.len() {
        return Fit::Good;
    }
    let has = |text: &String, test: fn(char) -> bool| text.contains(test);
    let is_id = values == answers.len()
        && mostly(&answers, |text| {
            let is_mixed = has(text, char::is_alphabetic) && has(text, |c| c.is_ascii_digit());
            !text.contains(' ') && (is_mixed || text.contains(['@', '/']))
        });
    if are_numbers && numbers.is_sorted() || is_id {
        return Fit::None;
    }
    if are_questions(questions.iter().map(String::as_str)) {
        Fit::Good
    } else {
        Fit::Possible
    }
}

/// Advice for datasets without reference answers.
const NO_ANSWERS: &str = "\nReference answers aren't needed if a regex, a program or an LLM judge scores the completions: \
                          write a config with such a [[reward]] (docs/rewards.md)";

/// Builds the error message for when the question or answer column can't be detected. The message
/// includes a command that the user can copy.
fn unclear(args: &Args, names: &[String], question: Option<String>) -> String {
    let file = &args.problems;
    let columns = first_names(names);
    let first = |other: Option<&String>| names.iter().rev().find(|name| Some(*name) != other);
    let missing = match question {
        Some(_) => "the answer",
        None => "the question and the answer",
    };
    let question = question.as_ref().or(names.first());
    let answer = args.answer.as_ref().or(first(question));
    let (Some(question), Some(answer)) = (question, answer) else {
        return format!(
            "{file}: the only column is {columns}; each row needs a question and a reference answer{NO_ANSWERS}"
        );
    };
    format!(
        "{file}: can't detect which column has {missing}; the columns are {columns}. Specify them, for example: \
         tina init {} --question {} --answer {}{NO_ANSWERS}",
        argument(file),
        argument(question),
        argument(answer)
    )
}
