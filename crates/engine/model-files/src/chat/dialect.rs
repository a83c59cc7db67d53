//! The rules by which prompts are made, which include the values that a template sees. No other module
//! knows how the dialects differ.

use minijinja::{Environment, value::Value};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::{json, python, with_line_feeds};

/// The rules by which a model's chat template and special tokens are read and rendered. A run records
/// its dialect, and keeps it when it is resumed or forked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TemplateDialect {
    /// Prompts equal those of `apply_chat_template`.
    Transformers,
    /// Values are treated as minijinja treats them, and carriage returns and null fields are kept. Neither
    /// `tool_use` templates nor all special tokens are read.
    Minijinja,
}

impl TemplateDialect {
    /// Whether a `tool_use` template replaces the default one if there are tools.
    pub(crate) fn has_tool_use_templates(self) -> bool {
        self == Self::Transformers
    }

    /// Whether a template gets every named special token, and not only those of a text model.
    pub(crate) fn has_all_special_tokens(self) -> bool {
        self == Self::Transformers
    }

    /// Whether a grammar makes the model write a call's arguments as JSON, whatever its template does.
    pub fn needs_json_arguments(self) -> bool {
        self == Self::Minijinja
    }

    /// Whether all repairs apply to an evaluation's suite unless the config names some.
    pub fn repairs_suites(self) -> bool {
        self == Self::Minijinja
    }

    /// Whether a field of a chat request may reach the template, and so change the prompt.
    pub fn passes_request_field(self, name: &str, value: &Json) -> bool {
        match (self, name) {
            (Self::Minijinja, "documents" | "enable_thinking") => false,
            (Self::Minijinja, "reasoning_effort") => value == "none",
            _ => true,
        }
    }

    /// Installs the dialect's filters, and returns the source that it compiles for `template`.
    pub(super) fn prepare(self, environment: &mut Environment<'static>, template: &str) -> String {
        match self {
            Self::Transformers => {
                python::install(environment);
                with_line_feeds(template)
            }
            Self::Minijinja => {
                environment.add_filter("tojson", json::unescaped_dumps);
                template.to_owned()
            }
        }
    }

    /// `transformers` drops a message's null fields, and gives its reasoning the names
    /// `reasoning_content` and `thinking`.
    pub(super) fn message(self, message: &Json) -> Value {
        let (Self::Transformers, Json::Object(given)) = (self, message) else {
            return self.value(message);
        };
        let reasoning = ["reasoning_content", "thinking", "reasoning"]
            .iter()
            .filter_map(|name| given.get(*name))
            .find(|value| !value.is_null());

        // A repeated name keeps its first position and its last value, as in a Python dict.
        let mut fields = Vec::new();
        fields.extend(reasoning.map(|text| ("thinking", text)));
        fields.extend(given.iter().map(|(name, value)| (name.as_str(), value)));
        fields.extend(reasoning.map(|text| ("reasoning_content", text)));
        fields.retain(|(_, value)| !value.is_null());
        Value::from_pairs(
            fields
                .into_iter()
                .map(|(name, value)| (name, self.value(value))),
        )
    }

    pub(super) fn value(self, value: &Json) -> Value {
        match value {
            Json::Null => Value::from(()),
            Json::Bool(value) => Value::from(*value),
            Json::Number(number) => match (number.as_i64(), number.as_u64(), number.as_f64()) {
                (Some(integer), ..) => Value::from(integer),
                (_, Some(integer), _) => Value::from(integer),
                (.., Some(float)) if self == Self::Transformers => python::float(float),
                (.., float) => Value::from(float),
            },
            Json::String(text) => Value::from(text),
            Json::Array(items) => items.iter().map(|item| self.value(item)).collect(),
            Json::Object(fields) => {
                Value::from_pairs(fields.iter().map(|(name, value)| (name, self.value(value))))
            }
        }
    }
}
