//! Reads values as models write them in calls: JSON, Python's literals, and mixtures of both.

use super::begins_with_close;
use crate::literal::{self, Reader, Style};
use serde_json::{Map, Value};

/// Small models miscount brackets, so the call's end ends its lists too.
const CALL: Style = Style {
    ends_string: is_end_of_string,
    ends_list: begins_with_close,
    has_blanks: false,
};

/// Reads the value at the beginning of a text. Returns it with the text behind it.
pub(super) fn value(text: &str) -> Option<(Value, &str)> {
    let mut reader = Reader::new(text, &CALL);
    let value = reader.value()?;
    Some((value, reader.rest))
}

pub(super) fn whole(text: &str) -> Option<Value> {
    literal::read(text, &CALL)
}

/// Reads the arguments of a call in Python, from behind its opening parenthesis: `a=1, b="x")`.
pub(super) fn keywords(text: &str) -> Option<(Map<String, Value>, &str)> {
    let mut reader = Reader::new(text, &CALL);
    let mut arguments = Map::new();
    reader.items(')', |reader| {
        let name = reader.name('=')?;
        arguments.insert(name, reader.value()?);
        Some(())
    })?;
    Some((arguments, reader.rest))
}

/// Whether a quotation mark in front of this text ends a string. LFM2.5's template writes `text='it's'`, and its models do.
fn is_end_of_string(remainder: &str) -> bool {
    let remainder = remainder.trim_start();
    remainder.is_empty()
        || remainder.starts_with([',', ':', ')', ']', '}'])
        || begins_with_close(remainder)
}
