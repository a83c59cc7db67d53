//! Describes each column of a dataset by the kind of values that it holds.

use std::collections::HashSet;

use serde_json::Value;
use tina_data::{
    dialogue_messages, input_text,
    looks::{self, MAX_LABELS, is_address, is_date, mostly},
    parsed,
    rows::{self, Row, field},
};
use tina_reward::task::{split_labels, word_count};

use super::names::Name;
use crate::kind::occurs_in;

/// How deep the fields of nested objects are taken as columns.
const MAX_DEPTH: usize = 4;
/// An object with more keys than this maps data to values, and its keys aren't columns.
const MAX_NESTED_FIELDS: usize = 40;
/// The mean number of words from which values are texts.
const TEXT_WORDS: f64 = 3.5;
/// The mean number of words up to which recurring values are labels.
const LABEL_WORDS: f64 = 6.0;
/// Integers with more different values than this are amounts rather than class ids.
const MAX_CLASS_IDS: usize = 12;
/// Fractions up to this size are probably points on a scale, and larger ones amounts.
const MAX_SCALE: f64 = 10.0;
/// The number of rows in which two columns are compared.
const COMPARED_ROWS: usize = 50;
/// The number of words of one text that are looked for in another.
const COMPARED_WORDS: usize = 50;

/// The data type of any column, whether it is an input, a target or neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueType {
    /// Row numbers, keys, addresses and offsets, which can't be learned.
    Id,
    /// One value in all sampled rows. It may still be the label of a sorted file.
    Constant,
    Date,
    /// Only 0 and 1, or true and false.
    Flag,
    /// Fractions on a small scale.
    Scale,
    /// Any other numbers.
    Amount,
    /// Short values that recur, also several in a row.
    Label,
    /// Short values that don't recur.
    Phrase,
    /// Sentences, also as a list of sentences or of tokens.
    Text,
    /// A tag for each token.
    Tags,
    /// Objects, or lists of objects or of lists.
    Structure,
}

pub(crate) struct Column {
    /// The column's name, or the path of a nested field.
    pub(crate) path: String,
    /// The column's position in the table.
    pub(crate) place: usize,
    pub(crate) name: Name,
    pub(crate) value_type: ValueType,
    /// The text of each sampled row, which is empty if the row has no value.
    pub(crate) cells: Vec<String>,
    /// The share of rows that have a value.
    pub(crate) filled: f64,
    /// The different values that the column has.
    pub(crate) values: HashSet<String>,
    /// The mean number of words of these values.
    pub(crate) words: f64,
    /// Their number of characters.
    pub(crate) volume: usize,
    /// Whether the values are lists.
    pub(crate) has_lists: bool,
    /// Whether each value is a whole dialogue between two speakers.
    pub(crate) has_dialogues: bool,
}

/// Describes the named columns and the fields within them, in the order of the table. Columns
/// without any value are left out.
pub(crate) fn columns(rows: &[Row], names: &[String]) -> Vec<Column> {
    let mut paths = Vec::new();
    for name in names {
        let values: Vec<&Value> = rows.iter().filter_map(|row| row.get(name)).collect();
        add_paths(name.clone(), &values, MAX_DEPTH, &mut paths);
    }
    let columns = paths
        .into_iter()
        .enumerate()
        .map(|(place, path)| Column::new(path, place, rows));
    columns.filter(|column| !column.values.is_empty()).collect()
}

/// Adds a path, and those of the fields that most of its objects have.
fn add_paths(path: String, values: &[&Value], depth: usize, paths: &mut Vec<String>) {
    paths.push(path.clone());
    let items: Vec<&Value> = values
        .iter()
        .filter_map(|value| value.as_array())
        .flatten()
        .collect();
    let (prefix, values) = match items[..] {
        [] => (path, values),
        _ => (format!("{path}.*"), &items[..]),
    };
    let objects: Vec<&Row> = values
        .iter()
        .filter_map(|value| value.as_object())
        .collect();
    let Some(first) = objects
        .first()
        .filter(|first| depth > 0 && first.len() <= MAX_NESTED_FIELDS)
    else {
        return;
    };
    for key in first.keys().filter(|key| !key.contains('.')) {
        let inner: Vec<&Value> = objects
            .iter()
            .filter_map(|object| object.get(key))
            .collect();
        if 2 * inner.len() > objects.len() {
            add_paths(format!("{prefix}.{key}"), &inner, depth - 1, paths);
        }
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.trim().is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    }
}

impl Column {
    fn new(path: String, place: usize, rows: &[Row]) -> Self {
        let value = |row| field(row, &path).map(|value| parsed(value.into_owned()));
        let present: Vec<Value> = rows.iter().filter_map(value).collect();
        let empty_lists = present
            .iter()
            .filter(|value| value.as_array().is_some_and(Vec::is_empty));
        let empty_lists = empty_lists.count();
        let values: Vec<Value> = present
            .into_iter()
            .filter(|value| !is_empty(value))
            .collect();
        let cell = |row| input_text(row, &path).unwrap_or_default().trim().to_owned();
        let cells: Vec<String> = rows.iter().map(cell).collect();
        let distinct: HashSet<String> = cells
            .iter()
            .filter(|cell| !cell.is_empty())
            .cloned()
            .collect();
        let name = Name::new(&path);
        let first = &values[..values.len().min(COMPARED_ROWS)];
        let value_type = value_type(&values, &name);
        Self {
            filled: (values.len() + empty_lists) as f64 / rows.len().max(1) as f64,
            words: mean_words(distinct.iter().map(String::as_str)),
            volume: distinct.iter().map(|value| value.chars().count()).sum(),
            values: distinct,
            has_lists: mostly(first, Value::is_array),
            has_dialogues: matches!(value_type, ValueType::Text | ValueType::Structure)
                && !path.contains(".*")
                && mostly(first, |value| dialogue_messages(value).is_some()),
            path,
            place,
            name,
            value_type,
            cells,
        }
    }

    /// Returns the path of the list within which this field is, such as `turns` for `turns.*.text`.
    pub(crate) fn enclosing_list(&self) -> Option<&str> {
        Some(self.path.split_once(".*")?.0)
    }

    pub(crate) fn is_within(&self, other: &Self) -> bool {
        let rest = self.path.strip_prefix(&other.path);
        rest.is_some_and(|rest| rest.starts_with('.'))
    }

    /// Whether the two are the same column, or one is a field of the other.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.path == other.path || self.is_within(other) || other.is_within(self)
    }

    /// The share of rows whose value could be a prompt. In contrast to `filled`, empty lists don't count.
    pub(crate) fn share_with_text(&self) -> f64 {
        self.cells.iter().filter(|cell| !cell.is_empty()).count() as f64 / self.cells.len() as f64
    }

    /// Whether the values are Prodigy's record of what the annotator did with each row.
    pub(crate) fn has_decisions(&self) -> bool {
        self.values
            .iter()
            .all(|value| ["accept", "reject", "ignore"].contains(&&**value))
    }

    pub(crate) fn has_numbers(&self) -> bool {
        self.values.iter().any(|value| value.parse::<f64>().is_ok())
    }

    /// Whether nine rows in ten have the same value.
    pub(crate) fn is_nearly_constant(&self) -> bool {
        let count = |value: &String| self.cells.iter().filter(|cell| *cell == value).count();
        self.values
            .iter()
            .any(|value| 10 * count(value) > 9 * self.cells.len())
    }

    pub(crate) fn has_as_many_words_as(&self, other: &Self) -> bool {
        let count = |text: &str| text.split_whitespace().count();
        self.mostly_with(other, |own, other| {
            count(own) == count(other) || !other.is_ascii()
        })
    }

    /// Whether more than half of the values end like a sentence.
    pub(crate) fn has_sentences(&self) -> bool {
        let sentences = self
            .values
            .iter()
            .filter(|value| value.ends_with(['.', '!', '?', '。']));
        2 * sentences.count() > self.values.len()
    }

    /// Whether a test holds for most rows in which both columns have a value.
    pub(crate) fn mostly_with(&self, other: &Self, test: impl Fn(&str, &str) -> bool) -> bool {
        let pairs = self.cells.iter().zip(&other.cells);
        let pairs = pairs.filter(|(own, other)| !own.is_empty() && !other.is_empty());
        let pairs: Vec<_> = pairs.take(COMPARED_ROWS).collect();
        !pairs.is_empty() && mostly(&pairs, |(own, other)| test(own, other))
    }

    /// Whether the values are short parts of another column's.
    pub(crate) fn is_extract_of(&self, other: &Self) -> bool {
        // Row numbers and flags are in a text only by chance.
        let numbers: Option<Vec<u64>> = self.cells.iter().map(|cell| cell.parse().ok()).collect();
        if matches!(self.value_type, ValueType::Flag | ValueType::Structure)
            || numbers.is_some_and(|all| all.is_sorted())
        {
            return false;
        }
        self.mostly_with(other, |part, whole| {
            2 * part.len() <= whole.len()
                && (occurs_in(part, whole) || !part.is_ascii() && whole.contains(part))
        })
    }

    /// Whether most words of this column's texts are also in the other's.
    pub(crate) fn shares_words_with(&self, other: &Self) -> bool {
        self.mostly_with(other, |own, other| {
            let other = other.to_lowercase();
            let words = first_words(&own.to_lowercase());
            let shared = words.iter().filter(|word| other.contains(*word));
            5 * shared.count() >= 3 * words.len()
        })
    }
}

/// Returns the first words of a text. In a script without spaces, any two characters are a word.
fn first_words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    for word in text
        .split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .take(COMPARED_WORDS)
    {
        let letters: Vec<char> = word.chars().collect();
        let length = if word_count(word) > 1 {
            2
        } else {
            letters.len()
        };
        words.extend(letters.chunks(length).map(String::from_iter));
    }
    words.truncate(COMPARED_WORDS);
    words
}

fn mean_words<'a>(texts: impl Iterator<Item = &'a str>) -> f64 {
    let counts: Vec<usize> = texts.map(word_count).collect();
    counts.iter().sum::<usize>() as f64 / counts.len().max(1) as f64
}

fn is_tag(text: &str) -> bool {
    let prefix = text
        .split_once(['-', '_'])
        .map_or(text, |(prefix, _)| prefix);
    ["B", "I", "O", "M", "E", "S", "L", "U"].contains(&prefix)
}

/// Classifies a column by its values, none of which is empty.
fn value_type(values: &[Value], name: &Name) -> ValueType {
    let is_structure = |value: &Value| match value {
        // An object such as `{"spam": 1, "ham": 0}` is one label.
        Value::Object(_) => rows::answers(value).is_none(),
        Value::Array(items) => items.iter().any(|item| item.is_object() || item.is_array()),
        _ => false,
    };
    if mostly(values, is_structure) {
        return ValueType::Structure;
    }
    let items: Vec<Vec<String>> = values.iter().filter_map(rows::answers).collect();
    let are_tags = |items: &Vec<String>| {
        let tags: Vec<&str> = items
            .iter()
            .flat_map(|item| item.split_whitespace())
            .collect();
        tags.len() > 1 && tags.into_iter().all(is_tag)
    };
    if mostly(&items, are_tags) && items.iter().flatten().any(|item| item.contains('O')) {
        return ValueType::Tags;
    }
    let texts: Vec<&str> = items.iter().flatten().map(|text| text.trim()).collect();
    if mostly(values, Value::is_array) && texts.len() > items.len() {
        return type_of_lists(&texts, items.len(), name);
    }
    type_of_cells(&texts)
}

fn distinct<'a>(texts: &[&'a str]) -> HashSet<&'a str> {
    texts.iter().copied().collect()
}

/// Classifies a column of lists by the items of all its `rows`.
fn type_of_lists(items: &[&str], rows: usize, name: &Name) -> ValueType {
    let different = distinct(items).len();
    let are_numbers = items.iter().all(|item| item.parse::<f64>().is_ok());
    let are_long = items.len() >= 5 * rows;
    let words = mean_words(items.iter().copied());
    if are_numbers {
        let are_integers = items.iter().all(|item| item.parse::<u16>().is_ok());
        let is_label = are_integers && (different <= 2 || !are_long || name.target_weight() > 0.0);
        return if is_label {
            ValueType::Label
        } else {
            ValueType::Id
        };
    }
    let are_tokens =
        name.has("token word") || are_long && words < 1.1 && name.target_weight() == 0.0;
    if words > LABEL_WORDS || are_tokens {
        ValueType::Text
    } else if looks::recur(different, items.len()) {
        ValueType::Label
    } else if words >= TEXT_WORDS {
        ValueType::Text
    } else {
        ValueType::Phrase
    }
}

fn type_of_cells(cells: &[&str]) -> ValueType {
    let different = distinct(cells);
    if different.iter().all(|cell| is_flag(cell)) {
        return ValueType::Flag;
    }
    let words = mean_words(cells.iter().copied());
    if different.len() == 1 && cells.len() > 1 && words <= LABEL_WORDS {
        return ValueType::Constant;
    }

    let numbers: Vec<f64> = cells.iter().filter_map(|cell| cell.parse().ok()).collect();
    if 20 * numbers.len() >= 19 * cells.len() {
        return type_of_numbers(&numbers, different.len());
    }
    if mostly(cells, |cell| is_date(cell)) {
        return ValueType::Date;
    }

    // Long texts recur too, as a question does that has many answers, but there are many of them.
    let are_few = different.len() <= MAX_LABELS && words <= LABEL_WORDS && recur(cells);
    if are_few || are_label_lists(cells) {
        return ValueType::Label;
    }

    let bytes = cells.iter().map(|cell| cell.len()).sum::<usize>() / cells.len().max(1);
    if mostly(cells, |cell| is_key(cell)) {
        ValueType::Id
    } else if words >= TEXT_WORDS || bytes > 30 {
        ValueType::Text
    } else {
        ValueType::Phrase
    }
}

fn is_flag(cell: &str) -> bool {
    ["0", "1", "0.0", "1.0", "true", "false"].contains(&&*cell.to_lowercase())
}

fn is_key(cell: &str) -> bool {
    let is_word = cell.is_ascii() && !cell.contains([' ', '(', '=', '?']);
    is_address(cell) || is_word && (cell.len() > 25 || cell.contains(|c: char| c.is_ascii_digit()))
}

fn recur(texts: &[&str]) -> bool {
    looks::recur(distinct(texts).len(), texts.len())
}

/// Whether each cell lists some short labels, which other cells have too.
fn are_label_lists(cells: &[&str]) -> bool {
    let labels: Vec<&str> = cells.iter().flat_map(|cell| split_labels(cell)).collect();
    let are_sentences = mostly(cells, |cell| cell.ends_with(['.', '!', '?', ']', ')']));
    recur(&labels) && mean_words(labels.iter().copied()) < TEXT_WORDS && !are_sentences
}

fn type_of_numbers(numbers: &[f64], different: usize) -> ValueType {
    if numbers.iter().any(|number| number.fract() != 0.0) {
        let is_scale = numbers.iter().all(|number| number.abs() <= MAX_SCALE);
        return if is_scale {
            ValueType::Scale
        } else {
            ValueType::Amount
        };
    }
    if different <= MAX_CLASS_IDS && looks::recur(different, numbers.len()) {
        return ValueType::Label;
    }
    let is_unique = 10 * different >= 9 * numbers.len();
    if is_unique && (numbers.is_sorted() || mostly(numbers, |number| *number > 1e6)) {
        return ValueType::Id;
    }
    ValueType::Amount
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_told_by_its_values() {
        for (value, expected) in [
            ("{n}", ValueType::Id),
            (r#""row-{n}""#, ValueType::Id),
            (r#""x""#, ValueType::Constant),
            (r#""2024-03-{n}""#, ValueType::Date),
            ("{bit}", ValueType::Flag),
            ("{bit}.25", ValueType::Scale),
            ("{n}.25", ValueType::Amount),
            (r#""kind {bit}, other""#, ValueType::Label),
            (r#"["kind {bit}", "other"]"#, ValueType::Label),
            (r#""Room {n}""#, ValueType::Phrase),
            (r#""Room {n} is free today.""#, ValueType::Text),
            (r#"["Room", "{n}", "is", "free", "today"]"#, ValueType::Text),
            (r#""O B-room""#, ValueType::Tags),
            (r#""[('room', {n})]""#, ValueType::Structure),
        ] {
            let row = |n: usize| {
                let value = value
                    .replace("{n}", &n.to_string())
                    .replace("{bit}", &(n % 2).to_string());
                tina_data::object(&format!(r#"{{"x": {value}}}"#)).unwrap()
            };
            let rows: Vec<Row> = (10..30).map(row).collect();
            assert_eq!(
                columns(&rows, &["x".to_owned()])[0].value_type,
                expected,
                "{value}"
            );
        }
    }
}
