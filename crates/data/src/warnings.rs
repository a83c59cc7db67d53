//! What looks wrong in a source's problems, each with the command that mends it.

use std::collections::{BTreeMap, HashSet};

use super::{
    Example, RowFormat,
    answer_kinds::{MAX_LABELS, mostly},
    decisions::{self, DECISION},
    looks::{is_address, is_date},
    rows::{Row, field, text},
};

/// Rows for each label, on average, from which on a label of one row alone is told.
const ROWS_PER_LABEL: usize = 5;
/// Rows for each question from which on they are told to repeat.
const REPEATS: usize = 5;
/// Such labels that are told. Where there are more, they are probably meant.
const MAX_LONE: usize = 2;

/// How often each answer is given, while there are few different ones.
#[derive(Debug, Default)]
pub(super) struct Labels {
    /// With the name of the first problem.
    counts: BTreeMap<String, (usize, String)>,
    examples: usize,
}

impl Labels {
    pub(super) fn add(&mut self, example: &Example) {
        self.examples += 1;
        if self.counts.len() <= MAX_LABELS {
            let label = example.answer.text().trim().to_owned();
            let first = || (0, example.id.clone());
            self.counts.entry(label).or_insert_with(first).0 += 1;
        }
    }

    /// The answer that all problems have.
    fn only(&self) -> Option<&String> {
        let is_only = self.examples > 1 && self.counts.len() == 1;
        self.counts.keys().next().filter(|_| is_only)
    }

    /// Answers of one problem alone, with its name, where all others come again and again.
    fn lone(&self) -> Vec<(&String, &String)> {
        let counts = self.counts.iter();
        let lone = counts.filter(|(label, (count, _))| *count == 1 && !label.is_empty());
        let lone: Vec<_> = lone.map(|(label, (_, id))| (label, id)).collect();
        let are_labels = self.counts.len() <= MAX_LABELS
            && self.counts.len() > lone.len() + 1
            && self.examples >= ROWS_PER_LABEL * self.counts.len();
        match are_labels && lone.len() <= MAX_LONE {
            true => lone,
            false => Vec::new(),
        }
    }
}

/// Doubts about the problems of a source, whose answers are in `labels`.
pub(super) fn of(source: &str, format: &RowFormat, sample: &[Row], labels: &Labels) -> Vec<String> {
    let mut warnings: Vec<String> = of_questions(source, format, sample).into_iter().collect();
    if format.answer_field == DECISION && decisions::are_in(sample) {
        warnings.push(format!(
            "the answers are what an annotator decided on each row; to say what about: tina init {source:?} --instruction \
             \"Is ... right? Answer with accept or reject.\""
        ));
    }
    if decisions::filter(sample, format).is_some() {
        warnings.push(format!(
            "only rows that an annotator accepted are asked ({DECISION:?} says which)"
        ));
    }
    warnings.extend(labels.only().map(|only| {
        format!("all problems are answered with {only:?}; to take another column: tina init {source:?} --answer NAME")
    }));
    // A call that only one row has is nothing unusual.
    let lone = labels.lone().into_iter().filter(|_| format.tools.is_none());
    warnings.extend(lone.map(|(label, id)| {
        let filter = format!("{} != {label:?}", format.answer_field);
        format!(
            "only problem {id} is answered with {label:?}; if that is no answer: --set 'data.filter=[{filter:?}]' leaves it out"
        )
    }));
    warnings
}

/// The doubt about a column of questions that holds something else.
fn of_questions(source: &str, format: &RowFormat, sample: &[Row]) -> Option<String> {
    let texts = |name: &str| -> Vec<String> {
        let texts = sample.iter().map(|row| text(&*field(row, name)?));
        texts.flatten().collect()
    };
    let is_no_text = |text: &String| is_date(text) || is_address(text);
    let are_few = |texts: &[String]| {
        let different = texts.iter().collect::<HashSet<_>>().len();
        different * REPEATS < texts.len()
    };
    let questions = texts(&format.question_field);
    let first = questions.first()?;
    let what = if mostly(&questions, is_no_text) {
        "dates or addresses"
    } else if are_few(&questions) && format.parts.asked().is_empty() {
        "the same few again and again"
    } else {
        return None;
    };
    let has_words = |text: &String| text.split_whitespace().count() > 1 && !is_no_text(text);
    let mut others = sample.first()?.keys().filter(|name| {
        let texts = texts(name);
        **name != format.answer_field && mostly(&texts, has_words) && !are_few(&texts)
    });
    let fix = match others.next() {
        Some(name) => format!("to ask another column: tina init {source:?} --question {name:?}"),
        None => "no other column has texts to ask".to_owned(),
    };
    Some(format!(
        "the questions are {what}, such as {first:?}; {fix}"
    ))
}

/// The doubt about a quoted text that goes on over lines that look like rows.
pub(super) fn open_quote(file: &str, line: usize) -> String {
    format!(
        "a text that begins in line {line} goes on over lines that look like rows of their own; if its first quotation mark \
         is one too many: sed -i '{line}s/\"//' {file:?}"
    )
}
