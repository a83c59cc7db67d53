//! Reads JSON Lines input from a file or standard input, in any common encoding. Errors name the
//! offending field.

use std::{fs::File, path::Path};

use serde_json::Value;
use tina_data::{
    MalformedRow, Text, is_blank, object_of_line,
    rows::{Row, answers, text},
    utf8_noting,
};
use tina_reward::{CommaStyle, ReferenceAnswer};

use crate::Failure;

const REFERENCE: &str = "reference";

/// Opens a file, or standard input if `path` is `None`, and decodes it to UTF-8.
pub(crate) fn open(path: Option<&Path>) -> Result<Text, Failure> {
    let name = path.map_or("standard input".to_owned(), |path| {
        path.display().to_string()
    });
    let place = name.clone();
    let on_guess = move |guess| eprintln!("{place}: {guess}");
    let text = match path {
        None => utf8_noting(std::io::stdin(), on_guess),
        Some(path) => File::open(path).and_then(|file| utf8_noting(file, on_guess)),
    };
    Ok(text.map_err(|error| format!("{name}: {error}"))?)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum LineError {
    #[error(transparent)]
    Malformed(#[from] MalformedRow),
    #[error("missing field {name:?} ({wanted}); the line has {}", .present.join(", "))]
    MissingField {
        name: String,
        present: Vec<String>,
        wanted: &'static str,
    },
    #[error("{name:?} is {value}; it must be {wanted}")]
    InvalidField {
        name: String,
        value: Box<Value>,
        wanted: &'static str,
    },
    #[error("{name:?} must be a list of token ids, such as [1, 2]")]
    NotTokenIds { name: String },
}

/// The fields of one JSON line. A null field is treated as missing.
#[derive(Debug)]
pub(crate) struct Line(pub(crate) Row);

impl Line {
    /// Parses a line. Returns `None` if it is blank.
    pub(crate) fn read(line: &[u8]) -> Result<Option<Self>, LineError> {
        let row = (!is_blank(line)).then(|| object_of_line(line));
        Ok(row.transpose()?.map(Self))
    }

    /// Gives a line of `tina run rollouts` the names of `tina reward`. Other lines are unchanged.
    pub(crate) fn accept_rollout(mut self) -> Self {
        let [Some(step), Some(group), Some(_), Some(tokens)] =
            ["step", "group", "reference", "completion_ids"].map(|name| self.get(name).cloned())
        else {
            return self;
        };
        // Groups are numbered within their step.
        self.0
            .insert("group".to_owned(), format!("{step}/{group}").into());
        self.0.entry("tokens").or_insert(tokens);
        self
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    /// Builds the error for a missing or invalid field. `wanted` describes a valid value.
    fn wrong(&self, name: &str, wanted: &'static str) -> LineError {
        let name = name.to_owned();
        match self.0.get(&name) {
            Some(value) => LineError::InvalidField {
                name,
                value: Box::new(value.clone()),
                wanted,
            },
            None => LineError::MissingField {
                name,
                present: self.0.keys().cloned().collect(),
                wanted,
            },
        }
    }

    /// Reads a string field. A number is converted to a string.
    pub(crate) fn text(&self, name: &str) -> Result<Option<String>, LineError> {
        let read = |value| text(value).ok_or_else(|| self.wrong(name, "text"));
        self.get(name).map(read).transpose()
    }

    pub(crate) fn completion(&self) -> Result<String, LineError> {
        self.text("completion")?
            .ok_or_else(|| self.wrong("completion", "the text to score"))
    }

    /// Whether the line gives a reference answer. A line is also a dataset row, whose `reference` may be
    /// something else.
    pub(crate) fn has_reference(&self) -> bool {
        self.reference().is_ok()
    }

    /// Reads the reference answer. A list means that any of its items is correct.
    pub(crate) fn reference(&self) -> Result<ReferenceAnswer, LineError> {
        let answers = match self.0.get(REFERENCE) {
            Some(Value::String(text)) => return Ok(ReferenceAnswer::read(text)),
            value => value.and_then(answers),
        };
        let wanted = "the reference answer as text or a number, or a list of them";
        let answers = answers.ok_or_else(|| self.wrong(REFERENCE, wanted))?;
        Ok(ReferenceAnswer::any_of(&answers, CommaStyle::Unknown))
    }

    pub(crate) fn flag(&self, name: &str) -> Result<bool, LineError> {
        let read = |value: &Value| {
            value
                .as_bool()
                .ok_or_else(|| self.wrong(name, "true or false"))
        };
        self.get(name).map_or(Ok(false), read)
    }

    pub(crate) fn token_ids(&self, name: &str) -> Result<Option<Vec<u32>>, LineError> {
        let Some(Value::Array(items)) = self.get(name) else {
            return Ok(None);
        };
        let id = |value| u32::try_from(parse_integer(value)?).ok();
        let ids: Option<Vec<u32>> = items.iter().map(id).collect();
        ids.map(Some).ok_or_else(|| LineError::NotTokenIds {
            name: name.to_owned(),
        })
    }

    pub(crate) fn count(&self, name: &str) -> Result<Option<usize>, LineError> {
        let read = |value| {
            let count = parse_integer(value).and_then(|count| usize::try_from(count).ok());
            count.ok_or_else(|| self.wrong(name, "a non-negative integer"))
        };
        self.get(name).map(read).transpose()
    }
}

/// Parses a non-negative integer, also if it is written as `9.0` or as a string.
fn parse_integer(value: &Value) -> Option<u64> {
    let number: f64 = text(value)?.trim().parse().ok()?;
    (number >= 0.0 && number.fract() == 0.0 && number < 2f64.powi(53)).then_some(number as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> Line {
        Line::read(text.as_bytes()).unwrap().unwrap()
    }

    #[test]
    fn fields_are_read_as_programs_write_them() {
        let read = line(
            r#"{"reference": ["NYC", 7], "tokens": 9.0, "ids": [1.0, "2"], "truncated": null}"#,
        );
        assert_eq!(read.reference().unwrap().text(), r#"["NYC","7"]"#);
        assert_eq!(read.count("tokens").unwrap(), Some(9));
        assert_eq!(read.token_ids("ids").unwrap(), Some(vec![1, 2]));
        assert!(!read.flag("truncated").unwrap());
        assert_eq!(
            line("\u{feff}{\"reference\": true}")
                .reference()
                .unwrap()
                .text(),
            "true"
        );
        assert!(Line::read(b" \r\n").unwrap().is_none());
    }

    #[test]
    fn a_message_names_the_field_and_what_it_should_be() {
        for (text, word) in [
            (
                r#"{"reference": null}"#,
                "\"reference\" is null; it must be the reference answer",
            ),
            (r#"{"answer": 1}"#, "missing field \"reference\""),
        ] {
            let error = line(text).reference().unwrap_err().to_string();
            assert!(error.contains(word), "{error}");
        }
        let error = line(r#"{"tokens": -1}"#)
            .count("tokens")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("\"tokens\" is -1; it must be a non-negative integer"),
            "{error}"
        );
        assert!(
            Line::read(b"{\"reference\": \"caf\xe9\"}")
                .unwrap_err()
                .to_string()
                .contains("UTF-8")
        );
    }
}
