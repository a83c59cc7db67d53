//! Removes the nulls with which a table, such as a Parquet file, gives each object the keys of all others.

use serde_json::Value;

use super::tools::ToolList;

/// Removes the null members of all objects in `value`, except for the arguments that one of `tools`
/// requires, which were written as null. JSON in a string is never padded, so it stays as it is.
pub(crate) fn without_padding(mut value: Value, tools: &ToolList) -> Value {
    remove_nulls(&mut value, &Value::Null, tools);
    value
}

fn remove_nulls(value: &mut Value, schema: &Value, tools: &ToolList) {
    let called = value["name"].as_str().and_then(|name| tools.get(name));
    match value {
        Value::Array(items) => {
            for item in items {
                remove_nulls(item, &schema["items"], tools);
            }
        }
        Value::Object(members) => {
            let required = schema["required"].as_array().map_or(&[][..], Vec::as_slice);
            members
                .retain(|key, member| !member.is_null() || required.iter().any(|name| name == key));
            for (key, member) in members {
                let inner = called.map_or(&schema["properties"][key], |tool| &tool["parameters"]);
                remove_nulls(member, inner, tools);
            }
        }
        _ => {}
    }
}
