//! Decides whether the answer verifier can use the ground truth of an RL dataset. One file may mix
//! several sources, such as mathematics and code, so each source is examined separately.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use tina_data::{
    Source, input_text, parsed,
    rows::{self, Row, field},
};
use tina_reward::{ReferenceAnswer, Verifier, code::Tests};

use crate::{
    DetectError, checkers,
    kind::{TargetKind, occurs_in},
    table::Table,
};

/// The fields that name a row's source, in verl and in open-instruct.
const SOURCE_FIELDS: [&str; 2] = ["data_source", "dataset"];
/// The number of rows of each source that are examined.
const EXAMINED_ROWS: usize = 200;
/// A field with more values than this doesn't name sources, and the rest is examined together.
const MAX_SOURCES: usize = 200;
/// A constant ground truth is only taken as a sign of a puzzle from this many different rows on.
const MIN_PATTERN_ROWS: usize = 10;

/// The sources of a dataset, by how they can be scored.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// The field that names each row's source.
    field: &'static str,
    /// The sources whose ground truth is an answer for the verifier.
    pub(crate) verifiable: Vec<String>,
    /// The sources whose ground truth is tests that the `code` reward can run.
    pub(crate) with_tests: Vec<String>,
    /// The sources that need a reward function.
    pub(crate) others: Vec<String>,
}

/// A row's prompt, as JSON if it is a conversation, and its ground truth.
struct Case {
    prompt: String,
    truth: Value,
}

impl Sources {
    /// Reads the whole dataset if its rows name their source, because sources are rarely shuffled.
    pub(crate) fn examine(
        source: &Source,
        table: &Table,
        question: &str,
        reference: &str,
    ) -> Result<Self, DetectError> {
        let source_field = SOURCE_FIELDS.into_iter().find(|name| table.has(name));
        let mut cases = BTreeMap::<String, Vec<Case>>::new();
        let mut add = |row: &Row| {
            let name = source_field.and_then(|name| rows::text(row.get(name)?));
            let mut name = name.unwrap_or_default();
            if cases.len() >= MAX_SOURCES && !cases.contains_key(&name) {
                name.clear();
            }
            let own = cases.entry(name).or_default();
            if own.len() < EXAMINED_ROWS {
                let truth = field(row, reference).unwrap_or_default();
                own.push(Case {
                    prompt: input_text(row, question).unwrap_or_default(),
                    truth: truth.into_owned(),
                });
            }
        };
        match source_field {
            Some(name) => for_each_row(source, &[name, question, reference], &mut add)?,
            None => table.rows.iter().for_each(add),
        }
        let mut sources = Self {
            field: source_field.unwrap_or_default(),
            ..Self::default()
        };
        for (name, cases) in cases {
            match unverifiable_kind(&cases) {
                None => sources.verifiable.push(name),
                Some(TargetKind::Tests) => sources.with_tests.push(name),
                Some(_) => sources.others.push(name),
            }
        }
        Ok(sources)
    }

    /// Returns the condition for the rows of these sources.
    pub(crate) fn filter(&self, names: &[String]) -> String {
        let value = |name: &String| match name.as_str() {
            "" => Value::Null,
            name => name.into(),
        };
        format!(
            "{} in {}",
            self.field,
            names.iter().map(value).collect::<Value>()
        )
    }
}

/// Visits the rows that parse. The survey reports the others later.
fn for_each_row(
    source: &Source,
    wanted: &[&str],
    visit: &mut dyn FnMut(&Row),
) -> Result<(), DetectError> {
    let wanted: Vec<String> = wanted.iter().map(|name| (*name).to_owned()).collect();
    for file in source.files()? {
        for row in file.rows(&wanted)? {
            if let (_, Ok(row)) = row?.parse() {
                visit(&row);
            }
        }
    }
    Ok(())
}

/// Returns what the ground truth is, unless it is an answer that the verifier can compare with.
fn unverifiable_kind(cases: &[Case]) -> Option<TargetKind> {
    let share = |test: &dyn Fn(&Case) -> bool| {
        cases.iter().filter(|case| test(case)).count() as f64 / cases.len() as f64
    };
    if share(&has_runnable_tests) > 0.5 {
        return Some(TargetKind::Tests);
    }

    // One-shot RL repeats a few problems to fill a batch. What their answers share may be chance.
    let prompts: BTreeSet<&str> = cases.iter().map(|case| case.prompt.as_str()).collect();
    let has_many_rows = cases.len() >= MIN_PATTERN_ROWS;
    let is_repeated = has_many_rows && prompts.len() < MIN_PATTERN_ROWS;

    // In puzzles such as Countdown and 24, the ground truth is the goal, or one of many solutions. The
    // verifier would compare only their values, and accept the bare goal.
    let is_constant = has_many_rows && share(&|case| case.truth == cases[0].truth) == 1.0;
    let is_given = is_constant || share(&is_number_in_prompt) > 0.9;
    let is_goal = (is_given && !is_repeated) || share(&is_calculation) > 0.5;
    (is_goal || share(&is_verifiable) < 0.9).then_some(TargetKind::CheckerData)
}

fn has_runnable_tests(case: &Case) -> bool {
    let truth = parsed(case.truth.clone());
    let is_case_list = truth[0].get("input").is_some();
    (is_case_list || checkers::are_tests(&truth)) && Tests::read(&truth, &Row::new()).is_ok()
}

fn is_number_in_prompt(case: &Case) -> bool {
    let text = rows::text(&case.truth).unwrap_or_default();
    text.parse::<f64>().is_ok() && occurs_in(&text, &case.prompt)
}

/// Whether the ground truth is arithmetic that hasn't been worked out, such as `(3 + 5) * 3`.
fn is_calculation(case: &Case) -> bool {
    let text = rows::text(&case.truth).unwrap_or_default();
    let operators = text.matches(['+', '*', '×', '÷', '/', '-']).count();
    let is_date = tina_data::looks::is_date(&text);
    operators > 1 && !is_date && !text.contains(|c: char| c.is_alphabetic() || c == ',')
}

fn is_verifiable(case: &Case) -> bool {
    // In a string, a list of numbers is an interval or a vector, which the verifier understands.
    let unpacked = parsed(case.truth.clone());
    let is_object = unpacked.is_object() || unpacked[0].is_object();
    let is_one_number = case
        .truth
        .as_array()
        .is_some_and(|items| matches!(items[..], [Value::Number(_)]));
    if is_object || checkers::is_structure(&case.truth) && !is_one_number {
        return false;
    }
    let answers = rows::answers(&case.truth).unwrap_or_default();
    let is_usable = |text: &String| {
        let reference = ReferenceAnswer::read(text);
        Verifier::General.unscorable_reason(&reference).is_none()
    };
    answers.iter().any(is_usable)
}
