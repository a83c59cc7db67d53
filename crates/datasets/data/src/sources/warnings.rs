//! Warnings about likely mistakes in a dataset, each with a command that fixes the mistake.

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;
use tina_config::Repair;
use tina_reward::{ReferenceAnswer, ReferenceAnswerKind, task::TaskName};

use crate::{
    Example, Filter, RowFormat,
    conversion::{
        decisions::{self, DECISION},
        markup,
    },
    formats::conversation::last_answer,
    looks::{MAX_LABELS, are_classes, is_address, is_date, label_key, mostly},
    read_example, repairs,
    rows::{Row, field, shown, text},
};

/// A warning about repetitive questions is shown if the average number of rows per distinct
/// question exceeds this limit.
const REPEATS: usize = 5;
/// Maximum number of class labels that are reported as possible mistakes because they occur only
/// once. If more labels occur only once, they are probably intentional.
const MAX_LONE: usize = 2;
/// Maximum number of distinct non-numeric answers that are reported among numbers.
const MAX_NON_NUMERIC: usize = 5;
/// Non-numeric answers are reported only if at least this percentage of the answers are numbers.
const MIN_NUMERIC_PERCENT: usize = 90;
/// The length in bytes up to which a warning quotes a whole answer.
const MAX_QUOTED: usize = 500;

/// Counts how often each reference answer occurs. Counting stops when there are too many distinct
/// answers for a classification dataset.
#[derive(Debug, Default)]
pub(crate) struct LabelCounts {
    /// The answers by their [`label_key`].
    counts: BTreeMap<String, Occurrences>,
    /// The answers without a digit, by their exact spelling, which is what a filter compares.
    non_numeric: BTreeMap<String, Occurrences>,
    numbers: usize,
    examples: usize,
}

/// How often an answer occurs, and where it occurs first.
#[derive(Debug)]
struct Occurrences {
    count: usize,
    answer: String,
    first_id: String,
}

fn count(counts: &mut BTreeMap<String, Occurrences>, key: String, example: &Example) {
    let first = || Occurrences {
        count: 0,
        answer: example.answer.text().to_owned(),
        first_id: example.id.clone(),
    };
    counts.entry(key).or_insert_with(first).count += 1;
}

impl LabelCounts {
    pub(crate) fn add(&mut self, example: &Example) {
        self.examples += 1;
        let answer = example.answer.text();
        if self.counts.len() <= MAX_LABELS {
            count(&mut self.counts, label_key(answer), example);
        }
        // The characters decide, because parsing every answer here would slow down loading. A
        // backslash marks LaTeX such as `\pi`.
        if answer.contains(|c: char| c.is_numeric() || c == '\\') {
            self.numbers += usize::from(!answer.contains(char::is_alphabetic));
        } else if !answer.trim().is_empty() && self.non_numeric.len() <= MAX_NON_NUMERIC {
            count(&mut self.non_numeric, answer.to_owned(), example);
        }
    }

    /// Returns the answer if all examples have the same one.
    fn only(&self) -> Option<&str> {
        if self.examples > 1 && self.counts.len() == 1 {
            // Rows that a program scores may have no answer at all.
            let only = self.counts.values().next().map(|only| only.answer.trim());
            only.filter(|answer| !answer.is_empty())
        } else {
            None
        }
    }

    /// Returns the few answers that aren't numbers, if nearly all others are.
    fn among_numbers(&self) -> Vec<&Occurrences> {
        let are_numbers = 100 * self.numbers >= MIN_NUMERIC_PERCENT * self.examples;
        if !are_numbers || self.non_numeric.len() > MAX_NON_NUMERIC {
            return Vec::new();
        }
        // The verifier understands numbers in words, such as "twelve".
        let is_number = |text| *ReferenceAnswer::read(text).kind() == ReferenceAnswerKind::Number;
        let answers = self.non_numeric.values();
        answers.filter(|entry| !is_number(&entry.answer)).collect()
    }

    /// Returns the answers that occur only once, if all other answers are repeated labels.
    fn singleton_answers(&self) -> Vec<&Occurrences> {
        let is_lone = |entry: &&Occurrences| entry.count == 1 && !entry.answer.trim().is_empty();
        let lone: Vec<&Occurrences> = self.counts.values().filter(is_lone).collect();
        let are_labels = self.counts.len() <= MAX_LABELS
            && self.counts.len() > lone.len() + 1
            && are_classes(self.counts.len(), self.examples);
        if are_labels && lone.len() <= MAX_LONE {
            lone
        } else {
            Vec::new()
        }
    }
}

/// Reports a final assistant message, such as a prefill, that is neither prompt nor target.
fn dropped_reply_warning(format: &RowFormat, sample: &[Row]) -> Option<String> {
    let name = &format.question_field;
    if *name == format.answer_field {
        return None;
    }
    let mut rows = sample
        .iter()
        .filter(|row| format.tools.is_none() || field(row, &format.answer_field).is_some());
    let dropped = rows.find_map(|row| {
        let conversation = crate::parsed(field(row, name)?.into_owned());
        last_answer(&conversation, format.options).filter(|text| !text.trim().is_empty())
    })?;
    Some(format!(
        "the final assistant message of {name:?} is dropped from the prompts, such as {}; to prefill the replies, \
         end the generation prompt of data.chat_template with that text",
        shown(&dropped.into())
    ))
}

/// Says that prompts with chat markup are converted. Within a message, the markup would break the
/// model's template.
fn markup_warning(format: &RowFormat, sample: &[Row]) -> Option<String> {
    let name = &format.question_field;
    if !format.is_chat || !format.options.serialized_cells || *name == format.answer_field {
        return None;
    }
    let mut texts = sample.iter().filter_map(|row| text(&*field(row, name)?));
    texts.any(|text| markup::turns(&text).is_some()).then(|| {
        format!(
            "the prompts in {name:?} have chat markup, so their messages are rendered again with the model's \
             template; data.chat = false uses them as they are"
        )
    })
}

/// Names the repairs that would change the examples of these rows.
pub(crate) fn repair_warnings(format: &RowFormat, sample: &[Row]) -> Vec<String> {
    let mut warnings = Vec::new();
    for repair in [Repair::EndMarkers, Repair::Literals] {
        let repaired = RowFormat {
            repairs: format.repairs.with(repair),
            ..format.clone()
        };
        let changed = sample.iter().find_map(|row| {
            let own = read_example(row, None, 0, format).ok()?;
            (own != read_example(row, None, 0, &repaired).ok()?).then_some(own)
        });
        if let Some(example) = changed {
            let place = format!("the example {}", shown(&example.question.into()));
            warnings.push(repairs::warning(repair, &place));
        }
    }
    warnings
}

/// Returns the warnings for a source. `labels` holds the counts of its answers.
pub(crate) fn for_source(
    source: &str,
    format: &RowFormat,
    sample: &[Row],
    labels: &LabelCounts,
) -> Vec<String> {
    let mut warnings: Vec<String> = question_column_warning(source, format, sample)
        .into_iter()
        .collect();
    warnings.extend(dropped_reply_warning(format, sample));
    warnings.extend(markup_warning(format, sample));
    warnings.extend(repair_warnings(format, sample));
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
    // The remaining warnings are about short answers, which are expected to recur.
    if format.task.is_some_and(TaskName::has_own_metrics) {
        return warnings;
    }
    warnings.extend(labels.only().map(|only| {
        let only = abbreviated(only);
        format!("all examples have the same answer, {only}; to use another column: tina init {source:?} --answer NAME")
    }));
    // Skip the warning about rare labels for function-calling data, where it is normal for an
    // answer to occur in only one row.
    if format.tools.is_some() {
        return warnings;
    }
    warnings.extend(answer_warnings(
        labels,
        &format.answer_field,
        &format.filter,
    ));
    warnings
}

/// Returns the warnings about answers in `field` that differ from all the others.
fn answer_warnings(labels: &LabelCounts, field: &str, filters: &[Filter]) -> Vec<String> {
    let mut warnings = Vec::new();
    let non_numeric = labels.among_numbers();
    if let Some(first) = non_numeric.first() {
        let answers: Vec<&str> = non_numeric
            .iter()
            .map(|entry| entry.answer.as_str())
            .collect();
        let shown: Vec<String> = answers.iter().map(|answer| abbreviated(answer)).collect();
        let count: usize = non_numeric.iter().map(|entry| entry.count).sum();
        warnings.push(format!(
            "the answers are numbers, except for {} in {count} of {} examples, such as example {}; if that is a \
             mistake, {} leaves them out",
            shown.join(", "),
            labels.examples,
            first.first_id,
            exclusion_flag(field, &answers, filters)
        ));
    }
    for lone in labels.singleton_answers() {
        if non_numeric.iter().any(|entry| entry.answer == lone.answer) {
            continue;
        }
        warnings.push(format!(
            "only example {} has the answer {}; if that is a mistake, {} leaves it out",
            lone.first_id,
            abbreviated(&lone.answer),
            exclusion_flag(field, &[&lone.answer], filters)
        ));
    }
    warnings
}

/// Returns the flag, quoted for a shell, that filters out these answers. It repeats the current
/// filters, because `--set` replaces the whole list. Very long answers don't fit in a flag.
fn exclusion_flag(field: &str, answers: &[&str], filters: &[Filter]) -> String {
    if answers.iter().any(|answer| answer.len() > MAX_QUOTED) {
        return "data.max_target_tokens".to_owned();
    }
    let mut list: Vec<String> = filters.iter().map(|filter| quoted(filter.text())).collect();
    for answer in answers {
        list.push(quoted(&format!("{field} != {}", quoted(answer))));
    }
    let list = list.join(", ").replace('\'', r"'\''");
    format!("--set 'data.filter=[{list}]'")
}

/// Quotes an answer, or only its start if it is long.
fn abbreviated(answer: &str) -> String {
    if answer.len() <= MAX_QUOTED {
        return quoted(answer);
    }
    let start: String = answer.chars().take(60).collect();
    format!("{}... ({} bytes)", quoted(&start), answer.len())
}

/// Returns a string literal that is valid in both JSON and TOML. Only TOML forbids a literal DEL.
fn quoted(text: &str) -> String {
    Value::from(text).to_string().replace('\u{7f}', r"\u007f")
}

/// Returns a warning if the question column doesn't seem to contain questions.
fn question_column_warning(source: &str, format: &RowFormat, sample: &[Row]) -> Option<String> {
    let [question_field] = format.question_sources() else {
        return None;
    };
    let texts = |name: &str| -> Vec<String> {
        let texts = sample.iter().map(|row| text(&*field(row, name)?));
        texts.flatten().collect()
    };
    let is_no_text = |text: &String| is_date(text) || is_address(text);
    let are_few = |texts: &[String]| {
        let different = texts.iter().collect::<HashSet<_>>().len();
        different * REPEATS < texts.len()
    };
    let questions = texts(question_field);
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
pub(crate) fn open_quote(file: &str, line: usize) -> String {
    format!(
        "a quoted field that starts on line {line} spans lines that look like separate rows; if the opening \
         quote is a mistake, remove it: sed -i '{line}s/\"//' {file:?}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings_for(answers: &[&str], filters: &[Filter]) -> Vec<String> {
        let mut labels = LabelCounts::default();
        for (answer, id) in answers.iter().zip(1..) {
            labels.add(&Example {
                id: format!("{id}"),
                answer: ReferenceAnswer::read(answer),
                ..Example::default()
            });
        }
        answer_warnings(&labels, "label", filters)
    }

    /// Passes the advised flag through a shell and TOML, as a user who copies it does.
    fn advised_filters(warning: &str) -> Vec<Filter> {
        let (_, flag) = warning.split_once("--set ").unwrap();
        let (argument, _) = flag.rsplit_once(" leaves ").unwrap();
        let mut shell = std::process::Command::new("sh");
        let output = shell
            .args(["-c", &format!("printf %s {argument}")])
            .output()
            .unwrap();
        let table: toml::Table = String::from_utf8(output.stdout).unwrap().parse().unwrap();
        let list = table["data"]["filter"].as_array().unwrap().iter();
        list.map(|text| Filter::parse(text.as_str().unwrap()).unwrap())
            .collect()
    }

    fn keeps(filters: &[Filter], label: &str) -> bool {
        let row = Row::from_iter([("label".to_owned(), label.into())]);
        filters.iter().all(|filter| filter.keeps(&row))
    }

    #[test]
    fn another_spelling_is_not_a_lone_label() {
        let mut answers = vec!["BILLING", "Re\u{301}clamation"];
        answers.extend(["Billing", "Réclamation"].repeat(12));
        assert_eq!(warnings_for(&answers, &[]), [""; 0]);
    }

    #[test]
    fn the_advised_filter_works_for_any_label() {
        for label in [
            "Re\u{301}clamation",
            "can't",
            "a \"b\" \\ $c",
            "a\u{7f}\u{1}\nb",
            "a in [b] == 😀",
        ] {
            let mut answers = ["yes", "no"].repeat(10);
            answers.push(label);
            let filters = advised_filters(&warnings_for(&answers, &[])[0]);
            assert!(!keeps(&filters, label) && keeps(&filters, "yes"), "{label}");
        }
    }

    #[test]
    fn a_few_words_among_numbers_are_reported() {
        let numbers: Vec<String> = (0..60).map(|number| format!("{number}.5")).collect();
        let mut answers: Vec<&str> = numbers.iter().map(String::as_str).collect();
        assert!(warnings_for(&answers, &[]).is_empty());
        answers.extend(["n/a", "N/A", "n/a", r"\pi"]);
        let warnings = warnings_for(&answers, &[Filter::parse("label != 0.5").unwrap()]);
        assert!(
            warnings[0].contains(r#""N/A", "n/a" in 3 of 64"#),
            "{warnings:?}"
        );
        let filters = advised_filters(&warnings[0]);
        let kept = ["n/a", "N/A", "0.5", "1.5"].map(|label| keeps(&filters, label));
        assert_eq!(kept, [false, false, false, true]);
        answers.extend(["none"; 20]);
        assert!(warnings_for(&answers, &[]).is_empty());
        let mut ratings = ["1", "2"].repeat(10);
        ratings.push("n/a");
        assert_eq!(warnings_for(&ratings, &[]).len(), 1);
    }
}
