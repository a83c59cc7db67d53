//! What problems are answered with: labels, extracts, numbers. It decides how a model is best told and taught to answer.

use std::collections::BTreeMap;

use rayon::prelude::*;
use tina_reward::{Kind, ReferenceAnswer, calls::names_of_gold};

use super::choices::are_shown;

/// Most labels that the model is told to choose from. More would fill the prompt, and are learned from right answers.
pub const MAX_LABELS: usize = 30;
/// Most numbers that are taken for labels, such as 0 and 1, where the question may ask for a calculation.
const MAX_CLASSES: usize = 3;
/// Numbers that questions have in words. With those in digits they tell a calculation from a class.
const NUMBERS: &str =
    "two three four five six seven eight nine ten eleven twelve twenty half twice";
/// Fewest rows for each label, on average.
const ROWS_PER_LABEL: usize = 5;

/// What the problems are answered with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnswerKind {
    /// Code, which the row's tests judge.
    Code,
    /// Calls of functions.
    Calls,
    /// The letter of a choice.
    Choice,
    /// One of these, the same in all problems, as the first of them is written.
    Labels(Vec<String>),
    /// Words or a number that stand in the question's text: the total of a receipt, the name in a mail.
    Extract,
    /// A number that has to be worked out.
    Number,
    /// An expression, a point, an equation: mathematics other than numbers alone.
    Formula,
    /// Words that don't stand in the question.
    Words,
}

impl AnswerKind {
    /// The kind for these questions and right answers, which have neither tests nor choices of their own. `asks`: the
    /// questions ask something, rather than being texts about which something is asked.
    pub fn of(examples: &[(&str, &ReferenceAnswer)], asks: bool) -> Self {
        let has_calls =
            |(_, reference): &(&str, &ReferenceAnswer)| names_of_gold(reference.text()).is_some();
        // To call nothing where no function fits is an answer, too.
        if examples.iter().any(has_calls) {
            return Self::Calls;
        }
        let kinds: Vec<&Kind> = examples
            .par_iter()
            .map(|(_, reference)| reference.kind())
            .collect();
        let are_letters = asks && kinds.iter().all(|kind| **kind == Kind::Letter);
        if are_letters && mostly(examples, |(question, _)| are_shown(question)) {
            return Self::Choice;
        }
        let labels = labels(examples, asks);
        let are_few = |labels: &Vec<String>| labels.len() <= MAX_LABELS;
        if let Some(labels) = labels.as_ref().filter(|labels| are_few(labels)) {
            return Self::Labels(labels.clone());
        }
        if mostly(examples, |(question, reference)| {
            stands_in(reference.text(), question)
        }) {
            return Self::Extract;
        }
        if let Some(labels) = labels {
            return Self::Labels(labels);
        }
        let is_text = |kind: &&Kind| matches!(kind, Kind::Text | Kind::NotUnderstood(_));
        match () {
            () if mostly(&kinds, |kind| **kind == Kind::Number) => Self::Number,
            () if mostly(&kinds, is_text) => Self::Words,
            // Some SQL can be read as mathematics.
            () if mostly(examples, |(_, reference)| has_word(reference.text())) => Self::Words,
            () => Self::Formula,
        }
    }
}

/// Whether a text has a word, which is longer than the names of functions and isn't a command of LaTeX.
fn has_word(text: &str) -> bool {
    let mut parts = text.split(|c: char| !c.is_alphabetic() && c != '\\');
    parts.any(|part| part.chars().count() > 4 && !part.contains('\\'))
}

/// True for four fifths of the items or more.
pub fn mostly<T>(items: &[T], is: impl Fn(&T) -> bool) -> bool {
    5 * items.iter().filter(|item| is(item)).count() >= 4 * items.len()
}

/// What all problems are answered with, where that is little and comes again and again.
fn labels(examples: &[(&str, &ReferenceAnswer)], asks: bool) -> Option<Vec<String>> {
    let mut labels = BTreeMap::<String, &str>::new();
    for (_, reference) in examples {
        let label = reference.text().trim();
        labels.entry(label.to_lowercase()).or_insert(label);
    }
    let has_letter = |label: &String| label.chars().any(char::is_alphabetic);
    let are_names = !asks
        || labels.len() <= MAX_CLASSES
        || labels.keys().all(has_letter)
        || mostly(examples, |(question, _)| !has_number(question));
    let are_repeated = ROWS_PER_LABEL * labels.len() <= examples.len();
    let mut labels: Vec<String> = labels.into_values().map(str::to_owned).collect();
    let number = |label: &String| label.parse::<f64>().ok();
    if labels.iter().all(|label| number(label).is_some()) {
        labels.sort_by(|a, b| number(a).partial_cmp(&number(b)).unwrap_or(a.cmp(b)));
    }
    (labels.len() >= 2 && are_names && are_repeated).then_some(labels)
}

/// Whether something can be worked out with a text's numbers.
fn has_number(text: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_alphanumeric());
    words.any(|word| {
        let is_known = |known| word.eq_ignore_ascii_case(known);
        word.contains(|c: char| c.is_numeric()) || NUMBERS.split(' ').any(is_known)
    })
}

/// Whether an answer stands in a text, word for word or as the same number.
pub fn stands_in(answer: &str, text: &str) -> bool {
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

/// A number's digits, the same for `$1,250.50`, `1.250,5` and `1250.50`. `None`: there is something else in it.
fn number(text: &str) -> Option<String> {
    let text = text.trim_matches(|c: char| !c.is_alphanumeric());
    if text.is_empty() || !text.chars().all(|c| c.is_ascii_digit() || ".,".contains(c)) {
        return None;
    }
    // Three digits behind a mark are thousands.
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
            assert_eq!(stands_in(answer, text), occurs, "{answer} in {text}");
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
            AnswerKind::of(&examples.collect::<Vec<_>>(), asks)
        };
        let stars = |number: usize| ["10", "2", "5", "1"][number % 4].to_owned();
        let labels = ["1", "2", "5", "10"].map(str::to_owned).to_vec();
        assert_eq!(kind(&stars, false), AnswerKind::Labels(labels));
        assert_eq!(kind(&stars, true), AnswerKind::Number);
        let letters = |number: usize| ["A", "B", "C", "D"][number % 4].to_owned();
        let reference = ReferenceAnswer::read("B");
        let asked = [("Which is 5? (A) 4 (B) 5", &reference)];
        assert_eq!(AnswerKind::of(&asked, true), AnswerKind::Choice);
        // Nobody can choose from what isn't shown.
        assert!(matches!(kind(&letters, true), AnswerKind::Labels(_)));
        assert!(matches!(kind(&letters, false), AnswerKind::Labels(_)));
        assert_eq!(
            kind(&|number| format!("${number}.5"), false),
            AnswerKind::Extract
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
            AnswerKind::of(&examples.collect::<Vec<_>>(), true)
        };
        let places = ["Yugoslavia", "Rome", "the Nile", "Dublin in 1916"];
        let classes = ["0", "1", "2", "3", "4", "5"].map(str::to_owned).to_vec();
        let asked =
            kind(&|a, b| format!("{} is {}?", ["Who", "What", "Where"][b], places[a / 3 * 3]));
        assert_eq!(
            asked,
            AnswerKind::Number,
            "a quarter of the questions has a number"
        );
        let asked = kind(&|a, b| format!("{} is {}?", ["Who", "What", "Where"][b], places[a % 3]));
        assert_eq!(asked, AnswerKind::Labels(classes));
        assert_eq!(
            kind(&|a, b| format!("What is {a} + {b}?")),
            AnswerKind::Number
        );
        let words = ["two", "Three", "four", "five"];
        let asked = kind(&|a, b| {
            format!(
                "Tom has {} nuts and eats {}. How many are left?",
                words[a], words[b]
            )
        });
        assert_eq!(asked, AnswerKind::Number);
    }
}
