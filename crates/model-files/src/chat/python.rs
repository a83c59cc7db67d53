//! Makes minijinja print values as Jinja2 does, which leaves that to Python.

use itertools::Itertools as _;
use minijinja::value::{Value, ValueKind};
use minijinja::{Environment, escape_formatter};

use super::json;

/// Values that are nested more deeply are printed by minijinja.
const MAX_DEPTH: usize = 64;

pub(super) fn install(environment: &mut Environment<'static>) {
    environment.set_formatter(|out, state, value| escape_formatter(out, state, &string(value)));
    environment.add_filter("string", string);
    environment.add_filter("tojson", json::dumps);
}

/// Python's `str`.
fn string(value: &Value) -> Value {
    match value.kind() {
        ValueKind::String => value.clone(),
        ValueKind::Undefined => "".into(),
        _ => repr(value, 0).into(),
    }
}

/// Python's `repr`, from which minijinja differs in the exponents of floats.
fn repr(value: &Value, depth: usize) -> String {
    let items = || value.try_iter().into_iter().flatten();
    match value.kind() {
        ValueKind::Number if !value.is_integer() => match f64::try_from(value.clone()) {
            Ok(number) if number.is_finite() => json::float(number),
            _ => value.to_string(),
        },
        ValueKind::Seq if depth < MAX_DEPTH && !value.is_tuple() => {
            format!(
                "[{}]",
                items().map(|item| repr(&item, depth + 1)).join(", ")
            )
        }
        ValueKind::Map if depth < MAX_DEPTH => {
            let mut fields = items().map(|key| {
                let field = value.get_item(&key).unwrap_or_default();
                format!("{key:?}: {}", repr(&field, depth + 1))
            });
            format!("{{{}}}", fields.join(", "))
        }
        _ => format!("{value:?}"),
    }
}

#[cfg(test)]
mod tests {
    use crate::ChatTemplate;

    /// The expected strings were rendered by `transformers`.
    #[test]
    fn expressions_give_what_they_give_in_jinja2() {
        let cases = [
            ("0.00001", "1e-05"),
            ("1e16 | string", "1e+16"),
            (
                "{'a': [0.00001, 2.0, 3, none, true, \"it's\"], 'b': (1, 'c')}",
                "{'a': [1e-05, 2.0, 3, None, True, \"it's\"], 'b': (1, 'c')}",
            ),
            ("absent | string", ""),
        ];
        for (expression, expected) in cases {
            let template = ChatTemplate::new(&format!("{{{{ {expression} }}}}"), &[]).unwrap();
            assert_eq!(
                template.render(&[], true).unwrap(),
                expected,
                "{expression}"
            );
        }
    }
}
