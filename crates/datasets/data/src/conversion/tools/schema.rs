//! Validates the arguments of a tool call against the function's JSON schema.

use serde_json::{Map, Value};

use crate::rows::shown;

/// How the arguments of a call violate its function's schema.
#[derive(Debug, thiserror::Error)]
pub enum SchemaViolation {
    #[error("{0} is missing")]
    Missing(String),
    #[error("unknown property {name}; expected one of {}", .known.join(", "))]
    Unknown { name: String, known: Vec<String> },
    #[error("{name} is {}, {source}", shown(.value))]
    InArgument {
        name: String,
        value: Box<Value>,
        source: Box<Self>,
    },
    #[error("which is not one of {}", shown(.0))]
    NotInEnum(Box<Value>),
    #[error("which is not of type {}", .0.join(" or "))]
    WrongType(Vec<String>),
}

/// Returns the first violation of the schema. Only types, enums, and required or unknown
/// properties are checked.
pub(super) fn validation_error(
    schema: &Value,
    arguments: &Map<String, Value>,
) -> Option<SchemaViolation> {
    object(schema, arguments).or_else(|| {
        let mut arguments = arguments.iter();
        arguments.find_map(|(name, given)| {
            let violation = value(&schema["properties"][name], given)?;
            Some(SchemaViolation::InArgument {
                name: name.clone(),
                value: Box::new(given.clone()),
                source: Box::new(violation),
            })
        })
    })
}

/// Returns a violation if the object lacks a required property or has an unknown one.
fn object(schema: &Value, fields: &Map<String, Value>) -> Option<SchemaViolation> {
    let required = schema["required"].as_array().into_iter().flatten();
    let missing = required
        .filter_map(Value::as_str)
        .find(|name| !fields.contains_key(*name));
    if let Some(name) = missing {
        return Some(SchemaViolation::Missing(name.to_owned()));
    }
    let known = schema["properties"].as_object()?;
    if schema["additionalProperties"] == true || schema["additionalProperties"].is_object() {
        return None;
    }
    let unknown = fields.keys().find(|name| !known.contains_key(*name))?;
    Some(SchemaViolation::Unknown {
        name: unknown.clone(),
        known: known.keys().cloned().collect(),
    })
}

/// Returns the value's first violation of the schema.
fn value(schema: &Value, given: &Value) -> Option<SchemaViolation> {
    if let Some(allowed) = schema["enum"].as_array() {
        let is_allowed = allowed.contains(given);
        return (!is_allowed).then(|| SchemaViolation::NotInEnum(Box::new(schema["enum"].clone())));
    }
    let types: Vec<&str> = match &schema["type"] {
        Value::String(name) => vec![name],
        Value::Array(names) => names.iter().filter_map(Value::as_str).collect(),
        _ => return None,
    };
    if !types.iter().any(|name| is_of_type(name, given)) {
        let types = types.into_iter().map(str::to_owned).collect();
        return Some(SchemaViolation::WrongType(types));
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
