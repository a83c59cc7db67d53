//! The `tojson` filter of chat templates, which matches Python's `json.dumps` as in `transformers`.

use minijinja::value::{Kwargs, Value, ValueKind};
use minijinja::{Error, ErrorKind};

use super::python::is_scientific;

/// The maximum nesting depth of a value that the `tojson` filter accepts.
const MAX_DEPTH: usize = 64;

/// The arguments of `json.dumps`.
struct Style {
    ensure_ascii: bool,
    /// The text of one level of indentation.
    indent: Option<String>,
    item_separator: String,
    key_separator: String,
    sort_keys: bool,
}

/// Python's `json.dumps`. As in `transformers`, `ensure_ascii` is the first argument, and is off by
/// default.
pub(super) fn dumps(
    value: &Value,
    ensure_ascii: Option<Value>,
    arguments: Kwargs,
) -> Result<Value, Error> {
    let ensure_ascii = ensure_ascii.or(arguments.get("ensure_ascii")?);
    let style = Style {
        ensure_ascii: ensure_ascii.is_some_and(|flag| flag.is_true()),
        ..Style::new(&arguments)?
    };
    style.dumps(value)
}

/// The filter of [`super::TemplateDialect::Minijinja`], which ignores `ensure_ascii`.
pub(super) fn unescaped_dumps(value: &Value, arguments: Kwargs) -> Result<Value, Error> {
    Style::new(&arguments)?.dumps(value)
}

fn text(pair: &Value, at: usize) -> Result<String, Error> {
    let part = pair.get_item_by_index(at)?;
    let part = part.as_str().map(str::to_owned);
    part.ok_or_else(|| invalid("separators must be two strings"))
}

fn invalid(problem: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::BadSerialization, format!("tojson: {problem}"))
}

impl Style {
    fn new(arguments: &Kwargs) -> Result<Self, Error> {
        let indent = match arguments.get::<Option<Value>>("indent")? {
            Some(text) if text.kind() == ValueKind::String => Some(text.to_string()),
            Some(spaces) => Some(" ".repeat(u8::try_from(spaces)?.into())),
            None => None,
        };
        let (item_separator, key_separator) = match arguments.get::<Option<Value>>("separators")? {
            Some(pair) => (text(&pair, 0)?, text(&pair, 1)?),
            None if indent.is_some() => (",".to_owned(), ": ".to_owned()),
            None => (", ".to_owned(), ": ".to_owned()),
        };
        Ok(Self {
            ensure_ascii: false,
            indent,
            item_separator,
            key_separator,
            sort_keys: arguments.get::<Option<bool>>("sort_keys")? == Some(true),
        })
    }

    fn dumps(&self, value: &Value) -> Result<Value, Error> {
        let mut out = String::new();
        self.write(&mut out, value, 0)?;
        Ok(Value::from_safe_string(out))
    }

    fn quote(&self, text: &str) -> Result<String, Error> {
        let quoted = serde_json::to_string(text).map_err(invalid)?;
        if !self.ensure_ascii {
            return Ok(quoted);
        }

        let mut escaped = String::new();
        for unit in quoted.encode_utf16() {
            match u8::try_from(unit) {
                Ok(byte @ ..=b'~') => escaped.push(byte.into()),
                _ => escaped.push_str(&format!("\\u{unit:04x}")),
            }
        }
        Ok(escaped)
    }

    fn write(&self, out: &mut String, value: &Value, depth: usize) -> Result<(), Error> {
        if depth > MAX_DEPTH {
            return Err(invalid("nested too deeply"));
        }
        match value.kind() {
            ValueKind::Undefined | ValueKind::None => out.push_str("null"),
            // `Display` would capitalize booleans, as Python's `str` does.
            ValueKind::Bool => out.push_str(if value.is_true() { "true" } else { "false" }),
            ValueKind::Number if value.is_integer() => out.push_str(&value.to_string()),
            ValueKind::Number => out.push_str(&float(f64::try_from(value.clone())?)),
            ValueKind::String => out.push_str(&self.quote(value.as_str().unwrap_or_default())?),
            ValueKind::Seq | ValueKind::Iterable => {
                let items: Vec<Value> = value.try_iter()?.collect();
                self.write_items(out, ['[', ']'], &items, depth, |out, item| {
                    self.write(out, item, depth + 1)
                })?;
            }
            ValueKind::Map => {
                let mut keys: Vec<Value> = value.try_iter()?.collect();
                if self.sort_keys {
                    keys.sort();
                }
                self.write_items(out, ['{', '}'], &keys, depth, |out, key| {
                    out.push_str(&self.quote(&key.to_string())?);
                    out.push_str(&self.key_separator);
                    self.write(out, &value.get_item(key)?, depth + 1)
                })?;
            }
            _ if is_scientific(value) => out.push_str(&value.to_string()),
            other => return Err(invalid(format!("can't serialize a value of type {other}"))),
        }
        Ok(())
    }

    /// Writes the items of a list or an object between its brackets.
    fn write_items(
        &self,
        out: &mut String,
        [open, close]: [char; 2],
        items: &[Value],
        depth: usize,
        write_item: impl Fn(&mut String, &Value) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let new_line = |out: &mut String, depth: usize| {
            if let Some(indent) = &self.indent {
                out.push('\n');
                out.push_str(&indent.repeat(depth));
            }
        };
        out.push(open);
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                out.push_str(&self.item_separator);
            }
            new_line(out, depth + 1);
            write_item(out, item)?;
        }
        if !items.is_empty() {
            new_line(out, depth);
        }
        out.push(close);
        Ok(())
    }
}

/// Formats a float as Python's `repr` does. Magnitudes below 1e-4 or of at least 1e16 use
/// scientific notation with at least two exponent digits, such as `1e-05`.
pub(super) fn float(value: f64) -> String {
    let scientific = format!("{value:e}");
    let exponent = scientific.split_once('e');
    let exponent = exponent.and_then(|(digits, exponent)| Some((digits, exponent.parse().ok()?)));
    match exponent {
        Some((digits, exponent @ (..-4_i32 | 16..))) => {
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{digits}e{sign}{:02}", exponent.abs())
        }
        Some(_) => format!("{value:?}"),
        None if value.is_nan() => "NaN".to_owned(),
        None if value > 0.0 => "Infinity".to_owned(),
        None => "-Infinity".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use minijinja::{Environment, context};

    /// Evaluates a Jinja expression that uses the `tojson` filter.
    fn dumped(expression: &str) -> String {
        let mut environment = Environment::new();
        environment.add_filter("tojson", super::dumps);
        let template = format!("{{{{ {expression} }}}}");
        environment.render_str(&template, context! {}).unwrap()
    }

    /// The expected strings in this test are the output of `json.dumps` in CPython 3.11.
    #[test]
    fn writes_as_python_does() {
        let cases = [
            (
                "{'strict': true, 'additional': false, 'none': none}|tojson",
                r#"{"strict": true, "additional": false, "none": null}"#,
            ),
            (
                "[1, 1.0, 0.5, 0.0001, 0.00001, 1e-7, 1e15, 1e16, 1.5e300]|tojson",
                "[1, 1.0, 0.5, 0.0001, 1e-05, 1e-07, 1000000000000000.0, 1e+16, 1.5e+300]",
            ),
            (
                "{'é': '😀\u{7f}~'}|tojson(ensure_ascii=true)",
                r#"{"\u00e9": "\ud83d\ude00\u007f~"}"#,
            ),
            ("['é']|tojson(2)", r#"["\u00e9"]"#),
            ("[1]|tojson(indent='\t')", "[\n\t1\n]"),
            ("18446744073709551615|tojson", "18446744073709551615"),
            (
                "{'b': [], 'a': {}}|tojson(sort_keys=true)",
                r#"{"a": {}, "b": []}"#,
            ),
            (
                "{'a': [1, 2]}|tojson(separators=(',', ':'))",
                r#"{"a":[1,2]}"#,
            ),
            (
                "{'a': [1, 2]}|tojson(indent=2)",
                "{\n  \"a\": [\n    1,\n    2\n  ]\n}",
            ),
            ("'é\"\n'|tojson", r#""é\"\n""#),
        ];
        for (expression, expected) in cases {
            assert_eq!(dumped(expression), expected, "{expression}");
        }
    }
}
