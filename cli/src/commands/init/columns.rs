//! Detects a dataset's question and answer columns, by their names or else by their contents.

use std::collections::HashSet;

use serde_json::Value;
use tina_data::{
    Choices, Fields, Source,
    answer_kinds::{MAX_LABELS, mostly, occurs_in},
    first_names,
    instruction::are_questions,
    looks::{is_address, is_date},
    rows::{self, Row, answers, field},
};
use tina_task::{TaskName, word_count};

use super::{Args, examples, languages::language, layouts::Table};
use crate::{Failure, words::argument};

/// The fields in which `examples/rewards/unit_tests.py` looks for an example's unit tests.
const TESTS: [&str; 3] = ["tests", "test_list", "test"];

/// Column names which indicate that the column holds code, such as a database query or a shell
/// command.
const CODE: [&str; 6] = ["query", "sql", "sparql", "cypher", "cmd", "command"];

/// Names of columns that may be the answer, but often only say what a row is about.
const GROUPINGS: [&str; 2] = ["topic", "category"];

/// Names of columns that look like labels, but say where a row comes from.
const PROVENANCE: [&str; 5] = ["dataset", "corpus", "split", "subset", "fold"];

/// The number of equally suitable columns from which the user has to choose the answer.
const MANY_CANDIDATES: usize = 4;

#[derive(Default)]
pub(super) struct Columns {
    pub(super) question: String,
    pub(super) answer: String,
    /// The columns that form the target together. If there are any, they replace `answer`.
    pub(super) answer_fields: Vec<String>,
    /// The columns that come before the question, if they can't be found by their names.
    pub(super) contexts: Vec<String>,
    /// The condition for the rows that are good examples, if some aren't.
    pub(super) filter: Option<String>,
    /// Whether the rows are whole texts without an answer.
    pub(super) has_documents: bool,
    /// What the user should know about the choice of columns.
    pub(super) notes: Vec<String>,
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
        let rows = examples::first_rows(source, examples::LAYOUT_ROWS)?;
        let fields = Fields::from_rows(&rows);
        let table = Table {
            rows: &rows,
            names: &fields.names,
        };
        let paths: Vec<String> = fields
            .names
            .iter()
            .flat_map(|name| paths(&rows, name))
            .collect();
        let asserts = |name: &&&str| {
            let mut tests = rows.iter().filter_map(|row| row.get(**name));
            tests.any(|tests| tests.to_string().contains("assert"))
        };
        let tests = TESTS.iter().find(asserts);
        let (question, mut answers) = find_columns(args, table, &fields, &paths, tests.copied());
        let has_documents = question.as_ref().is_some_and(|name| {
            args.task == Some(TaskName::Document) || answers.is_empty() && table.has_documents(name)
        });
        if has_documents {
            answers = Vec::from_iter(question.clone());
        }
        let question = match question {
            Some(question) if !answers.is_empty() => question,
            // No columns were found, so the dataset is either built in or unreadable. If it is
            // unreadable, the dataset reader reports the error later.
            _ if paths.is_empty() => "question".to_owned(),
            question => return Err(unclear(args, &paths, question).into()),
        };
        let (answer, answer_fields) = match &answers[..] {
            [one] => (one.clone(), Vec::new()),
            _ => ("answer".to_owned(), answers),
        };
        let (question, contexts) = if args.question.is_none() && fields.question.is_none() {
            with_siblings(table, question, &answer, &answer_fields)
        } else {
            (question, Vec::new())
        };
        let filter = table.good_rows(&answer);
        let mut notes = notes(table, &question, &answer, filter.as_deref());
        if args.task.is_none() && table.has_steps(&answer) {
            notes.push(
                "only the result after #### is used; to train on the steps before it: --task reasoning"
                    .to_owned(),
            );
        }
        let is_named = args.answer.is_some()
            || fields.answer.is_some()
            || answer == "ner_tags"
            || table.text_target(None) == Some(&answer) && table.last_numbers().is_none();
        if !is_named && question != answer && !paths.is_empty() {
            notes.push("the answer's column was guessed: check the examples below".to_owned());
        }
        Ok(Self {
            notes,
            question,
            answer,
            answer_fields,
            contexts,
            filter,
            has_documents,
            has_tests: tests.is_some(),
        })
    }

    /// Returns the language of the answers, if the columns hold the same text in two languages.
    pub(super) fn language(&self) -> Option<&'static str> {
        let to = language(&self.answer)?;
        (language(&self.question)? != to).then_some(to)
    }
}

/// Returns the question's column and the target's columns, as far as they can be found. `tests` is
/// the column with unit tests, if there is one.
fn find_columns(
    args: &Args,
    table: Table<'_>,
    fields: &Fields,
    paths: &[String],
    tests: Option<&str>,
) -> (Option<String>, Vec<String>) {
    let rows = table.rows;
    let given = args.answer.as_ref().map(|answer| {
        // A column's own name may have a comma.
        if table.names.contains(answer) {
            return vec![answer.clone()];
        }
        answer
            .split(',')
            .map(|name| name.trim().to_owned())
            .collect()
    });
    if let Some([question, answer]) = table.pair(fields, paths) {
        let is_given = |given: &Option<String>, found: &String| {
            given.as_ref().is_none_or(|name| name == found)
        };
        if is_given(&args.question, &question) && is_given(&args.answer, &answer) {
            return (Some(question), vec![answer]);
        }
    }
    let named = fields.chosen.clone().or(fields.answer.clone());
    let named = named.or_else(|| tests.map(str::to_owned));
    let question = args.question.clone().or(fields.question.clone());
    let question = question.or_else(|| table.flawed().cloned());
    let text_target = table.text_target(question.as_deref());
    let reply = table.reply(question.as_deref());
    let likely = args
        .answer
        .as_ref()
        .or(named.as_ref())
        .or(text_target)
        .or(reply);
    let guess = || {
        let longest = longest(rows, paths, likely.map(String::as_str))?;
        // Of two versions of a text, the first is the input, even if it is the shorter one.
        let other = table
            .counterpart(&longest)
            .filter(|name| Some(*name) != likely);
        let first = paths
            .iter()
            .find(|name| **name == longest || Some(*name) == other);
        first.cloned()
    };
    let Some(question) = question.or_else(guess) else {
        return (None, given.unwrap_or_default());
    };
    if let Some(given) = given {
        return (Some(question), given);
    }
    let answers = match (&named, reply) {
        (Some(name), Some(reply))
            if GROUPINGS.contains(&&*name.to_lowercase()) && reply.starts_with("answer") =>
        {
            Some(vec![reply.clone()])
        }
        _ => find_answers(
            table,
            paths,
            &question,
            named.as_ref(),
            text_target.or(reply),
        ),
    };
    // A target that contains its own question would only teach the model to copy.
    let is_apart = |names: &Vec<String>| {
        !names
            .iter()
            .any(|name| question.starts_with(&format!("{name}.")))
    };
    let answers = answers.filter(is_apart);
    (Some(question), answers.unwrap_or_default())
}

/// Adds the columns that are named like a guessed question to the input. The last of them is
/// returned as the question, and the others as its context.
fn with_siblings(
    table: Table<'_>,
    question: String,
    answer: &str,
    answer_fields: &[String],
) -> (String, Vec<String>) {
    let mut inputs: Vec<String> = table.siblings(&question).into_iter().cloned().collect();
    inputs.retain(|name| {
        name != answer && !answer_fields.contains(name) && !table.repeats(name, &question)
    });
    (inputs.pop().unwrap_or(question), inputs)
}

/// Chooses the target's columns. `named` has a usual name of an answer, and `text_target` that of a
/// text to write.
fn find_answers(
    table: Table<'_>,
    paths: &[String],
    question: &str,
    named: Option<&String>,
    text_target: Option<&String>,
) -> Option<Vec<String>> {
    let rows = table.rows;
    let one = |name: &String| vec![name.clone()];
    if let Some(name) = named {
        // Such a column may only say what a row is about, or that an annotator accepted it.
        let (fit, is_grouping) = (
            fit(rows, name, question),
            GROUPINGS.contains(&&*name.to_lowercase()),
        );
        let is_decision =
            texts(rows, name).all(|text| ["accept", "reject", "ignore"].contains(&&*text));
        let is_weak = is_grouping || is_decision && texts(rows, name).next().is_some();
        let structure = if is_weak {
            table.named_structure(question)
        } else {
            None
        };
        let text = if is_grouping && fit < Fit::Good {
            text_target
        } else {
            None
        };
        return Some(one(structure.or(text).unwrap_or(name)));
    }
    // A number after a pair of sentences says how they are related.
    let of_pair = || {
        if table.siblings(question).len() == 2 {
            table.last_numbers()
        } else {
            None
        }
    };
    let with_parts = |name: String| match &table.parts_of(&name, question)[..] {
        parts @ [_, _, ..] => parts.iter().copied().cloned().collect(),
        _ => vec![name],
    };
    text_target
        .map(one)
        .or_else(|| code_column(paths, question).map(|name| vec![name]))
        .or_else(|| table.counterpart(question).map(one))
        .or_else(|| table.target(question))
        .or_else(|| of_pair().map(one))
        .or_else(|| best_answer(rows, paths, question).map(with_parts))
        .or_else(|| table.other_text(question).map(one))
}

/// Says which parts of the data look like targets, but aren't trained on.
fn notes(table: Table<'_>, question: &str, answer: &str, filter: Option<&str>) -> Vec<String> {
    let mut notes = Vec::new();
    let has = |wanted: &str| table.names.iter().any(|name| name == wanted);
    if answer != "chosen" && has("chosen") && has("rejected") {
        notes.push("to train on the preferred replies instead: --answer chosen".to_owned());
    }
    let is_preferred = ["chosen", "selected", "preferred"]
        .iter()
        .any(|word| answer.contains(word));
    if is_preferred && table.names.iter().any(|name| name.contains("rejected")) {
        notes.push(format!(
            "the replies in \"rejected\" are left out: SFT trains only on those in {answer:?}"
        ));
    }
    notes.extend(
        filter.map(|filter| {
            format!("only replies that are marked as good are trained on ({filter})")
        }),
    );
    let layers = table.tag_layers();
    if layers.len() > 1 && layers.iter().any(|name| *name == answer) {
        let names: Vec<&str> = layers.iter().map(|name| name.as_str()).collect();
        notes.push(format!(
            "of the columns with tags ({}), only {answer:?} is trained on",
            names.join(", ")
        ));
    }
    let extracts = table.extracts(question);
    if extracts.len() > 1 && extracts.iter().any(|name| name == answer) {
        let all = argument(&extracts.join(","));
        notes.push(format!(
            "to learn several columns as one record: --answer {all}"
        ));
    }
    notes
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
    // Among many such columns in the middle of a table, any choice would be arbitrary.
    let is_likely = alike < MANY_CANDIDATES || names.last() == Some(*name);
    (*best >= Fit::Good && is_likely || is_only).then(|| (*name).clone())
}

fn fit(rows: &[Row], name: &str, question: &str) -> Fit {
    if Choices::named_by(rows, name).is_some() {
        return Fit::Choice;
    }
    if PROVENANCE
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known))
    {
        return Fit::None;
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
    let is_long = |text: &String| word_count(text) > 12;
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
            "{file}: the only column is {columns}; each row needs a question and a reference answer, or add --task document to train on whole texts{NO_ANSWERS}"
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
