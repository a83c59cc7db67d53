//! Parses tool call arguments, which models write as JSON, as Python literals, or as a mixture.

use super::begins_with_close;
use crate::literal::{self, LiteralReader, LiteralStyle};
use serde_json::{Map, Value};

/// The literal syntax of tool call arguments. Small models often miscount brackets, so a closing
/// marker such as `</tool_call>` also closes any open lists.
const CALL: LiteralStyle = LiteralStyle {
    ends_string: is_end_of_string,
    ends_list: begins_with_close,
    has_blanks: false,
};

/// Parses the value at the start of a text, and returns it with the remaining text.
pub(crate) fn value(text: &str) -> Option<(Value, &str)> {
    quoted_value(text, None)
}

/// Like [`value`], for a format whose strings may be enclosed in the marker `quote`.
pub(super) fn quoted_value<'a>(text: &'a str, quote: Option<&str>) -> Option<(Value, &'a str)> {
    let mut reader = LiteralReader::new(text, &CALL).with_quote(quote);
    let value = reader.value()?;
    Some((value, &text[text.len() - reader.rest.len()..]))
}

/// Parses an object, or a string that contains one as in OpenAI's API.
pub(crate) fn object(text: &str) -> Option<(Map<String, Value>, &str)> {
    let (value, rest) = value(text)?;
    let value = match value {
        Value::String(inside) => whole(&inside)?,
        value => value,
    };
    match value {
        Value::Object(object) => Some((object, rest)),
        _ => None,
    }
}

pub(super) fn whole(text: &str) -> Option<Value> {
    literal::read(text, &CALL)
}

/// Parses Python keyword arguments, starting after the opening parenthesis: `a=1, b="x")`.
pub(super) fn keywords(text: &str) -> Option<(Map<String, Value>, &str)> {
    let mut reader = LiteralReader::new(text, &CALL);
    let mut arguments = Map::new();
    reader.items(')', |reader| {
        let name = reader.name('=')?;
        arguments.insert(name, reader.value()?);
        Some(())
    })?;
    Some((arguments, reader.rest))
}

/// Returns whether a quote character closes a string, judging by the text after it (`remainder`).
/// LFM2.5's chat template and its models write unescaped quotes, as in `text='it's'`.
fn is_end_of_string(remainder: &str) -> bool {
    let remainder = remainder.trim_start();
    remainder.is_empty()
        || remainder.starts_with([',', ':', ')', ']', '}'])
        || begins_with_close(remainder)
}
