//! Warnings about likely mistakes in a dataset, each with a command that fixes the mistake.

use std::collections::{BTreeMap, HashSet};

use super::{
    Example, RowFormat,
    answer_kinds::{MAX_LABELS, mostly},
    decisions::{self, DECISION},
    looks::{is_address, is_date},
    rows::{Row, field, text},
};

/// The minimum average number of rows per class label for warning about labels that occur only
/// once. With fewer rows, rare labels are expected.
const ROWS_PER_LABEL: usize = 5;
/// A warning about repetitive questions is shown if the average number of rows per distinct
/// question exceeds this limit.
const REPEATS: usize = 5;
/// Maximum number of class labels that are reported as possible mistakes because they occur only
/// once. If more labels occur only once, they are probably intentional.
const MAX_LONE: usize = 2;

/// Counts how often each reference answer occurs. Counting stops when there are too many distinct
/// answers for a classification dataset.
#[derive(Debug, Default)]
pub(super) struct LabelCounts {
    /// Maps each answer to its count and the id of its first example.
    counts: BTreeMap<String, (usize, String)>,
    examples: usize,
}

impl LabelCounts {
    pub(super) fn add(&mut self, example: &Example) {
        self.examples += 1;
        if self.counts.len() <= MAX_LABELS {
            let label = example.answer.text().trim().to_owned();
            let first = || (0, example.id.clone());
            self.counts.entry(label).or_insert_with(first).0 += 1;
        }
    }

    /// Returns the answer if all examples have the same one.
    fn only(&self) -> Option<&String> {
        if self.examples > 1 && self.counts.len() == 1 {
            self.counts.keys().next()
        } else {
            None
        }
    }

    /// Returns the answers that occur only once, with their example ids, if all other answers are
    /// repeated labels.
    fn lone(&self) -> Vec<(&String, &String)> {
        let counts = self.counts.iter();
        let lone = counts.filter(|(label, (count, _))| *count == 1 && !label.is_empty());
        let lone: Vec<_> = lone.map(|(label, (_, id))| (label, id)).collect();
        let are_labels = self.counts.len() <= MAX_LABELS
            && self.counts.len() > lone.len() + 1
            && self.examples >= ROWS_PER_LABEL * self.counts.len();
        if are_labels && lone.len() <= MAX_LONE {
            lone
        } else {
            Vec::new()
        }
    }
}

/// Returns the warnings for a source. `labels` holds the counts of its answers.
pub(super) fn for_source(
    source: &str,
    format: &RowFormat,
    sample: &[Row],
    labels: &LabelCounts,
) -> Vec<String> {
    let mut warnings: Vec<String> = question_column_warning(source, format, sample)
        .into_iter()
        .collect();
    if format.answer_field == DECISION && decisions::are_in(sample) {
        warnings.push(format!(
            "the answers are an annotator's accept/reject decisions, but the prompts don't ask for a decision. Add \
             your own question, for example: tina init {source:?} --instruction \
             \"Is this label correct? Answer with accept or reject.\""
        ));
    }
    if decisions::filter(sample, format).is_some() {
        warnings.push(format!(
            "only rows that an annotator accepted are used (see the field {DECISION:?})"
        ));
    }
    warnings.extend(labels.only().map(|only| {
        format!("all examples have the same answer, {only:?}; to use another column: tina init {source:?} --answer NAME")
    }));
    // Skip the warning about rare labels for function-calling data, where it is normal for an
    // answer to occur in only one row.
    if format.tools.is_some() {
        return warnings;
    }
    warnings.extend(labels.lone().into_iter().map(|(label, id)| {
        let filter = format!("{} != {label:?}", format.answer_field);
        format!(
            "only example {id} has the answer {label:?}; if that is a mistake, --set 'data.filter=[{filter:?}]' leaves it out"
        )
    }));
    warnings
}

/// Returns a warning if the question column doesn't seem to contain questions.
fn question_column_warning(source: &str, format: &RowFormat, sample: &[Row]) -> Option<String> {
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
    } else if are_few(&questions) && format.parts.prompt_fields().is_empty() {
        "a few repeated values"
    } else {
        return None;
    };
    let has_words = |text: &String| text.split_whitespace().count() > 1 && !is_no_text(text);
    let mut others = sample.first()?.keys().filter(|name| {
        let texts = texts(name);
        **name != format.answer_field && mostly(&texts, has_words) && !are_few(&texts)
    });
    let fix = match others.next() {
        Some(name) => format!("to use another column: tina init {source:?} --question {name:?}"),
        None => "no other column contains suitable text".to_owned(),
    };
    Some(format!(
        "the questions are {what}, such as {first:?}; {fix}"
    ))
}

/// Returns the warning for a quoted field that spans lines which look like table rows.
pub(super) fn open_quote(file: &str, line: usize) -> String {
    format!(
        "a quoted field that starts on line {line} spans lines that look like separate rows; if the opening \
         quote is a mistake, remove it: sed -i '{line}s/\"//' {file:?}"
    )
}
