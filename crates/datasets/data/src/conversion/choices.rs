//! Multiple-choice rows: finds the choices and resolves the answer to one of them. The `written`
//! module parses choices that are given as a single string.

mod written;

use serde_json::Value;

use super::error::FieldError;
use crate::{
    ReaderOptions,
    formats::{field_names::normalize_name, object::cell},
    options::ChoiceLayouts,
    rows::{Row, answers_as, field, text},
};

/// Names of fields that hold all the choices.
const LISTS: [&str; 7] = [
    "choices",
    "options",
    "endings",
    "answer_choices",
    "candidates",
    "alternatives",
    "answers",
];
/// Names of the field with the correct choice, in datasets that store the distractors separately.
const CORRECT_FIELDS: [&str; 4] = ["correctanswer", "rightanswer", "correctchoice", "answer"];
/// Names of fields that hold distractors, either as a list or one per field.
const DISTRACTOR_FIELDS: [&str; 4] = [
    "incorrectanswer",
    "wronganswer",
    "distractor",
    "incorrectchoice",
];
/// Name prefixes of fields that hold one multiple-choice option each, as in `A`, `option_a`,
/// `Answer 1` or `ending0`.
const COLUMNS: [&str; 8] = [
    "", "option", "op", "choice", "answer", "ending", "sol", "ans",
];
/// The maximum number of options in a multiple-choice question, because each needs a letter from A
/// to Z.
const MAX_CHOICES: usize = 26;

/// The choices of a multiple-choice row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choices {
    /// The names of the dataset fields that the choices come from: either a single field with all
    /// choices, or one field per choice.
    pub(crate) fields: Vec<String>,
    texts: Vec<String>,
    /// The choices as written in the file, including any letter prefixes.
    written: Vec<String>,
    /// The labels that the row gives its choices. They default to letters.
    labels: Vec<String>,
    /// The number of the first choice (0 or 1) if the choices are in numbered fields, such as
    /// `ending0` or `option1`.
    first: usize,
    /// Whether a one-element list is accepted as an answer.
    takes_lists: bool,
}

/// The ways of writing choices that a reader accepts.
#[derive(Clone, Copy)]
struct ChoiceSyntax {
    /// How the names of fields that hold one choice each may begin.
    column_prefixes: &'static [&'static str],
    /// Whether a choice's `id` is its label, and the answer may be a list with one item.
    is_prodigy_allowed: bool,
}

/// How the answer field of a source identifies the correct choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChoiceAnswer {
    /// The answer is the choice's letter or another label.
    Label,
    Text,
    /// The answer is the position of the correct choice. The variant's value says whether positions
    /// count from 0 or from 1.
    Index(usize),
}

impl Choices {
    /// Finds the choices of a row in the layouts that `options` allow.
    pub(crate) fn find(row: &Row, options: &ReaderOptions) -> Option<Self> {
        match options.choices {
            ChoiceLayouts::All => Self::from_row(row),
            ChoiceLayouts::WithoutProdigy => choices_without_prodigy(row),
            ChoiceLayouts::ListOrColumns => choices_in_list_or_columns(row),
            ChoiceLayouts::None => None,
        }
    }

    /// Finds the choices of a row. The supported layouts are a list of strings, ARC's parallel
    /// lists of texts and labels, an object keyed by letter, a single string, one field per choice,
    /// a correct answer with separate distractors, and objects with ids.
    fn from_row(row: &Row) -> Option<Self> {
        let syntax = ChoiceSyntax {
            column_prefixes: &COLUMNS,
            is_prodigy_allowed: true,
        };
        Self::from_row_with(row, syntax)
    }

    fn from_row_with(row: &Row, syntax: ChoiceSyntax) -> Option<Self> {
        let suffixes = ["abcdefghij", "0123456789", "123456789"];
        let ChoiceFields {
            names,
            texts,
            labels,
        } = in_list(row, syntax)
            .or_else(|| columns(row, syntax.column_prefixes, &suffixes))
            .or_else(|| lettered_columns(row))
            .or_else(|| in_nested_list(row, syntax))
            .or_else(|| with_distractors(row))?;

        let first = usize::from(names.len() > 1 && names[0].ends_with('1'));
        let plain = written::without_letters(&texts).unwrap_or_else(|| texts.clone());
        Some(Self {
            written: texts,
            first,
            takes_lists: syntax.is_prodigy_allowed,
            ..Self::new(names, plain, labels)?
        })
    }

    fn new(fields: Vec<String>, texts: Vec<String>, mut labels: Vec<String>) -> Option<Self> {
        if labels.len() != texts.len() {
            labels = (0..texts.len()).map(|at| letter(at).to_string()).collect();
        }
        (2..=MAX_CHOICES).contains(&texts.len()).then(|| Self {
            fields,
            written: texts.clone(),
            texts,
            labels,
            first: 0,
            takes_lists: false,
        })
    }

    /// Returns the index of the multiple-choice option that `answer` refers to. `by` says whether
    /// `answer` is the option's label, text or position.
    fn place(&self, answer: &Value, by: ChoiceAnswer) -> Option<usize> {
        let answer = match answer.as_array().map(Vec::as_slice) {
            Some([one]) if self.takes_lists => text(one)?,
            _ => text(answer)?,
        };
        let answer = answer.trim();
        match by {
            ChoiceAnswer::Label => {
                let answer = answer.trim_matches(['(', ')', '.', ':', ' ']);
                let mut labels = self.labels.iter();
                labels.position(|label| label.trim().eq_ignore_ascii_case(answer))
            }
            ChoiceAnswer::Text => {
                let both = self.texts.iter().zip(&self.written);
                let mut both = both.map(|(text, written)| [text.trim(), written.trim()]);
                both.position(|spellings| spellings.contains(&answer))
            }
            ChoiceAnswer::Index(first) => {
                let place = answer.parse::<f64>().ok()? - first as f64;
                let is_one = (0.0..self.texts.len() as f64).contains(&place);
                (is_one && place.fract() == 0.0).then_some(place as usize)
            }
        }
    }

    /// Detects whether a multiple-choice dataset gives its answers as a label, as the choice's text
    /// or as an index, by taking the first interpretation that fits all rows. A JSON number is
    /// tried as an index first, as in MMLU, unless the choices are numbers too.
    pub fn named_by(rows: &[Row], answer_field: &str) -> Option<ChoiceAnswer> {
        Self::named_by_as(rows, answer_field, &ReaderOptions::DEFAULT)
    }

    /// Like [`Choices::named_by`], but with the given options.
    pub(crate) fn named_by_as(
        rows: &[Row],
        answer_field: &str,
        options: &ReaderOptions,
    ) -> Option<ChoiceAnswer> {
        let pairs = rows.iter().filter_map(|row| {
            let answer = field(row, answer_field)?.into_owned();
            Some((Self::find(row, options)?, answer))
        });
        let pairs: Vec<(Self, Value)> = pairs.collect();
        let (first, answer) = pairs.first()?;
        let is_number = |value: &Value| value.is_number();
        let among_numbers = rows
            .iter()
            .find_map(|row| row.get(&first.fields[0])?.get(0))
            .is_some_and(is_number);
        let places = [first.first, 1 - first.first].map(ChoiceAnswer::Index);
        let words = [ChoiceAnswer::Label, ChoiceAnswer::Text];
        let ways = if answer.is_number() && !among_numbers {
            [places, words].concat()
        } else {
            [words, places].concat()
        };
        let fits = |by: &ChoiceAnswer| {
            pairs
                .iter()
                .all(|(own, answer)| own.place(answer, *by).is_some())
        };
        ways.into_iter().find(fits)
    }

    /// Returns whether the template field `name` refers to the choices of these rows.
    pub(crate) fn are_in(rows: &[Row], name: &str, options: &ReaderOptions) -> bool {
        let own = name.split('.').next().unwrap_or(name);
        let mut all = rows.iter().filter_map(|row| Self::find(row, options));
        all.any(|choices| choices.fields[0] == own)
    }

    /// Returns the letter and the text of the correct choice.
    pub(crate) fn correct_choice(
        &self,
        answer: &Value,
        by: ChoiceAnswer,
    ) -> Result<[String; 2], FieldError> {
        let place = self
            .place(answer, by)
            .ok_or_else(|| FieldError::UnknownChoice {
                answer: Box::new(answer.clone()),
                choices: self.texts.len(),
            })?;
        Ok([
            letter(place).to_string(),
            self.texts[place].trim().to_owned(),
        ])
    }

    /// Formats the choices as a lettered list to append to the question. Returns an empty string if
    /// the question already lists them or `template` refers to their field.
    pub(crate) fn format_for_prompt<'a>(
        &self,
        question: &str,
        mut template: impl Iterator<Item = &'a str>,
    ) -> String {
        let mut rest = question;
        let are_there = self.texts.iter().enumerate().all(|(at, text)| {
            let label = letter(at);
            let found = rest.match_indices(label).find_map(|(start, _)| {
                let remainder = &rest[start + 1..];
                let own = remainder.trim_start_matches([')', '.', ':', ']', '}', ' ', '\n', '\t']);
                (own.len() < remainder.len()).then(|| own.strip_prefix(text.trim()))?
            });
            rest = found.unwrap_or(rest);
            found.is_some()
        });
        if are_there || template.any(|name| name.split('.').next() == Some(&self.fields[0])) {
            return String::new();
        }
        let line = |(at, text): (usize, &String)| format!("\n{}) {}", letter(at), text.trim());
        let lines: String = self.texts.iter().enumerate().map(line).collect();
        format!("\n{lines}")
    }
}

/// The names of the fields that hold the choices, and the texts and labels of the choices.
struct ChoiceFields {
    names: Vec<String>,
    texts: Vec<String>,
    labels: Vec<String>,
}

impl ChoiceFields {
    fn unlabelled(names: Vec<String>, texts: Vec<String>) -> Self {
        Self {
            names,
            texts,
            labels: Vec::new(),
        }
    }
}

/// Finds a field that holds all the choices.
fn in_list(row: &Row, syntax: ChoiceSyntax) -> Option<ChoiceFields> {
    let named = field_finder(row);
    for known in LISTS {
        if let Some((name, value)) = named(&normalize_name(known))
            && let Some(found) = read_list(name, value, syntax)
        {
            return Some(found);
        }
    }
    None
}

/// Returns a function that finds a field by its normalized name. Each row is searched for many
/// names, so its own are normalized only once.
fn field_finder<'a>(row: &'a Row) -> impl Fn(&str) -> Option<(&'a String, &'a Value)> {
    let fields: Vec<_> = row
        .iter()
        .map(|field| (normalize_name(field.0), field))
        .collect();
    move |wanted| {
        let (_, field) = fields.iter().find(|(name, _)| name == wanted)?;
        Some(*field)
    }
}

fn read_list(name: &str, value: &Value, syntax: ChoiceSyntax) -> Option<ChoiceFields> {
    let names = vec![name.to_owned()];
    let parsed = value.as_str().and_then(cell);
    if parsed.is_none()
        && let Value::String(list) = value
    {
        return Some(ChoiceFields::unlabelled(names, written::split(list)?));
    }

    let (texts, labels) = labelled(parsed.as_ref().unwrap_or(value), syntax.is_prodigy_allowed)?;
    Some(ChoiceFields {
        names,
        texts,
        labels,
    })
}

/// Some datasets nest the choices in an object, together with the question text.
fn in_nested_list(row: &Row, syntax: ChoiceSyntax) -> Option<ChoiceFields> {
    row.values()
        .find_map(|value| in_list(value.as_object()?, syntax))
}

/// Finds columns such as `Antwort A` and `Antwort B`. Any common prefix is accepted, to support
/// column names in other languages.
fn lettered_columns(row: &Row) -> Option<ChoiceFields> {
    let names: Vec<String> = row.keys().map(|name| normalize_name(name)).collect();
    let prefixes: Vec<&str> = names
        .iter()
        .filter_map(|name| name.strip_suffix('a'))
        .collect();
    columns(row, &prefixes, &["abcdefghij"]).filter(|found| found.names.len() > 2)
}

/// Finds multiple-choice options that are stored in separate fields, such as `option_a` and
/// `option_b`. `before` lists the name prefixes to try (`option`), and `marks` lists the sequences
/// of suffix characters to try (`abc…`).
fn columns(row: &Row, before: &[&str], marks: &[&str]) -> Option<ChoiceFields> {
    let named = field_finder(row);
    before.iter().find_map(|before| {
        // Fields whose name is only a number aren't choices.
        let marks = if before.is_empty() {
            &marks[..1]
        } else {
            marks
        };
        marks.iter().find_map(|marks| {
            let fields = marks.chars().map_while(|mark| {
                let (name, value) = named(&format!("{before}{mark}"))?;
                Some((name.clone(), text(value).filter(|text| !text.is_empty())?))
            });
            let (names, texts): (Vec<String>, Vec<String>) = fields.unzip();
            (texts.len() > 1).then(|| ChoiceFields::unlabelled(names, texts))
        })
    })
}

/// Combines the correct choice with its distractors. They are sorted by text, so that the position
/// doesn't leak the answer.
fn with_distractors(row: &Row) -> Option<ChoiceFields> {
    let named = |known: &[&str], name: &str| {
        let name = normalize_name(name);
        let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == 's');
        known.contains(&name)
    };
    let correct = row.iter().find(|(name, _)| named(&CORRECT_FIELDS, name))?;
    let wrong = row
        .iter()
        .filter(|(name, _)| named(&DISTRACTOR_FIELDS, name));
    let fields: Vec<(&String, &Value)> = wrong.chain([correct]).collect();
    // Only strings and lists of strings count as choices.
    let plain = ReaderOptions {
        structured_answers: false,
        more_message_formats: false,
        ..ReaderOptions::DEFAULT
    };
    let texts = fields.iter();
    let texts = texts.map(|(_, value)| answers_as(value, &plain));
    let mut texts = texts.collect::<Option<Vec<_>>>()?.concat();
    texts.sort_unstable();
    let names = fields.iter().map(|(name, _)| (*name).clone());
    (fields.len() > 1).then(|| ChoiceFields::unlabelled(names.collect(), texts))
}

/// Returns the texts of the choices, and their labels if there are any. With `with_ids`, Prodigy's
/// `id` fields count as labels.
fn labelled(value: &Value, with_ids: bool) -> Option<(Vec<String>, Vec<String>)> {
    let texts =
        |value: &Value| -> Option<Vec<String>> { value.as_array()?.iter().map(text).collect() };
    match value {
        Value::Object(fields) => match (fields.get("text"), fields.get("label")) {
            (Some(own), Some(labels)) => Some((texts(own)?, texts(labels)?)),
            _ => {
                let choice = |(label, own): (&String, &Value)| Some((text(own)?, label.clone()));
                fields.iter().map(choice).collect()
            }
        },
        Value::Array(items) if items.iter().all(Value::is_object) => {
            let choice = |item: &Value| {
                let id = if with_ids { item.get("id") } else { None };
                Some((text(item.get("text")?)?, text(item.get("label").or(id)?)?))
            };
            items.iter().map(choice).collect()
        }
        list => Some((texts(list)?, Vec::new())),
    }
}

/// Returns whether a reference answer is only a choice letter.
pub(crate) fn is_letter(answer: &str) -> bool {
    let answer = answer.trim_matches(['(', ')', '.', ' ']);
    answer.len() == 1 && answer.starts_with(|c| ('A'..='J').contains(&c))
}

/// Returns whether the text contains a lettered list of choices.
pub fn shows_choices(text: &str) -> bool {
    ['A', 'B'].iter().all(|letter| {
        let mut places = text.match_indices([*letter, letter.to_ascii_lowercase()]);
        places.any(|(at, found)| {
            let remainder = text[at + found.len()..].trim_start_matches(' ');
            let is_word = text[..at].ends_with(char::is_alphanumeric);
            !is_word && remainder.starts_with([')', '.', ':', ']', '}'])
        })
    })
}

fn letter(place: usize) -> char {
    char::from(b'A' + place as u8)
}

fn choices_without_prodigy(row: &Row) -> Option<Choices> {
    let syntax = ChoiceSyntax {
        column_prefixes: &COLUMNS[..7],
        is_prodigy_allowed: false,
    };
    Choices::from_row_with(row, syntax)
}

fn choices_in_list_or_columns(row: &Row) -> Option<Choices> {
    for &name in &LISTS[..5] {
        if let Some(value) = row.get(name) {
            let (texts, labels) = labelled(value, false)?;
            return Choices::new(vec![name.to_owned()], texts, labels);
        }
    }

    let found = columns(row, &COLUMNS[..5], &["abcde", "12345"])?;
    Choices::new(found.names, found.texts, found.labels)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rows(values: &[Value]) -> Vec<Row> {
        values
            .iter()
            .map(|value| value.as_object().unwrap().clone())
            .collect()
    }

    #[test]
    fn the_right_choice_is_found_however_a_file_names_it() {
        let names = json!(["Rome", "Paris", "Bonn"]);
        for (choices, answers, by) in [
            (&names, json!([1, 0]), ChoiceAnswer::Index(0)),
            (&names, json!(["1", "2"]), ChoiceAnswer::Index(0)),
            (&names, json!([3, 1]), ChoiceAnswer::Index(1)),
            (&names, json!(["B", "c"]), ChoiceAnswer::Label),
            (&names, json!(["(B)", "A."]), ChoiceAnswer::Label),
            (&names, json!(["Paris", "Bonn"]), ChoiceAnswer::Text),
            (
                &json!(["3", "4", "5"]),
                json!([2, 0]),
                ChoiceAnswer::Index(0),
            ),
            (&json!([3, 4, 5]), json!([5, 4]), ChoiceAnswer::Text),
            (
                &json!({"text": ["Rome", "Paris"], "label": ["1", "2"]}),
                json!(["2", "1"]),
                ChoiceAnswer::Label,
            ),
            (
                &json!({"A": "Rome", "B": "Paris"}),
                json!(["B", "A"]),
                ChoiceAnswer::Label,
            ),
            (
                &json!([{"label": "A", "text": "Rome"}, {"label": "B", "text": "Paris"}]),
                json!(["B", "A"]),
                ChoiceAnswer::Label,
            ),
        ] {
            let answers = answers.as_array().unwrap().iter();
            let rows: Vec<Value> = answers
                .map(|one| json!({"choices": choices, "a": one}))
                .collect();
            assert_eq!(
                Choices::named_by(&self::rows(&rows), "a"),
                Some(by),
                "{rows:?}"
            );
        }
        let row = rows(&[json!({"Answer 1": "Rome", "Answer 2": "Paris", "right": 2})]);
        let by = Choices::named_by(&row, "right");
        assert_eq!(by, Some(ChoiceAnswer::Index(1)));
        let row = rows(&[json!({"A": "Rome", "B": "Paris", "C": "", "right": "B"})]);
        assert_eq!(Choices::named_by(&row, "right"), Some(ChoiceAnswer::Label));
        let correct = Choices::from_row(&row[0])
            .unwrap()
            .correct_choice(&json!("B"), ChoiceAnswer::Label);
        assert_eq!(correct.unwrap(), ["B", "Paris"]);
        assert_eq!(
            Choices::named_by(&rows(&[json!({"choices": names, "a": "Oslo"})]), "a"),
            None
        );
    }

    #[test]
    fn choices_shows_choices_once() {
        let row = json!({"choices": ["Rome", "Paris"]});
        let choices = Choices::from_row(row.as_object().unwrap()).unwrap();
        let below = |question, template: &[&str]| {
            choices.format_for_prompt(question, template.iter().copied())
        };
        assert_eq!(
            below("Capital of France?", &["question"]),
            "\n\nA) Rome\nB) Paris"
        );
        assert_eq!(
            below("Rome or Paris?", &["question"]),
            "\n\nA) Rome\nB) Paris"
        );
        for there in [
            "Which? (A) Rome (B) Paris",
            "A. Rome\nB. Paris\nWhich?",
            "A: Rome, B: Paris",
        ] {
            assert_eq!(below(there, &["question"]), "", "{there}");
        }
        assert_eq!(below("Which?", &["question", "choices.0", "choices.1"]), "");
    }
}
