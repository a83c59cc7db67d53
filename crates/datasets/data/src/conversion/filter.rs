//! Filters on rows: `difficulty_level <= 2`, `subject == "Algebra"`, `source in ["amc", "aime"]`.

use std::{
    borrow::Cow,
    cmp::Ordering::{self, Equal, Greater, Less},
};

use serde_json::Value;

use crate::{
    DataError,
    rows::{Row, field, number},
};

/// The orderings for which a comparison operator is true, such as `Less` and `Equal` for `<=`.
/// `None` stands for values that can't be compared.
type Accepted = &'static [Option<Ordering>];

/// One condition on a field of a row.
#[derive(Clone, Debug, PartialEq)]
pub struct Filter {
    text: String,
    field: String,
    accepted: Accepted,
    /// The filter passes if the comparison holds for any of these values.
    values: Vec<Value>,
}

const IN: &str = " in ";
const EQUAL: Accepted = &[Some(Equal)];
/// Longer operators come first, so that `<=` isn't parsed as `<`.
const COMPARISONS: [(&str, Accepted); 6] = [
    ("==", EQUAL),
    ("!=", &[None, Some(Less), Some(Greater)]),
    ("<=", &[Some(Less), Some(Equal)]),
    (">=", &[Some(Greater), Some(Equal)]),
    ("<", &[Some(Less)]),
    (">", &[Some(Greater)]),
];

impl Filter {
    /// Parses `FIELD OP VALUE`: OP is `==`, `!=`, `<`, `<=`, `>`, `>=` or `in`; VALUE is JSON (a
    /// number, text in double quotes, `true`, `false`, `null`; after `in` a list). FIELD may be a
    /// path (`extra.level`).
    pub fn parse(text: &str) -> Result<Self, DataError> {
        Self::parse_condition(text).map_err(|message| {
            DataError::Other(format!(
                "data.filter: {text:?}: {message}; write FIELD OP VALUE, e.g. level <= 2, subject == \"Algebra\" or \
                 source in [\"amc\", \"aime\"]"
            ))
        })
    }

    fn parse_condition(text: &str) -> Result<Self, &'static str> {
        let operator =
            find_operator(text).ok_or("there is no ==, !=, <, <=, >, >= or in operator")?;
        let field = text[..operator.start].trim();
        if field.is_empty() {
            return Err("there is no field before the comparison");
        }

        let operand = text[operator.start + operator.symbol.len()..].trim();
        let Ok(value) = serde_json::from_str::<Value>(operand) else {
            return Err(
                "the value must be a number, a string in double quotes, true, false, null or a \
                 list of these",
            );
        };
        let values = match value {
            Value::Array(items) if operator.symbol == IN => items,
            _ if operator.symbol == IN => return Err("`in` must be followed by a list"),
            Value::Array(_) | Value::Object(_) => {
                return Err(
                    "this operator takes a single value; to compare with a list write `in`",
                );
            }
            value => vec![value],
        };

        Ok(Self {
            text: text.to_owned(),
            field: field.to_owned(),
            accepted: operator.accepted,
            values,
        })
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    pub fn field(&self) -> &str {
        &self.field
    }

    /// Returns whether the row passes the filter. A missing field is null. Values of different
    /// types are unequal and unordered, except that a numeric string compares with a number by
    /// value.
    pub fn keeps(&self, row: &Row) -> bool {
        let there = field(row, &self.field).unwrap_or(Cow::Owned(Value::Null));
        let mut orders = self.values.iter().map(|value| order(&there, value));
        orders.any(|order| self.accepted.contains(&order))
    }

    /// Returns the error for a filter on a field that no row has.
    pub(crate) fn unknown_field(&self, keys: &str, source: &str, fields: &[String]) -> DataError {
        let (text, field, fields) = (&self.text, &self.field, fields.join(", "));
        DataError::Other(format!(
            "{keys}: {text:?}: no row of {source} has a field {field:?}; the available fields are {fields}"
        ))
    }
}

/// An operator, and its position in a condition.
struct Operator {
    start: usize,
    symbol: &'static str,
    accepted: Accepted,
}

fn find_operator(text: &str) -> Option<Operator> {
    let comparison = first_comparison(text);
    for (start, _) in text.match_indices(IN) {
        // A field's name may contain the word, as in `cost in USD > 5`.
        let precedes_list = text[start + IN.len()..].trim_start().starts_with('[');
        if comparison
            .as_ref()
            .is_none_or(|other| precedes_list && start < other.start)
        {
            return Some(Operator {
                start,
                symbol: IN,
                accepted: EQUAL,
            });
        }
    }
    comparison
}

fn first_comparison(text: &str) -> Option<Operator> {
    for (start, _) in text.char_indices() {
        for (symbol, accepted) in COMPARISONS {
            if text[start..].starts_with(symbol) {
                return Some(Operator {
                    start,
                    symbol,
                    accepted,
                });
            }
        }
    }
    None
}

/// Compares numbers by value and strings lexicographically. Returns `None` for incomparable values.
fn order(a: &Value, b: &Value) -> Option<Ordering> {
    match (a, b) {
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        (Value::Number(_) | Value::String(_), Value::Number(_))
        | (Value::Number(_), Value::String(_)) => number(a)?.partial_cmp(&number(b)?),
        (Value::Bool(_), Value::Bool(_)) | (Value::Null, Value::Null) => (a == b).then_some(Equal),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: &str = r#"{"level": 3, "subject": "Algebra", "share": "0.5", "hard": true,
        "none": null, "extra": {"source": "amc"}, "a in b": 1}"#;

    fn keeps(filter: &str) -> bool {
        let row: Row = serde_json::from_str(ROW).expect("a row");
        Filter::parse(filter).expect(filter).keeps(&row)
    }

    #[test]
    fn a_filter_compares_a_field_with_a_value() {
        for filter in [
            "level <= 3",
            "level<4",
            "level >= 3.0",
            "level == 3",
            "level != 4",
            "level in [1, 3]",
            "subject == \"Algebra\"",
            "subject != \"Geometry\"",
            "subject < \"B\"",
            "subject in [\"Geometry\", \"Algebra\"]",
            "share >= 0.5",
            "level == \"3\"",
            "hard == true",
            "none == null",
            "absent == null",
            "absent != 1",
            "a in b == 1",
            "extra.source == \"amc\"",
            "subject != \"x in [y] <= 2\"",
        ] {
            assert!(keeps(filter), "{filter}");
        }
        for filter in [
            "level < 3",
            "level > 3",
            "level == 4",
            "level == \"three\"",
            "subject == \"algebra\"",
            "subject <= 2",
            "hard == 1",
            "hard == \"true\"",
            "none == 0",
            "absent <= 1",
            "absent in [1]",
            "extra == null",
        ] {
            assert!(!keeps(filter), "{filter}");
        }
    }

    #[test]
    fn an_invalid_filter_error_shows_the_expected_syntax() {
        for (filter, word) in [
            ("level", "there is no =="),
            ("level = 2", "there is no =="),
            ("<= 2", "no field"),
            ("level <= two", "double quotes"),
            ("level <=", "double quotes"),
            ("level in 2", "followed by a list"),
            ("level == [2]", "write `in`"),
        ] {
            let error = Filter::parse(filter).expect_err(filter).to_string();
            assert!(error.contains(word), "{filter}: {error}");
            assert!(error.contains("write FIELD OP VALUE"), "{error}");
        }
    }
}
