//! Lenient JSON parsing for rows and for lists that are stored in table cells.

use std::borrow::Cow;

use serde_json::{Map, Number, Value};
use tina_reply::literal;

use super::{error::MalformedRow, text::checked};
use crate::ReaderOptions;

/// One row of a file.
pub type Row = Map<String, Value>;

/// No program writes a float with more significant digits than this.
const MAX_FLOAT_DIGITS: usize = 17;

/// Parses a JSON object. Python's `NaN` and `Infinity` become null. Numbers whose value a float
/// wouldn't keep, such as 2^100, become strings.
pub fn object(text: &str) -> serde_json::Result<Row> {
    object_as(text, &ReaderOptions::DEFAULT)
}

fn object_as(text: &str, options: &ReaderOptions) -> serde_json::Result<Row> {
    let quoted = exact(text);
    let mut row: Row = serde_json::from_str(&quoted)?;
    if options.verbatim
        && matches!(quoted, Cow::Owned(_))
        && let Ok(plain) = serde_json::from_str::<Row>(&replace_numbers(text, zero_if_quoted))
    {
        for (value, plain) in row.values_mut().zip(plain.values()) {
            restore_floats(value, plain, options);
        }
    }
    Ok(row)
}

/// Parses any JSON value, with the numbers of [`object`].
pub(crate) fn json_value(text: &str, options: &ReaderOptions) -> serde_json::Result<Value> {
    let quoted = exact(text);
    let mut value = serde_json::from_str(&quoted)?;
    if options.padded_numbers && matches!(quoted, Cow::Owned(_)) {
        let plain = serde_json::from_str(&replace_numbers(text, zero_if_quoted))?;
        restore_floats(&mut value, &plain, options);
    }
    Ok(value)
}

/// Turns the strings that [`exact`] made of ordinary floats back into numbers. It quotes those that
/// `serde_json` would round wrongly or spell otherwise. `plain` is the value without that quoting.
fn restore_floats(value: &mut Value, plain: &Value, options: &ReaderOptions) {
    match (&mut *value, plain) {
        (Value::String(word), Value::Number(_)) => {
            let mut number = shortest_float(word);
            if number.is_none() && options.padded_numbers {
                number = padded_float(word);
            }
            if let Some(number) = number {
                *value = number.into();
            }
        }
        (Value::Array(items), Value::Array(plain)) => {
            for (item, plain) in items.iter_mut().zip(plain) {
                restore_floats(item, plain, options);
            }
        }
        (Value::Object(fields), Value::Object(plain)) => {
            for (field, plain) in fields.values_mut().zip(plain.values()) {
                restore_floats(field, plain, options);
            }
        }
        _ => {}
    }
}

/// Parses a number of which a float keeps every significant digit, such as `3.50` or `1E3`.
fn padded_float(word: &str) -> Option<Number> {
    let float: f64 = word.parse().ok()?;
    let digits = significant_digits(word);
    let is_large_integer = !word.contains(['.', 'e', 'E']) && !digits.is_empty();
    if is_large_integer || digits.len() > MAX_FLOAT_DIGITS {
        return None;
    }

    let kept = format!("{float:.*e}", digits.len().saturating_sub(1));
    if significant_digits(&kept) != digits {
        return None;
    }
    Number::from_f64(float)
}

fn significant_digits(word: &str) -> String {
    let mantissa = word.split(['e', 'E']).next().unwrap_or_default();
    let digits = mantissa.replace(['-', '.'], "");
    digits.trim_matches('0').to_owned()
}

/// Parses a number that is written as programs write a float: with the fewest digits that identify it.
fn shortest_float(word: &str) -> Option<Number> {
    let float: f64 = word.parse().ok()?;
    let is_shortest = match word.split_once(['e', 'E']) {
        Some((digits, exponent)) => {
            format!("{float:e}") == format!("{digits}e{}", exponent.parse::<i32>().ok()?)
        }
        None => word.contains('.') && float.to_string() == word.trim_end_matches(".0"),
    };
    is_shortest.then(|| Number::from_f64(float))?
}

/// Parses a line that contains one JSON object, optionally followed by a comma.
pub fn object_of_line(line: &[u8]) -> Result<Row, MalformedRow> {
    object_of_line_as(line, &ReaderOptions::DEFAULT)
}

/// Like [`object_of_line`], but with the given options.
pub(crate) fn object_of_line_as(line: &[u8], options: &ReaderOptions) -> Result<Row, MalformedRow> {
    let text = checked(line)?.trim_start_matches('\u{feff}').trim();
    object_as(text.strip_suffix(',').unwrap_or(text), options)
        .map_err(|error| MalformedRow::NotJson(error.into()))
}

/// Parses a cell that contains a JSON or Python list or object. Returns `None` for any other text.
/// A number such as `3.50` keeps its spelling as a string, which suits a cell that becomes text.
pub(crate) fn cell(text: &str) -> Option<Value> {
    cell_with(text, |json| serde_json::from_str(&exact(json)))
}

/// Like [`cell`], but with the numbers of [`object`], for a cell whose types matter.
pub(crate) fn typed_cell(text: &str, options: &ReaderOptions) -> Option<Value> {
    cell_with(text, |json| json_value(json, options))
}

fn cell_with(text: &str, parse: impl Fn(&str) -> serde_json::Result<Value>) -> Option<Value> {
    let text = text.trim();
    if !text.starts_with(['[', '{', '(']) {
        return None;
    }
    let json = parse(text).ok();
    json.or_else(|| literal::read(text, &literal::PYTHON))
}

/// Rewrites non-finite numbers as null, and quotes numbers that wouldn't round-trip through a
/// float.
pub(crate) fn exact(text: &str) -> Cow<'_, str> {
    replace_numbers(text, inexact_number_replacement)
}

fn replace_numbers(text: &str, replacement: fn(&str) -> Option<String>) -> Cow<'_, str> {
    let bytes = text.as_bytes();
    let (mut out, mut copied, mut at) = (String::new(), 0, 0);
    while at < bytes.len() {
        match bytes[at] {
            b'"' => {
                at += 1;
                while at < bytes.len() && bytes[at] != b'"' {
                    at += if bytes[at] == b'\\' { 2 } else { 1 };
                }
                at += 1;
            }
            b'-' | b'0'..=b'9' | b'N' | b'I' => {
                let is_part = |b: &&u8| b.is_ascii_alphanumeric() || b"+-.".contains(b);
                let end = at + bytes[at..].iter().take_while(is_part).count();
                if let Some(word) = replacement(&text[at..end]) {
                    out += &text[copied..at];
                    out += &word;
                    copied = end;
                }
                at = end;
            }
            _ => at += 1,
        }
    }
    match copied {
        0 => text.into(),
        _ => (out + &text[copied..]).into(),
    }
}

fn null_if_not_finite(word: &str) -> Option<String> {
    ["NaN", "Infinity", "-Infinity"]
        .contains(&word)
        .then(|| "null".to_owned())
}

/// Gives the text the structure of [`exact`], with a number wherever that has a quoted one.
fn zero_if_quoted(word: &str) -> Option<String> {
    null_if_not_finite(word).or_else(|| inexact_number_replacement(word).map(|_| "0".to_owned()))
}

/// Returns the replacement for a number that JSON or a float can't represent exactly.
fn inexact_number_replacement(word: &str) -> Option<String> {
    if let Some(null) = null_if_not_finite(word) {
        return Some(null);
    }
    let changed = match word.parse::<Number>() {
        Ok(number) => number.to_string() != word,
        // Quote numbers that overflow a float. Leave other invalid tokens for the parser to reject.
        Err(_) => word.parse::<f64>().is_ok_and(f64::is_infinite) && !word.contains("inf"),
    };
    changed.then(|| format!("\"{word}\""))
}

/// Converts a scalar value to text. Returns `None` for null, lists and objects.
pub fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(value) => Some(value.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_keep_their_values_and_python_may_write_nan() {
        let text = r#"{"a": 1267650600228229401496703205376, "b": 1.50, "c": 1e-7, "d": -0.25,
            "e": NaN, "f": [-Infinity, 1e999, 12], "g": "NaN \\\" 1.50", "h": 123456789.123456789123}"#;
        let expected = json!({"a": "1267650600228229401496703205376", "b": 1.5, "c": 1e-7, "d": -0.25,
            "e": null, "f": [null, "1e999", 12], "g": "NaN \\\" 1.50", "h": "123456789.123456789123"});
        assert_eq!(Value::Object(object(text).unwrap()), expected);
        let unchanged = r#"{"a": 3, "b": "x"}"#;
        assert_matches!(exact(unchanged), Cow::Borrowed(_));
        for broken in [
            "{\"a\": 01}",
            "{\"a\": 1x}",
            "{\"a\": nan}",
            "{\"a",
            "{\"a\": Nope}",
            "{\"a\\",
        ] {
            assert!(object(broken).is_err(), "{broken}");
        }
    }

    #[test]
    fn cells_hold_lists_and_objects_as_programs_write_them() {
        for (text, value) in [
            (r#"["4", "it's"]"#, json!(["4", "it's"])),
            (r#"['4', "it's"]"#, json!(["4", "it's"])),
            ("['4' 'a, b'\n '5']", json!(["4", "a, b", "5"])),
            ("[4 5 6.5]", json!([4, 5, 6.5])),
            ("('a', None, True)", json!(["a", null, true])),
            (
                "{'text': array(['a', 'b'], dtype=object), 'label': array(['A', 'B'], dtype=object)}",
                json!({"text": ["a", "b"], "label": ["A", "B"]}),
            ),
            (
                r"['\\frac{1}{2}', '\pi', 'caf\xe9']",
                json!([r"\frac{1}{2}", r"\pi", "café"]),
            ),
            ("{A: 'x', B: 'y'}", json!({"A": "x", "B": "y"})),
            ("[]", json!([])),
        ] {
            assert_eq!(cell(text), Some(value), "{text}");
        }
        let deep = "[".repeat(100_000);
        for text in [
            "[1, 2] cm",
            "[x]",
            "(a) 4 (b) 5",
            "['a",
            "[",
            "plain",
            &deep,
        ] {
            assert_eq!(cell(text), None, "{}", text.len());
        }
    }

    #[test]
    fn a_number_is_a_number_however_it_is_spelled() {
        let words = "3.50 0.10 -2.500 0.00 100.000 1E3 1.50e+2 2e-05 0.10000000000000001 -0";
        for word in words.split(' ') {
            let text = format!(r#"{{"net": {word}, "all": [{{"net": {word}}}], "id": "{word}"}}"#);
            let number: f64 = word.parse().unwrap();
            let expected = json!({"net": number, "all": [{"net": number}], "id": word});
            assert_eq!(Value::Object(object(&text).unwrap()), expected);
            assert_eq!(typed_cell(&text, &ReaderOptions::DEFAULT), Some(expected));
        }
        for word in ["9007199254740993.0", "1e-999", "100000000000000000000"] {
            assert_eq!(object(&format!(r#"{{"a": {word}}}"#)).unwrap()["a"], word);
        }
    }

    #[test]
    fn a_stored_run_keeps_its_quoted_numbers() {
        let (text, stored) = (r#"{"net": 3.50}"#, crate::options::without!(padded_numbers));
        assert_eq!(object_as(text, stored).unwrap()["net"], "3.50");
        assert_eq!(typed_cell(text, stored).unwrap()["net"], "3.50");
    }
}
