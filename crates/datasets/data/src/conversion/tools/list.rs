//! Converts tool definitions from any common format to OpenAI's.

use serde_json::{Map, Value, json};
use tina_config::RunConfig;

use super::{DataError, ToolListError, parse_if_string, schema::SchemaViolation};

/// Maps Python type names to JSON Schema types. Gemini uses the JSON Schema names in upper case.
const TYPES: [(&str, &str); 7] = [
    ("dict", "object"),
    ("float", "number"),
    ("int", "integer"),
    ("str", "string"),
    ("bool", "boolean"),
    ("list", "array"),
    ("tuple", "array"),
];

/// The tools (functions) that a model may call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ToolList {
    functions: Vec<Value>,
    text: String,
}

impl ToolList {
    /// Returns the tools in `data.tools`, which apply to all rows.
    pub fn from_config(config: &RunConfig) -> Result<Option<Self>, DataError> {
        let Some(text) = &config.data.tools else {
            return Ok(None);
        };
        let list = Self::parse(text).map_err(|error| DataError::invalid("data.tools", error));
        list.map(Some)
    }

    /// Parses the content of a file of tool definitions.
    pub fn parse(text: &str) -> Result<Self, ToolListError> {
        // The file holds either one list or one function per line.
        let values = serde_json::Deserializer::from_str(text.trim_start_matches('\u{feff}'));
        let values: Result<Vec<Value>, _> = values.into_iter().collect();
        let mut values = values.map_err(|error| {
            if text.trim_start().starts_with(['[', '{']) {
                ToolListError::InvalidJson(error)
            } else {
                ToolListError::MissingFile(text.to_owned())
            }
        })?;
        let value = match values.len() {
            1 => values.remove(0),
            _ => values.into(),
        };
        let list = Self::read(&value)?;
        if list.functions.is_empty() {
            return Err(ToolListError::Empty);
        }
        Ok(list)
    }

    /// Reads an OpenAI or Gemini tool list, an MCP `tools/list` response, or a list of bare
    /// function definitions. The value may also be a string that contains JSON.
    pub(super) fn read(value: &Value) -> Result<Self, ToolListError> {
        let value = parse_if_string(value);
        let inner = value.pointer("/result/tools").or(value.get("tools"));
        let one = std::slice::from_ref(&value);
        let items = match inner.unwrap_or(&value) {
            Value::Array(items) => items,
            Value::Object(_) => one,
            _ => return Err(ToolListError::NotAList),
        };
        let items = items.iter().flat_map(|item| {
            let names = ["functionDeclarations", "function_declarations"];
            let declared = names.into_iter().find_map(|name| item[name].as_array());
            declared.map_or(std::slice::from_ref(item), Vec::as_slice)
        });
        let functions: Vec<Value> = items.map(function).collect::<Result<_, _>>()?;
        let text = Value::from(functions.clone()).to_string();
        Ok(Self { functions, text })
    }

    /// Returns the tools in the format of OpenAI's API.
    pub fn functions(&self) -> &[Value] {
        &self.functions
    }

    /// Returns the tools as a JSON string.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Validates the arguments of a call. Returns `None` if they are valid or the function is
    /// unknown.
    pub fn validation_error(
        &self,
        name: &str,
        arguments: &Map<String, Value>,
    ) -> Option<SchemaViolation> {
        super::schema::validation_error(&self.get(name)?["parameters"], arguments)
    }

    /// Looks up a function definition by name.
    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        let mut functions = self.functions.iter().map(|tool| &tool["function"]);
        functions.find(|function| function["name"] == name)
    }

    pub(super) fn names(&self) -> Vec<String> {
        let names = self.functions.iter().map(|tool| &tool["function"]["name"]);
        names.filter_map(Value::as_str).map(str::to_owned).collect()
    }
}

/// Converts one function definition to OpenAI's format.
fn function(given: &Value) -> Result<Value, ToolListError> {
    let given = parse_if_string(given);
    let inner = Some(&given["function"]).filter(|inner| inner.is_object());
    let own = inner.unwrap_or(&given);
    let find = |keys: &[&str]| keys.iter().find_map(|key| own.get(*key));
    let Some(name) = find(&["name", "api_name", "tool_name"]).and_then(Value::as_str) else {
        return Err(ToolListError::Unnamed(Box::new(given)));
    };
    let schemas = [
        "parameters",
        "inputSchema",
        "input_schema",
        "schema",
        "arguments",
    ];
    let schema =
        find(&schemas).map(|schema| parameters(&parse_if_string(schema), own.get("required")));
    if inner.is_some() && schema.as_ref() == own.get("parameters") {
        return Ok(given);
    }
    let mut function = Map::new();
    function.insert("name".to_owned(), name.into());
    if let Some(description) = find(&["description", "api_description"]) {
        function.insert("description".to_owned(), description.clone());
    }
    if let Some(schema) = schema {
        function.insert("parameters".to_owned(), schema);
    }
    Ok(json!({"type": "function", "function": function}))
}

/// Converts a function's parameters to a JSON schema. xLAM lists bare parameters with Python types.
/// Other datasets mark each parameter as required, or have a separate `required` list.
fn parameters(given: &Value, required: Option<&Value>) -> Value {
    let Some(fields) = given.as_object() else {
        return given.clone();
    };
    let is_bare = !fields.is_empty()
        && !fields.contains_key("properties")
        && fields.values().all(Value::is_object);
    if !is_bare {
        return with_known_types(given);
    }
    let are_marked = fields.values().any(|value| value["required"].is_boolean());
    let is_needed = |value: &Value| {
        let kind = value["type"].as_str().unwrap_or_default();
        let has_default = kind.contains("optional") || value.get("default").is_some();
        value["required"] == true || !are_marked && !has_default
    };
    let needed = fields.iter().filter(|(_, value)| is_needed(value));
    let needed: Value = needed.map(|(name, _)| name.as_str()).collect();
    let mut properties = fields.clone();
    for property in properties.values_mut().filter_map(Value::as_object_mut) {
        // In JSON Schema, `required` must be a list, so drop the boolean flags.
        property.retain(|key, value| key != "required" || !value.is_boolean());
    }
    let required = required.filter(|list| list.is_array()).unwrap_or(&needed);
    with_known_types(&json!({"type": "object", "properties": properties, "required": required}))
}

fn with_known_types(schema: &Value) -> Value {
    match schema {
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| match value.as_str() {
                Some(kind) if name == "type" => (name.clone(), known_type(kind).into()),
                _ => (name.clone(), with_known_types(value)),
            };
            fields.iter().map(field).collect()
        }
        Value::Array(items) => items.iter().map(with_known_types).collect(),
        other => other.clone(),
    }
}

/// Maps a type such as `str, optional` or `List[int]` to its JSON Schema name.
fn known_type(kind: &str) -> &str {
    let name = kind.split([',', '[']).next().unwrap_or(kind).trim();
    let known = TYPES.iter().find(|(python, json)| {
        name.eq_ignore_ascii_case(python) || name.eq_ignore_ascii_case(json)
    });
    known.map_or(kind, |(_, json)| json)
}
