//! Structured extraction. The target is JSON, and is measured by the F1 score over its fields.

use serde_json::{Map, Value, json};

use crate::task::{
    Description, Metric, MetricName, Output, RawTarget, TargetError, Task,
    entities::tags_as_entities,
    list_names,
    matches::{Item, Matches},
    output::{find_json, normalize, scalar, write_json},
};

pub(crate) struct Record;

/// Lists the values of a record with their dotted paths. A null or empty value counts as missing,
/// and a number equals its digits in quotes.
fn flatten(value: &Value, path: &str, items: &mut Vec<Item>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                flatten(
                    value,
                    format!("{path}.{name}").trim_start_matches('.'),
                    items,
                );
            }
        }
        Value::Array(values) => {
            for value in values {
                // An object in a list is one item, so that values from different objects don't mix.
                let mut parts = Vec::new();
                flatten(value, "", &mut parts);
                parts.sort();
                let name = if path.is_empty() { "items" } else { path };
                items.extend((!parts.is_empty()).then(|| (name.to_owned(), format!("{parts:?}"))));
            }
        }
        value => {
            let number = if value.is_f64() { value.as_f64() } else { None };
            let text = number
                .map(|number| number.to_string())
                .or_else(|| scalar(value));
            let text = text.filter(|text| !text.is_empty());
            items.extend(text.map(|text| (path.to_owned(), normalize(&text))));
        }
    }
}

/// Returns the fields of the JSON in a text, or `None` if there is no valid JSON.
fn items(text: &str) -> Option<Vec<Item>> {
    let mut items = Vec::new();
    flatten(&find_json(text)?, "", &mut items);
    Some(items)
}

fn matches(outputs: &[Output<'_>]) -> Matches {
    let fields = |text: &str| items(text).unwrap_or_default();
    Matches::new(outputs.iter().map(|output| {
        (
            fields(output.text),
            fields(output.references.first().unwrap_or(&"")),
        )
    }))
}

/// Whether a value is a list such as `["Bern", "capital of", "Switzerland"]`. A list of numbers alone
/// is a row of a grid.
fn is_tuple(value: &Value) -> bool {
    value
        .as_array()
        .is_some_and(|items| !items.iter().all(Value::is_number))
}

/// Whether a value is an object, or a list of objects or of tuples.
pub fn is_record(value: &Value) -> bool {
    match value {
        Value::Array(items) => items
            .first()
            .is_some_and(|item| item.is_object() || is_tuple(item)),
        value => value.is_object(),
    }
}

/// Returns the field names of the objects, keeping the order that they have in each.
fn field_names<'a>(objects: impl Iterator<Item = &'a Map<String, Value>>) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for object in objects {
        let mut next = 0;
        for name in object.keys() {
            match names.iter().position(|known| known == name) {
                Some(at) => next = next.max(at + 1),
                None => {
                    names.insert(next, name.clone());
                    next += 1;
                }
            }
        }
    }
    names
}

/// Derives a JSON schema that all targets satisfy, for constrained decoding. Returns `None` if the
/// targets order their fields differently, because a grammar fixes the order.
pub fn json_schema(targets: &[&str]) -> Option<Value> {
    let values: Vec<Value> = targets.iter().filter_map(|text| find_json(text)).collect();
    schema_of(&values.iter().collect::<Vec<_>>())
}

fn schema_of(values: &[&Value]) -> Option<Value> {
    let mut types: Vec<&str> = values
        .iter()
        .map(|value| match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        })
        .collect();
    types.sort_unstable();
    types.dedup();
    let mut schema = match types[..] {
        [only] => json!({"type": only}),
        _ => json!({"type": types}),
    };
    let items: Vec<&Value> = values
        .iter()
        .filter_map(|value| value.as_array())
        .flatten()
        .collect();
    if !items.is_empty() {
        schema["items"] = schema_of(&items)?;
    }
    let objects: Vec<_> = values
        .iter()
        .filter_map(|value| value.as_object())
        .collect();
    if objects.is_empty() {
        return Some(schema);
    }
    let names = field_names(objects.iter().copied());
    let position = |name: &String| names.iter().position(|known| known == name);
    if !objects
        .iter()
        .all(|object| object.keys().map(position).is_sorted())
    {
        return None;
    }
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for name in &names {
        let values: Vec<&Value> = objects
            .iter()
            .filter_map(|object| object.get(name))
            .collect();
        required.extend((values.len() == objects.len()).then_some(name));
        properties.insert(name.clone(), schema_of(&values)?);
    }
    schema["properties"] = properties.into();
    schema["required"] = json!(required);
    schema["additionalProperties"] = false.into();
    Some(schema)
}

impl Task for Record {
    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, TargetError> {
        if !is_record(&raw.value) && raw.value != json!([]) {
            return Err(TargetError::NotARecord);
        }
        let mut value = raw.value.clone();
        // A model can't count tokens, so the tags beside an intent are written as the texts they mark.
        for (_, field) in value.as_object_mut().into_iter().flatten() {
            if let Some(entities) = tags_as_entities(field, raw) {
                *field = entities;
            }
        }
        Ok(vec![write_json(&value)])
    }

    fn instruction(&self, data: Description<'_>) -> Option<String> {
        let values: Vec<Value> = data
            .targets
            .iter()
            .filter_map(|text| find_json(text))
            .collect();
        Some(
            match list_names(field_names(values.iter().filter_map(Value::as_object))) {
                Some(names) => format!("Extract these fields as JSON: {names}."),
                None => "Extract the fields as JSON.".to_owned(),
            },
        )
    }

    fn reward_metrics(&self) -> &'static [MetricName] {
        &[MetricName::F1]
    }

    fn is_exact_match(&self, output: &Output<'_>) -> bool {
        self.reward(MetricName::F1, output) == 1.0
    }

    fn reward(&self, _: MetricName, output: &Output<'_>) -> f64 {
        match items(output.text) {
            Some(_) => matches(std::slice::from_ref(output)).micro_f1(),
            None => 0.0,
        }
    }

    fn metrics(&self, outputs: &[Output<'_>]) -> Vec<Metric> {
        let matches = matches(outputs);
        let valid = outputs.iter().filter(|output| items(output.text).is_some());
        let valid = valid.count() as f64 / outputs.len().max(1) as f64;
        let overall = [
            Metric::new("f1", matches.micro_f1()),
            Metric::new("valid_json", valid),
        ];
        overall.into_iter().chain(matches.per_class()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::testing::{assert_metric, output, raw};

    const ORDER: &str = r#"{"name": "Orla", "count": 8, "phone": null, "to": {"city": "Bern"}}"#;

    #[test]
    fn a_record_is_written_whole_and_in_its_own_order() {
        let value = serde_json::from_str(ORDER).unwrap();
        assert_eq!(Record.write_target(&raw("", value)).unwrap(), [ORDER]);
    }

    #[test]
    fn fields_count_and_their_layout_does_not() {
        let reward = |text| Record.reward(MetricName::F1, &output(text, &[ORDER]));
        assert_eq!(
            reward("```json\n{\"to\":{\"city\":\"Bern\"},\"count\":\"8\",\"name\":\"Orla\"}\n```"),
            1.0
        );
        assert_eq!(reward(r#"{"name": "Orla", "count": 8.0}"#), 0.8);
        assert_eq!(reward(r#"{"name": "orla", "phone": "1"}"#), 0.0);
        assert_eq!(reward(r#"{"name": "Orla", "count": 8"#), 0.0);
        assert!(!Record.is_exact_match(&output("nothing", &["{}"])));

        let lines = r#"[{"item": "a", "count": 1}, {"item": "b", "count": 2}]"#;
        let swapped = r#"[{"item": "a", "count": 2}, {"item": "b", "count": 1}]"#;
        assert_eq!(
            Record.reward(MetricName::F1, &output(swapped, &[lines])),
            0.0
        );

        let metrics = Record.metrics(&[output(ORDER, &[ORDER]), output("no", &[ORDER])]);
        assert_metric(&metrics, "f1", 6.0 / 9.0);
        assert_metric(&metrics, "f1/to.city", 2.0 / 3.0);
        assert_metric(&metrics, "valid_json", 0.5);
    }

    #[test]
    fn the_schema_admits_every_target_in_its_order() {
        let schema = json_schema(&[r#"{"a": 1, "c": ["x"]}"#, r#"{"a": null, "b": "y"}"#]).unwrap();
        let properties = json!({
            "a": {"type": ["null", "number"]},
            "b": {"type": "string"},
            "c": {"type": "array", "items": {"type": "string"}},
        });
        assert_eq!(schema["properties"].to_string(), properties.to_string());
        assert_eq!(schema["required"], json!(["a"]));
        assert_eq!(
            json_schema(&[r#"{"a": 1, "b": 1}"#, r#"{"b": 1, "a": 1}"#]),
            None
        );
    }
}
