//! Validates the arguments of a tool call against the function's JSON schema.

use serde_json::{Map, Value};

use crate::rows::shown;

/// Returns an error message if the arguments violate the schema. Only types, enums, and required or
/// unknown properties are checked.
pub(super) fn validation_error(schema: &Value, arguments: &Map<String, Value>) -> Option<String> {
    object(schema, arguments).or_else(|| {
        let mut arguments = arguments.iter();
        arguments.find_map(|(name, given)| {
            let reason = value(&schema["properties"][name], given)?;
            Some(format!("{name} is {}, {reason}", shown(given)))
        })
    })
}

/// Returns an error message if the object lacks a required property or has an unknown one.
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
    Some(format!(
        "unknown property {unknown}; expected one of {}",
        names.join(", ")
    ))
}

/// Returns an error message if the value violates the schema.
fn value(schema: &Value, given: &Value) -> Option<String> {
    if let Some(allowed) = schema["enum"].as_array() {
        let is_allowed = allowed.contains(given);
        return (!is_allowed).then(|| format!("which is not one of {}", shown(&schema["enum"])));
    }
    let types: Vec<&str> = match &schema["type"] {
        Value::String(name) => vec![name],
        Value::Array(names) => names.iter().filter_map(Value::as_str).collect(),
        _ => return None,
    };
    if !types.iter().any(|name| is_of_type(name, given)) {
        return Some(format!("which is not of type {}", types.join(" or ")));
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

/// Checks a value against a JSON Schema type. Unknown type names accept any value.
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
