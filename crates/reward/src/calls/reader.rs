//! Reads calls of functions in each form that models are trained to write.

use serde_json::{Map, Value};

use super::{
    ARGUMENTS, CALL_ID, CLOSE, Call, FUNCTION, OPEN, SEPARATOR, begins_with_close, first_mark,
    literal, skip_any,
};

pub(super) fn find<'a>(tools: &'a [Value], name: &str) -> Option<&'a Value> {
    let mut functions = tools.iter().map(|tool| &tool["function"]);
    functions.find(|function| function["name"] == name)
}

pub(super) struct Reader<'a> {
    pub(super) tools: &'a [Value],
}

impl Reader<'_> {
    /// Reads calls up to the end of the text. There must be at least one. Other text may follow a
    /// mark that closes them.
    pub(super) fn calls(&self, mut text: &str) -> Option<Vec<Call>> {
        let mut calls = Vec::new();
        // True while a call must follow.
        let mut is_open = true;
        loop {
            text = text.trim_start();
            if text.is_empty() {
                return (!is_open).then_some(calls);
            }
            if let Some(remainder) = skip_any(text, &OPEN) {
                // An opening mark may also follow a call, because small models close calls with it.
                text = remainder;
            } else if let Some(remainder) = skip_any(text, &CLOSE) {
                if is_open {
                    return None;
                }
                let next = first_mark(remainder);
                is_open = next.is_some();
                text = next.map_or("", |next| &remainder[next..]);
            } else if let Some(remainder) = text.strip_prefix("```") {
                // This is a code fence, with the name of a language.
                text = remainder.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
            } else if let Some(remainder) = text.strip_prefix(['[', ']', ',', ';', '}']) {
                // A list of calls is read like calls in a row, because small models miscount
                // brackets.
                text = remainder;
            } else {
                text = self.next(text, &mut calls)?;
                is_open = calls.is_empty();
            }
        }
    }

    /// Reads what the text begins with, which is usually a call. Returns the text after it.
    fn next<'a>(&self, text: &'a str, calls: &mut Vec<Call>) -> Option<&'a str> {
        if text.starts_with('{') {
            let (value, remainder) = literal::value(text)?;
            // Some models write a whole message.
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
    fn named_call<'a>(&self, text: &'a str) -> Option<(Call, &'a str)> {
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

    /// Reads `{"name": "add", "arguments": {"a": 1}}`, as it is or in the shape in which requests describe functions.
    fn json_call(&self, value: &Value) -> Option<Call> {
        let inner = &value["function"];
        let value = if inner.is_object() { inner } else { value };
        let mut names = ["name", "function", "tool"].into_iter();
        let name = names.find_map(|key| value[key].as_str())?;
        let mut keys = ["arguments", "parameters", "args"].into_iter();
        let arguments = match keys.find_map(|key| value.get(key)) {
            // The model has only repeated the function's description.
            Some(schema) if schema["properties"].is_object() && schema["type"] == "object" => {
                return None;
            }
            Some(Value::Object(arguments)) => arguments.clone(),
            Some(Value::String(text)) => literal::whole(text)?.as_object()?.clone(),
            None | Some(Value::Null) if self.needs_nothing(name) => Map::new(),
            _ => return None,
        };
        Some(self.call(name, arguments))
    }

    /// A call of a function. Some models write its name as `functions.add`.
    fn call(&self, name: &str, arguments: Map<String, Value>) -> Call {
        let mut names = [name, name.rsplit('.').next().unwrap_or(name)].into_iter();
        let known = names.find(|name| find(self.tools, name).is_some());
        Call::new(known.unwrap_or(name), arguments)
    }

    fn needs_nothing(&self, name: &str) -> bool {
        find(self.tools, name).is_some_and(|function| {
            let required = function["parameters"]["required"].as_array();
            required.is_none_or(Vec::is_empty)
        })
    }

    /// Reads `<function=add><parameter=a>1</parameter></function>`, or the form with `name="add"`.
    /// The text begins after `function`.
    fn tagged_call<'a>(&self, text: &'a str) -> Option<(Call, &'a str)> {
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

/// The name in a tag, with quotation marks or without, and the text after the tag.
fn tag(text: &str) -> Option<(&str, &str)> {
    let (name, remainder) = text.split_once('>')?;
    let name = name.trim_matches(|c: char| c.is_whitespace() || "\"'".contains(c));
    (!name.is_empty()).then_some((name, remainder))
}

/// The content of a parameter, and the text after its end.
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

/// The value of a parameter's text. The schema says whether `1` is a number or a text.
fn typed(text: &str, schema: Option<&Value>) -> Value {
    let is_allowed = |value: &Value| schema.is_some_and(|schema| allows(schema, value));
    let value = literal::whole(text).filter(is_allowed);
    value.unwrap_or_else(|| text.into())
}

/// What JSON schemas call the type of a value.
pub(super) fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Whether a JSON schema allows the type of this value, which isn't a text.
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
