//! Corrects minijinja where it differs from Jinja2, whose values are Python's.

use std::{fmt, sync::Arc};

use minijinja::tests::{is_float, is_number, is_sequence};
use minijinja::value::{Object, ObjectRepr, Value, ValueKind};
use minijinja::{Environment, Error, State, escape_formatter};
use minijinja_contrib::pycompat;

use super::json;

pub(super) fn install(environment: &mut Environment<'static>) {
    environment.set_unknown_method_callback(call_method);
    // This covers the floats that a template writes or computes itself.
    environment.set_formatter(|out, state, value| {
        if is_float(value) {
            return escape_formatter(out, state, &float(f64::try_from(value.clone())?));
        }
        escape_formatter(out, state, value)
    });
    environment.add_filter("trim", trim);
    environment.add_filter("tojson", json::dumps);
    environment.add_test("number", |value: &Value| {
        is_number(value) || is_scientific(value)
    });
    environment.add_test("float", |value: &Value| {
        is_float(value) || is_scientific(value)
    });
    // Jinja2 asks only whether a value has a length and items.
    environment.add_test("sequence", |value: &Value| {
        matches!(value.kind(), ValueKind::String | ValueKind::Map) || is_sequence(value)
    });
}

/// A float that Python prints with an exponent, such as `1e-05`. minijinja has no hook for the text of
/// its own numbers, which `~` and `join` use too. Templates print such a value of a tool's schema or
/// arguments, but don't compute with it.
#[derive(Debug)]
struct ScientificFloat(f64);

impl Object for ScientificFloat {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn render(self: &Arc<Self>, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&json::float(self.0))
    }
}

/// Returns a value that prints as this float does in Python.
pub(super) fn float(number: f64) -> Value {
    if json::float(number).contains('e') {
        return Value::from_object(ScientificFloat(number));
    }
    Value::from(number)
}

pub(super) fn is_scientific(value: &Value) -> bool {
    value.downcast_object_ref::<ScientificFloat>().is_some()
}

/// Python's whitespace includes the separators of files, groups, records and units.
fn is_space(character: char) -> bool {
    character.is_whitespace() || ('\x1c'..='\x1f').contains(&character)
}

fn trim(value: &Value, characters: Option<&str>) -> String {
    let text = value.to_string();
    match characters {
        Some(characters) => text.trim_matches(|one| characters.contains(one)).to_owned(),
        None => text.trim_matches(is_space).to_owned(),
    }
}

fn call_method(
    state: &mut State<'_, '_>,
    value: &Value,
    method: &str,
    arguments: &[Value],
) -> Result<Value, Error> {
    match (value.as_str(), method, arguments) {
        (Some(text), "strip", []) => Ok(text.trim_matches(is_space).into()),
        (Some(text), "lstrip", []) => Ok(text.trim_start_matches(is_space).into()),
        (Some(text), "rstrip", []) => Ok(text.trim_end_matches(is_space).into()),
        _ => pycompat::unknown_method_callback(state, value, method, arguments),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::ChatTemplate;

    /// The expected strings were rendered by `transformers`.
    #[test]
    fn expressions_give_what_they_give_in_jinja2() {
        let variables =
            json!({"small": 1e-5, "all": {"a": [1e16, 2.0, 0.0001]}, "text": "\u{1c} a\u{1f}"});
        let cases = [
            ("'=' ~ small", "=1e-05"),
            ("0.00002", "2e-05"),
            ("all", "{'a': [1e+16, 2.0, 0.0001]}"),
            ("all | tojson", r#"{"a": [1e+16, 2.0, 0.0001]}"#),
            (
                "small is number and small is float and small is not iterable",
                "True",
            ),
            (
                "text is sequence and all is sequence and 1 is not sequence",
                "True",
            ),
            ("text | trim ~ text.strip() ~ text.lstrip().rstrip()", "aaa"),
            ("'bab' | trim('b') ~ 'bab'.strip('b') ~ absent | trim", "aa"),
        ];
        for (expression, expected) in cases {
            let template = ChatTemplate::new(&format!("{{{{ {expression} }}}}"), &[]).unwrap();
            let rendered = template.render_with(&[], variables.as_object().unwrap(), true);
            assert_eq!(rendered.unwrap(), expected, "{expression}");
        }
    }
}
