//! Lenient JSON parsing for rows and for lists that are stored in table cells.

use std::borrow::Cow;

use serde_json::{Map, Number, Value};
use tina_reply::literal;

use super::text::checked;

/// One row of a file.
pub type Row = Map<String, Value>;

/// Parses a JSON object. Python's `NaN` and `Infinity` become null. Numbers that wouldn't
/// round-trip through a float (2^100, `1.50`) become strings.
pub fn object(text: &str) -> serde_json::Result<Row> {
    serde_json::from_str(&exact(text))
}

/// Parses a line that contains one JSON object, optionally followed by a comma.
pub fn object_of_line(line: &[u8]) -> Result<Row, String> {
    let text = checked(line)?.trim_start_matches('\u{feff}').trim();
    object(text.strip_suffix(',').unwrap_or(text))
        .map_err(|error| format!("not a JSON object ({error}); write one object a line, or give a table the extension .csv or .tsv"))
}

/// Parses a cell that contains a JSON or Python list or object. Returns `None` for any other text.
pub(crate) fn cell(text: &str) -> Option<Value> {
    let text = text.trim();
    if !text.starts_with(['[', '{', '(']) {
        return None;
    }
    let json = serde_json::from_str(&exact(text)).ok();
    json.or_else(|| literal::read(text, &literal::PYTHON))
}

/// Rewrites non-finite numbers as null, and quotes numbers that wouldn't round-trip through a
/// float.
pub(crate) fn exact(text: &str) -> Cow<'_, str> {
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
                if let Some(word) = inexact_number_replacement(&text[at..end]) {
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

/// Returns the replacement for a number that JSON or a float can't represent exactly.
fn inexact_number_replacement(word: &str) -> Option<String> {
    if ["NaN", "Infinity", "-Infinity"].contains(&word) {
        return Some("null".to_owned());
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
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_keep_their_digits_and_python_may_write_nan() {
        let text = r#"{"a": 1267650600228229401496703205376, "b": 1.50, "c": 1e-7, "d": -0.25,
            "e": NaN, "f": [-Infinity, 1e999, 12], "g": "NaN \\\" 1.50", "h": 123456789.123456789123}"#;
        let expected = json!({"a": "1267650600228229401496703205376", "b": "1.50", "c": 1e-7, "d": -0.25,
            "e": null, "f": [null, "1e999", 12], "g": "NaN \\\" 1.50", "h": "123456789.123456789123"});
        assert_eq!(Value::Object(object(text).unwrap()), expected);
        let unchanged = r#"{"a": 3, "b": "x"}"#;
        assert!(matches!(exact(unchanged), Cow::Borrowed(_)));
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
}
