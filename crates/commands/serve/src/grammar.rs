//! Builds the grammar for constrained decoding (structured output) from `response_format`, vLLM's
//! guided decoding fields, and forced tool calls.

use serde_json::{Map, Value, json};
use tina_chat::{ToolCallGrammar, ToolCallGrammarError};
use tina_grammar::Grammar;

use crate::{ApiError, ChatFormat, request::Fields};

/// The keys of vLLM's `structured_outputs` and the kind of constraint that each selects.
const KINDS: [(&str, ConstraintKind); 3] = [
    ("json", ConstraintKind::Schema),
    ("regex", ConstraintKind::Regex),
    ("choice", ConstraintKind::Choices),
];
/// Top-level constraint fields used by other servers and by older vLLM releases.
const FIELDS: [(&str, ConstraintKind); 5] = [
    ("guided_json", ConstraintKind::Schema),
    ("guided_regex", ConstraintKind::Regex),
    ("guided_choice", ConstraintKind::Choices),
    ("json_schema", ConstraintKind::Schema),
    ("regex", ConstraintKind::Regex),
];
const GRAMMARS: [&str; 3] = ["guided_grammar", "grammar", "structural_tag"];

#[derive(Clone, Copy)]
enum ConstraintKind {
    Schema,
    Regex,
    Choices,
}

/// Returns the grammar for the response text, if the request specifies one.
pub(crate) fn for_response(fields: Fields<'_>) -> Result<Option<Grammar>, ApiError> {
    let mut grammars = Vec::new();
    if let Some(format) = fields.value("response_format") {
        grammars.extend(response_format(format)?);
    }
    let outputs: Map<String, Value> = fields.get("structured_outputs")?.unwrap_or_default();
    let outputs = Fields(&outputs);
    for (name, kind) in KINDS {
        grammars
            .extend(read(outputs, name, kind).map_err(|error| error.within("structured_outputs"))?);
    }
    if outputs.get::<bool>("json_object")? == Some(true) {
        grammars.push(any_object()?);
    }
    for (name, kind) in FIELDS {
        grammars.extend(read(fields, name, kind)?);
    }
    for name in GRAMMARS {
        fields.refuse(name, is_empty_constraint)?;
        let refused = outputs.refuse(name, is_empty_constraint);
        refused.map_err(|error| error.within("structured_outputs"))?;
    }
    if grammars.len() > 1 {
        let message = "the request has several structured output constraints; use only one";
        return Err(ApiError::new(400, message));
    }
    Ok(grammars.pop())
}

fn is_empty_constraint(value: &Value) -> bool {
    ["\"\"", "{}", "[]"].contains(&&*value.to_string())
}

fn response_format(format: &Value) -> Result<Option<Grammar>, ApiError> {
    const SCHEMA: &str = "response_format.json_schema.schema";
    let schema = match format["type"].as_str() {
        Some("text") => return Ok(None),
        // llama.cpp also accepts a schema with `json_object`.
        Some("json_object") => format.get("schema"),
        Some("json_schema") => {
            let schema = format["json_schema"].get("schema");
            Some(schema.ok_or_else(|| ApiError::field(SCHEMA, "is missing"))?)
        }
        _ => {
            let message = "the type must be text, json_object or json_schema";
            return Err(ApiError::field("response_format", message));
        }
    };
    let grammar = match schema {
        Some(schema) => {
            let grammar = Grammar::schema_as(schema, format["json_schema"]["strict"] == true);
            grammar.map_err(|error| ApiError::field(SCHEMA, error))?
        }
        None => any_object()?,
    };
    Ok(Some(grammar))
}

fn any_object() -> Result<Grammar, ApiError> {
    Grammar::schema(&json!({"type": "object"})).map_err(ApiError::internal)
}

fn read(fields: Fields<'_>, name: &str, kind: ConstraintKind) -> Result<Option<Grammar>, ApiError> {
    let Some(value) = fields
        .value(name)
        .filter(|value| !is_empty_constraint(value))
    else {
        return Ok(None);
    };
    let grammar = match kind {
        // Clients send a schema either as an object or as a JSON string.
        ConstraintKind::Schema => match value.as_str() {
            Some(text) => Grammar::schema_text(text),
            None => Grammar::schema(value),
        },
        ConstraintKind::Regex => Grammar::regex(&fields.get::<String>(name)?.unwrap_or_default()),
        ConstraintKind::Choices => {
            Grammar::choices(&fields.get::<Vec<String>>(name)?.unwrap_or_default())
        }
    };
    Ok(Some(grammar.map_err(|error| ApiError::field(name, error))?))
}

/// Returns the grammar for a chat response, including calls to the `offered` tools.
pub(crate) fn for_chat(
    fields: Fields<'_>,
    choice: Option<&Value>,
    offered: &[Value],
    format: &ChatFormat,
) -> Result<Option<Grammar>, ApiError> {
    let answer = for_response(fields)?;
    let forced = forced(choice, offered)?;
    let is_strict = |tool: &Value| tool["function"]["strict"] == true;
    let needs_calls = answer.is_some() || offered.iter().any(is_strict);
    if offered.is_empty() || forced.is_none() && !needs_calls {
        return Ok(answer);
    }
    let all: Vec<&Value> = offered.iter().collect();
    let grammar = || {
        let calls = ToolCallGrammar::new(&format.text);
        Ok(match (forced, answer) {
            (Some(tools), _) => calls.calls(&tools)?,
            (None, Some(answer)) => Grammar::any_of(&[answer, calls.calls(&all)?]),
            (None, None) => calls.text_or_calls(&all)?,
        })
    };
    let grammar = grammar().map_err(|error: ToolCallGrammarError| ApiError::field("tools", error));
    grammar.map(Some)
}

/// If `tool_choice` forces a tool call, returns the tools that the model may choose from. Returns
/// `None` if tool calls are optional.
fn forced<'a>(
    choice: Option<&Value>,
    offered: &'a [Value],
) -> Result<Option<Vec<&'a Value>>, ApiError> {
    let Some(choice) = choice else {
        return Ok(None);
    };
    let forced = match choice.as_str() {
        Some("auto" | "none") => return Ok(None),
        Some("required") => offered.iter().collect(),
        _ => {
            let name = choice["function"]["name"].as_str();
            let name = name.ok_or_else(|| {
                let message = "must be auto, none, required or a named function";
                ApiError::field("tool_choice", message)
            })?;
            let of_name = |tool: &&Value| tool["function"]["name"] == name;
            offered.iter().filter(of_name).collect::<Vec<_>>()
        }
    };
    if forced.is_empty() {
        let message = "there is no such function in the request's `tools`";
        return Err(ApiError::field("tool_choice", message));
    }
    Ok(Some(forced))
}

#[cfg(test)]
mod tests;
