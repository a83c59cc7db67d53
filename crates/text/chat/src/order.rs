//! The order of a tool call's arguments: required ones first, and otherwise in schema order.
//!
//! llama.cpp's constrained decoding allows only this order, so it can't go back to an earlier
//! argument. A model that was fine-tuned on another order would therefore lose arguments. That is
//! why SFT targets and Tina's own grammars use the same order.

use serde_json::{Map, Value};

/// Recursively sorts the fields of a JSON value: required fields first, and otherwise in the order
/// of `schema`. Fields that the schema doesn't list come last.
pub fn sort_arguments(value: &mut Value, schema: &Value) {
    match value {
        Value::Object(fields) => {
            sort(fields, schema);
            for (name, field) in fields {
                sort_arguments(field, &schema["properties"][name]);
            }
        }
        Value::Array(items) => {
            for item in items {
                sort_arguments(item, &schema["items"]);
            }
        }
        _ => {}
    }
}

/// Recursively sorts the `properties` of a JSON schema so that the required ones come first.
pub(crate) fn sort_properties(schema: &mut Value) {
    let original = schema.clone();
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        sort(properties, &original);
        properties.values_mut().for_each(sort_properties);
    }
    if let Some(items) = schema.get_mut("items") {
        sort_properties(items);
    }
}

fn sort(fields: &mut Map<String, Value>, schema: &Value) {
    let Some(properties) = schema["properties"].as_object() else {
        return;
    };
    let required = schema["required"].as_array().map_or(&[][..], Vec::as_slice);
    let mut sorted: Vec<(String, Value)> = std::mem::take(fields).into_iter().collect();
    sorted.sort_by_cached_key(|(name, _)| {
        let is_optional = !required.iter().any(|one| one == name);
        let place = properties.keys().position(|key| key == name);
        (is_optional, place.unwrap_or(usize::MAX))
    });
    fields.extend(sorted);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn required_arguments_come_first_at_every_depth() {
        let song = json!({"properties": {"year": {}, "title": {}}, "required": ["title"]});
        let mut schema =
            json!({"properties": {"a": {}, "songs": {"items": song}, "z": {}}, "required": ["z"]});
        let mut arguments = json!({"other": 0, "songs": [{"year": 1, "title": 2}], "a": 3, "z": 4});
        sort_arguments(&mut arguments, &schema);
        let sorted = r#"{"z":4,"a":3,"songs":[{"title":2,"year":1}],"other":0}"#;
        assert_eq!(arguments.to_string(), sorted);
        sort_properties(&mut schema);
        let sorted = r#"{"z":{},"a":{},"songs":{"items":{"properties":{"title":{},"year":{}},"required":["title"]}}}"#;
        assert_eq!(schema["properties"].to_string(), sorted);
    }
}
