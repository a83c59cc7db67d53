//! Parses tool calls in each of the formats that models are trained on.

use serde_json::{Map, Value};

use super::{
    ARGUMENTS, CALL_ID, CLOSE, FUNCTION, OPEN, ParsedToolCall, SEPARATOR, begins_with_close,
    first_mark, literal, skip_any,
};

pub(super) fn find<'a>(tools: &'a [Value], name: &str) -> Option<&'a Value> {
    let mut functions = tools.iter().map(|tool| &tool["function"]);
    functions.find(|function| function["name"] == name)
}

/// Like [`find`], but ignores a namespace such as `functions.` if the name is unknown with it.
pub(super) fn find_named<'a>(tools: &'a [Value], name: &str) -> Option<&'a Value> {
    find(tools, name).or_else(|| find(tools, name.rsplit('.').next()?))
}

/// Returns whether a model has only echoed a function's schema, which is not a call.
pub(super) fn is_schema(arguments: &Map<String, Value>) -> bool {
    arguments.get("properties").is_some_and(Value::is_object)
        && arguments.get("type").is_some_and(|kind| kind == "object")
}

pub(super) struct ToolCallParser<'a> {
    pub(super) tools: &'a [Value],
}

impl ToolCallParser<'_> {
    /// Parses one or more calls up to the end of the text. Plain text is allowed after a closing
    /// marker.
    pub(super) fn calls(&self, mut text: &str) -> Option<Vec<ParsedToolCall>> {
        let mut calls = Vec::new();
        // `is_open` is true while the text must still contain at least one more tool call.
        let mut is_open = true;
        loop {
            text = text.trim_start();
            if text.is_empty() {
                return (!is_open).then_some(calls);
            }
            if let Some(remainder) = skip_any(text, &OPEN) {
                // An opening marker such as `<tool_call>` may also follow a call, because small
                // models write it in place of the closing marker.
                text = remainder;
            } else if let Some(remainder) = skip_any(text, &CLOSE) {
                if is_open {
                    return None;
                }
                let next = first_mark(remainder);
                is_open = next.is_some();
                text = next.map_or("", |next| &remainder[next..]);
            } else if let Some(remainder) = text.strip_prefix("```") {
                // Skip a code fence and its language name.
                text = remainder.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
            } else if let Some(remainder) = text.strip_prefix(['[', ']', ',', ';', '}']) {
                // A list of calls is parsed like consecutive calls, because small models miscount
                // brackets.
                text = remainder;
            } else {
                text = self.next(text, &mut calls)?;
                is_open = calls.is_empty();
            }
        }
    }

    /// Parses one tool call, or an assistant message with a `tool_calls` list, at the start of the
    /// text. Returns the remaining text.
    fn next<'a>(&self, text: &'a str, calls: &mut Vec<ParsedToolCall>) -> Option<&'a str> {
        if text.starts_with('{') {
            let (value, remainder) = literal::value(text)?;
            // Some models write a whole assistant message with a `tool_calls` field.
            let list = value["tool_calls"].as_array();
            for call in list.map_or(std::slice::from_ref(&value), Vec::as_slice) {
                calls.push(self.json_call(call)?);
            }
            return Some(remainder);
        }
        let (call, remainder) = match skip_any(text, &FUNCTION) {
            Some(tag) => self.tagged_call(tag)?,
            None => self.named_call(text)?,
        };
        calls.push(call);
        Some(remainder)
    }

    /// Reads `add(a=1)`, `add[ARGS]{"a": 1}`, or a name and an object in a code fence.
    fn named_call<'a>(&self, text: &'a str) -> Option<(ParsedToolCall, &'a str)> {
        let text = text.strip_prefix("function").map_or(text, |remainder| {
            remainder.strip_prefix(SEPARATOR).unwrap_or(text)
        });
        let end = text.find(|c: char| !(c.is_alphanumeric() || "_-.".contains(c)))?;
        let (name, remainder) = text.split_at(end);
        let (arguments, remainder) = if let Some(arguments) = remainder.strip_prefix('(') {
            literal::keywords(arguments)?
        } else {
            let id = remainder.strip_prefix(CALL_ID);
            let remainder =
                id.map_or(Some(remainder), |id| id.find(ARGUMENTS).map(|at| &id[at..]))?;
            let remainder = remainder.strip_prefix(ARGUMENTS).unwrap_or(remainder);
            let remainder = remainder.trim_start().trim_start_matches("```json");
            let (value, remainder) = literal::value(remainder)?;
            (value.as_object()?.clone(), remainder)
        };
        let is_named = !name.is_empty();
        is_named.then(|| (self.call(name, arguments), remainder))
    }

    /// Parses `{"name": "add", "arguments": {"a": 1}}`, either bare or nested under `function` as
    /// in the OpenAI API.
    fn json_call(&self, value: &Value) -> Option<ParsedToolCall> {
        let inner = &value["function"];
        let value = if inner.is_object() { inner } else { value };
        let mut names = ["name", "function", "tool"].into_iter();
        let name = names.find_map(|key| value[key].as_str())?;
        let mut keys = ["arguments", "parameters", "args"].into_iter();
        let arguments = match keys.find_map(|key| value.get(key)) {
            Some(Value::Object(arguments)) if is_schema(arguments) => return None,
            Some(Value::Object(arguments)) => arguments.clone(),
            Some(Value::String(text)) => literal::whole(text)?.as_object()?.clone(),
            None | Some(Value::Null) if self.needs_nothing(name) => Map::new(),
            _ => return None,
        };
        Some(self.call(name, arguments))
    }

    /// Creates a tool call. A namespace prefix is removed (`functions.add` becomes `add`) if the
    /// remaining name is a known function.
    pub(super) fn call(&self, name: &str, arguments: Map<String, Value>) -> ParsedToolCall {
        let known = find_named(self.tools, name).and_then(|function| function["name"].as_str());
        ParsedToolCall::new(known.unwrap_or(name), arguments)
    }

    fn needs_nothing(&self, name: &str) -> bool {
        find(self.tools, name).is_some_and(|function| {
            let required = function["parameters"]["required"].as_array();
            required.is_none_or(Vec::is_empty)
        })
    }

    /// Parses an XML-style tool call such as `<function=add><parameter=a>1</parameter></function>`,
    /// or its variant `<function name="add">`. `text` starts after the word `function`.
    fn tagged_call<'a>(&self, text: &'a str) -> Option<(ParsedToolCall, &'a str)> {
        const PARAMETER: [&str; 3] = ["<parameter=", "<param name=", "<parameter name="];
        let (name, mut text) = tag(text)?;
        let types = find(self.tools, name).map(|function| &function["parameters"]["properties"]);
        let mut arguments = Map::new();
        // Llama 3 writes an object instead of parameters.
        if text.trim_start().starts_with('{') {
            let (value, remainder) = literal::value(text)?;
            (arguments, text) = (value.as_object()?.clone(), remainder);
        }
        loop {
            text = text.trim_start();
            if begins_with_close(text) {
                return Some((self.call(name, arguments), text));
            }
            let (parameter, remainder) = tag(skip_any(text, &PARAMETER)?)?;
            let (written, remainder) = content(remainder)?;
            let schema = types.map(|types| &types[parameter]);
            arguments.insert(parameter.to_owned(), typed(written, schema));
            text = remainder;
        }
    }
}

/// Returns the name in a tag, which may be quoted, and the text after the tag.
fn tag(text: &str) -> Option<(&str, &str)> {
    let (name, remainder) = text.split_once('>')?;
    let name = name.trim_matches(|c: char| c.is_whitespace() || "\"'".contains(c));
    (!name.is_empty()).then_some((name, remainder))
}

/// Returns the content of a parameter element, and the text after its closing tag.
fn content(text: &str) -> Option<(&str, &str)> {
    const END: [&str; 2] = ["</parameter>", "</param>"];
    if let Some(data) = text.trim_start().strip_prefix("<![CDATA[") {
        let (content, remainder) = data.split_once("]]>")?;
        return Some((content, skip_any(remainder.trim_start(), &END)?));
    }
    let end = END.iter().filter_map(|end| text.find(end)).min()?;
    let (content, remainder) = text.split_at(end);
    let content = content.strip_prefix('\n').unwrap_or(content);
    let content = content.strip_suffix('\n').unwrap_or(content);
    Some((content, skip_any(remainder, &END)?))
}

/// Converts a parameter's text to a value. The schema decides whether `1` is a number or a string.
pub(super) fn typed(text: &str, schema: Option<&Value>) -> Value {
    let is_allowed = |value: &Value| schema.is_some_and(|schema| allows(schema, value));
    let value = literal::whole(text).filter(is_allowed);
    value.unwrap_or_else(|| text.into())
}

/// Returns the JSON Schema type name of a value.
pub fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Returns whether a JSON schema allows the type of `value`. Always returns false if `value` is a
/// string.
fn allows(schema: &Value, value: &Value) -> bool {
    let own = type_of(value);
    let is_one = |name: &Value| *name == own || own == "number" && *name == "integer";
    let named = match &schema["type"] {
        Value::Array(names) => names.iter().any(is_one),
        name => is_one(name),
    };
    let others = ["anyOf", "oneOf"].into_iter();
    let mut others = others.filter_map(|key| schema[key].as_array()).flatten();
    let listed = schema["enum"].as_array();
    let is_allowed = named || others.any(|schema| allows(schema, value));
    own != "string" && (is_allowed || listed.is_some_and(|all| all.contains(value)))
}
