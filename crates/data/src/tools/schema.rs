//! Whether the arguments of a call fit the function's JSON schema.

use serde_json::{Map, Value};

use super::super::rows::shown;

/// Why a function doesn't take these arguments. `None`: it does, as far as can be told without its documentation.
pub(super) fn refusal(schema: &Value, arguments: &Map<String, Value>) -> Option<String> {
    object(schema, arguments).or_else(|| {
        let mut arguments = arguments.iter();
        arguments.find_map(|(name, given)| {
            let reason = value(&schema["properties"][name], given)?;
            Some(format!("{name} is {}, {reason}", shown(given)))
        })
    })
}

/// A field that an object lacks, or that its schema doesn't know.
fn object(schema: &Value, fields: &Map<String, Value>) -> Option<String> {
    let required = schema["required"].as_array().into_iter().flatten();
    let missing = required
        .filter_map(Value::as_str)
        .find(|name| !fields.contains_key(*name));
    if let Some(name) = missing {
        return Some(format!("{name} is missing"));
    }
    let known = schema["properties"].as_object()?;
    if schema["additionalProperties"] == true || schema["additionalProperties"].is_object() {
        return None;
    }
    let unknown = fields.keys().find(|name| !known.contains_key(*name))?;
    let names: Vec<&str> = known.keys().map(String::as_str).collect();
    Some(format!("there is no {unknown}, only {}", names.join(", ")))
}

/// Why a schema refuses a value.
fn value(schema: &Value, given: &Value) -> Option<String> {
    if let Some(allowed) = schema["enum"].as_array() {
        let is_allowed = allowed.contains(given);
        return (!is_allowed).then(|| format!("and not one of {}", shown(&schema["enum"])));
    }
    let types: Vec<&str> = match &schema["type"] {
        Value::String(name) => vec![name],
        Value::Array(names) => names.iter().filter_map(Value::as_str).collect(),
        _ => return None,
    };
    if !types.iter().any(|name| is_of_type(name, given)) {
        return Some(format!("and not of the type {}", types.join(" or ")));
    }
    match given {
        Value::Array(items) => items.iter().find_map(|item| value(&schema["items"], item)),
        Value::Object(fields) => object(schema, fields).or_else(|| {
            let mut fields = fields.iter();
            fields.find_map(|(name, field)| value(&schema["properties"][name], field))
        }),
        _ => None,
    }
}

/// Types that JSON schemas don't have may be anything.
fn is_of_type(name: &str, value: &Value) -> bool {
    match name {
        "string" => value.is_string(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        "number" => value.is_number(),
        "integer" => value.as_f64().is_some_and(|number| number.fract() == 0.0),
        _ => true,
    }
}
