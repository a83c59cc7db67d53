//! Tells what kind of short answer a dataset has, such as labels, extracted spans or numbers.

use std::collections::BTreeMap;

use rayon::prelude::*;
use tina_data::{
    looks::{MAX_LABELS, are_classes, label_key, mostly},
    shows_choices,
};
use tina_reward::{ReferenceAnswer, ReferenceAnswerKind, calls::reference_function_names};

use super::TargetKind;

/// A dataset with no more distinct numeric answers than this limit (such as only 0 and 1) is
/// treated as classification, even if its questions look like calculations.
const MAX_CLASSES: usize = 3;
/// English words for numbers. A question that contains such a word or a digit may be a calculation
/// rather than a classification task.
const NUMBERS: &str =
    "two three four five six seven eight nine ten eleven twelve twenty half twice";

impl TargetKind {
    /// Detects the kind from pairs of a question and its reference answer, for rows without tests
    /// or a choices field. `asks` is true if the inputs are actual questions, and false if they are
    /// documents to classify or extract from.
    pub fn from_short_answers(examples: &[(&str, &ReferenceAnswer)], asks: bool) -> Self {
        // A single answer with a tool call marks the dataset as function calling, because the other
        // examples may be requests that need no call.
        if examples
            .iter()
            .any(|(_, reference)| reference_function_names(reference.text()).is_some())
        {
            return Self::Calls;
        }

        let kinds: Vec<&ReferenceAnswerKind> = examples
            .par_iter()
            .map(|(_, reference)| reference.kind())
            .collect();
        let are_letters = asks
            && kinds
                .iter()
                .all(|kind| **kind == ReferenceAnswerKind::Letter);
        if are_letters && mostly(examples, |(question, _)| shows_choices(question)) {
            return Self::Choice;
        }

        let labels = labels(examples, asks);
        if let Some(labels) = &labels
            && labels.len() <= MAX_LABELS
        {
            return Self::Label(labels.clone());
        }
        if mostly(examples, |(question, reference)| {
            occurs_in(reference.text(), question)
        }) {
            return Self::Extract;
        }
        if let Some(labels) = labels {
            return Self::Label(labels);
        }
        Self::from_open_answers(examples, &kinds)
    }

    /// Tells numbers, words and formulas apart. `kinds` has the kind of each example's answer.
    fn from_open_answers(
        examples: &[(&str, &ReferenceAnswer)],
        kinds: &[&ReferenceAnswerKind],
    ) -> Self {
        if kinds
            .iter()
            .all(|kind| **kind == ReferenceAnswerKind::Number)
        {
            return Self::Number;
        }
        if mostly(kinds, |kind| **kind == ReferenceAnswerKind::Number) {
            return Self::MostlyNumber;
        }
        if mostly(kinds, |kind| is_text(kind)) {
            return Self::Words;
        }

        // Answers that contain words are treated as free text even if they parse as mathematical
        // expressions, as some SQL queries do.
        if mostly(examples, |(_, reference)| has_word(reference.text())) {
            return Self::Words;
        }
        Self::Formula
    }
}

fn is_text(kind: &ReferenceAnswerKind) -> bool {
    matches!(
        kind,
        ReferenceAnswerKind::Text | ReferenceAnswerKind::Unparsable(_)
    )
}

/// Returns whether the text contains a word that is longer than a mathematical function name and
/// isn't a LaTeX command.
fn has_word(text: &str) -> bool {
    let mut parts = text.split(|c: char| !c.is_alphabetic() && c != '\\');
    parts.any(|part| part.chars().count() > 4 && !part.contains('\\'))
}

/// The spellings of one label with their counts, in order of first occurrence.
#[derive(Debug, Default)]
struct Spellings<'a>(Vec<(&'a str, usize)>);

impl<'a> Spellings<'a> {
    fn add(&mut self, spelling: &'a str) {
        match self.0.iter_mut().find(|(known, _)| *known == spelling) {
            Some((_, count)) => *count += 1,
            None => self.0.push((spelling, 1)),
        }
    }

    /// Returns the most frequent spelling. The earlier one wins a tie.
    fn most_frequent(&self) -> String {
        let best = self.0.iter().rev().max_by_key(|(_, count)| *count);
        best.map_or("", |(spelling, _)| spelling).to_owned()
    }
}

/// Returns the class labels if the reference answers are a small set of repeated values.
fn labels(examples: &[(&str, &ReferenceAnswer)], asks: bool) -> Option<Vec<String>> {
    let mut labels = BTreeMap::<String, Spellings<'_>>::new();
    for (_, reference) in examples {
        let label = reference.text().trim();
        labels.entry(label_key(label)).or_default().add(label);
    }
    let has_letter = |label: &String| label.chars().any(char::is_alphabetic);
    let are_names = !asks
        || labels.len() <= MAX_CLASSES
        || labels.keys().all(has_letter)
        || mostly(examples, |(question, _)| !has_number(question));
    let are_repeated = are_classes(labels.len(), examples.len());
    let mut labels: Vec<String> = labels.values().map(Spellings::most_frequent).collect();
    let number = |label: &String| label.parse::<f64>().ok();
    if labels.iter().all(|label| number(label).is_some()) {
        labels.sort_by(|a, b| number(a).partial_cmp(&number(b)).unwrap_or(a.cmp(b)));
    }
    (labels.len() >= 2 && are_names && are_repeated).then_some(labels)
}

/// Returns whether the text contains a number, in digits or in words.
fn has_number(text: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_alphanumeric());
    words.any(|word| {
        let is_known = |known| word.eq_ignore_ascii_case(known);
        word.contains(|c: char| c.is_numeric()) || NUMBERS.split(' ').any(is_known)
    })
}

/// Returns whether the answer occurs in the text, either as whole words or as an equal number.
pub(crate) fn occurs_in(answer: &str, text: &str) -> bool {
    if let Some(number) = number(answer) {
        let mut words = text.split(|c: char| !c.is_ascii_digit() && !".,".contains(c));
        return words.any(|word| self::number(word).as_ref() == Some(&number));
    }
    let plain = |text: &str| {
        let words: Vec<String> = text.split_whitespace().map(str::to_lowercase).collect();
        words.join(" ")
    };
    let (answer, text) = (plain(answer), plain(text));
    !answer.is_empty()
        && text.match_indices(&answer).any(|(at, found)| {
            let (before, after) = (&text[..at], &text[at + found.len()..]);
            !before.ends_with(char::is_alphanumeric) && !after.starts_with(char::is_alphanumeric)
        })
}

/// Normalizes a number, so that `$1,250.50`, `1.250,5` and `1250.50` compare equal. Returns `None`
/// if the text isn't a number.
fn number(text: &str) -> Option<String> {
    let text = text.trim_matches(|c: char| !c.is_alphanumeric());
    if text.is_empty() || !text.chars().all(|c| c.is_ascii_digit() || ".,".contains(c)) {
        return None;
    }
    // A separator that is followed by exactly three digits is a thousands separator.
    let decimals = text
        .rsplit_once(['.', ','])
        .filter(|(_, after)| after.len() != 3);
    let (whole, decimals) = decimals.unwrap_or((text, ""));
    let whole = whole.replace(['.', ','], "");
    let (whole, decimals) = (
        whole.trim_start_matches('0'),
        decimals.trim_end_matches('0'),
    );
    Some(format!("{whole}.{decimals}"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn an_answer_is_found_in_a_text_however_it_is_written() {
        for (answer, text, occurs) in [
            ("$9.11", "Tax 0.60\nTotal: 9.11\nCash 10.00", true),
            ("1250.5", "Summe 1.250,50 EUR", true),
            ("10432.0", "My number is 10432.", true),
            ("12", "What is 7 + 5?", false),
            ("5", "It costs 5.30", false),
            ("anna schmidt", "Best regards,\nAnna\nSchmidt", true),
            ("Tom", "See you tomorrow", false),
            ("2024-03-25", "On 2024-03-25, at noon", true),
            ("", "anything", false),
        ] {
            assert_eq!(occurs_in(answer, text), occurs, "{answer} in {text}");
        }
    }

    #[test]
    fn the_kind_of_answers_follows_from_what_they_are() {
        let kind = |answer: &dyn Fn(usize) -> String, asks| {
            let example = |number| {
                let question = format!("Item {number} costs {number}.50");
                (question, ReferenceAnswer::read(&answer(number)))
            };
            let examples: Vec<(String, ReferenceAnswer)> = (0..100).map(example).collect();
            let examples = examples
                .iter()
                .map(|(question, reference)| (&**question, reference));
            TargetKind::from_short_answers(&examples.collect::<Vec<_>>(), asks)
        };
        let stars = |number: usize| ["10", "2", "5", "1"][number % 4].to_owned();
        let labels = ["1", "2", "5", "10"].map(str::to_owned).to_vec();
        assert_eq!(kind(&stars, false), TargetKind::Label(labels));
        assert_eq!(kind(&stars, true), TargetKind::Number);
        let letters = |number: usize| ["A", "B", "C", "D"][number % 4].to_owned();
        let reference = ReferenceAnswer::read("B");
        let asked = [("Which is 5? (A) 4 (B) 5", &reference)];
        assert_eq!(
            TargetKind::from_short_answers(&asked, true),
            TargetKind::Choice
        );
        // Single-letter answers are treated as class labels, not multiple choice, if the prompt
        // doesn't list any choices.
        assert_matches!(kind(&letters, true), TargetKind::Label(_));
        assert_matches!(kind(&letters, false), TargetKind::Label(_));
        assert_eq!(
            kind(&|number| format!("${number}.5"), false),
            TargetKind::Extract
        );
    }

    #[test]
    fn a_label_is_listed_once_in_its_most_frequent_spelling() {
        let mut answers = vec!["BILLING", "Re\u{301}clamation"];
        answers.extend(["Billing", "Réclamation"].repeat(6));
        let references: Vec<_> = answers.into_iter().map(ReferenceAnswer::read).collect();
        let examples: Vec<_> = references.iter().map(|answer| ("Hi", answer)).collect();
        assert_eq!(
            labels(&examples, false).unwrap(),
            ["Billing", "Réclamation"]
        );
    }

    #[test]
    fn numbers_are_classes_where_questions_have_none() {
        let kind = |question: &dyn Fn(usize, usize) -> String| {
            let example = |number: usize| {
                let answer = number % 4 + number % 3;
                let question = question(number % 4, number % 3);
                (question, ReferenceAnswer::read(&answer.to_string()))
            };
            let examples: Vec<(String, ReferenceAnswer)> = (0..120).map(example).collect();
            let examples = examples
                .iter()
                .map(|(question, reference)| (&**question, reference));
            TargetKind::from_short_answers(&examples.collect::<Vec<_>>(), true)
        };
        let places = ["Yugoslavia", "Rome", "the Nile", "Dublin in 1916"];
        let classes = ["0", "1", "2", "3", "4", "5"].map(str::to_owned).to_vec();
        let asked =
            kind(&|a, b| format!("{} is {}?", ["Who", "What", "Where"][b], places[a / 3 * 3]));
        assert_eq!(
            asked,
            TargetKind::Number,
            "a quarter of the questions has a number"
        );
        let asked = kind(&|a, b| format!("{} is {}?", ["Who", "What", "Where"][b], places[a % 3]));
        assert_eq!(asked, TargetKind::Label(classes));
        assert_eq!(
            kind(&|a, b| format!("What is {a} + {b}?")),
            TargetKind::Number
        );
        let words = ["two", "Three", "four", "five"];
        let asked = kind(&|a, b| {
            format!(
                "Tom has {} nuts and eats {}. How many are left?",
                words[a], words[b]
            )
        });
        assert_eq!(asked, TargetKind::Number);
    }
}
