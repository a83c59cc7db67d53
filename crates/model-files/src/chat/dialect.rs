//! Converts messages and variables to the values that a template sees.

use minijinja::value::Value;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::python;

/// The rules by which a model's chat template and special tokens are read and rendered. A run records
/// its dialect, and keeps it when it is resumed or forked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TemplateDialect {
    /// Prompts equal those of `apply_chat_template`.
    Transformers,
    /// The rules of the releases that recorded no dialect. They keep carriage returns and null
    /// fields, treat values as minijinja does, and know neither `tool_use` templates nor all special
    /// tokens.
    Legacy,
}

impl TemplateDialect {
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
