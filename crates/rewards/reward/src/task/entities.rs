//! Named entity recognition. The target is a JSON object that lists the texts of each type, because
//! a model can copy text but can't count characters. It is measured like a record.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::task::{
    Description, Metric, MetricName, Output, RawTarget, TargetError, Task, is_named, join_tokens,
    list_names,
    output::{find_json, scalar, write_json},
    record::Record,
};

/// Keys of a span, without underscores and in lower case. Annotation tools have no common format.
const TEXT_KEYS: &str =
    "text word mention span value name entity term phrase surface quote entitytext entityname";
const TYPE_KEYS: &str = "\
    type label labels entitytype entitygroup entitylabel tag category class kind slot slotname ner polarity entity";
const START_KEYS: &str =
    "start startoffset begin from startindex startidx startchar startpos charstart";
const END_KEYS: &str = "end endoffset stop to endindex endidx endchar endpos charend";
/// Keys under which the start and the end are a pair.
const PAIR_KEYS: &str = "span offsets offset position pos indices range";
/// Annotation tools add these keys. They say nothing that the target lacks.
const OTHER_KEYS: &str =
    "source inputhash pattern id entityid tokenstart tokenend score confidence";

pub(crate) struct Entities;

/// An entity's type and its text.
type Entity = (String, String);

fn read_entities(raw: &RawTarget) -> Result<Vec<Entity>, TargetError> {
    // spaCy wraps the list in an object.
    let value = raw.value.get("entities").unwrap_or(&raw.value);
    match value {
        Value::Null => Ok(Vec::new()),
        Value::Object(types) => by_type(types).ok_or(TargetError::NotEntitiesByType),
        Value::Array(tags) if !tags.is_empty() && tags.iter().all(Value::is_number) => {
            Err(TargetError::UnnamedTags)
        }
        Value::Array(tags) if !tags.is_empty() && tags.iter().all(Value::is_string) => from_tags(
            raw,
            &tags.iter().filter_map(Value::as_str).collect::<Vec<_>>(),
        ),
        Value::Array(spans) => spans.iter().map(|span| from_span(span, raw)).collect(),
        Value::String(tags) if !tags.trim().is_empty() => {
            from_tags(raw, &tags.split_whitespace().collect::<Vec<_>>())
        }
        _ => Err(TargetError::NotEntities),
    }
}

fn by_type(types: &Map<String, Value>) -> Option<Vec<Entity>> {
    let mut entities = Vec::new();
    for (kind, texts) in types.iter().filter(|(_, texts)| !texts.is_null()) {
        // Some datasets map each text to the pairs of offsets at which it occurs.
        if let Value::Object(places) = texts {
            for (text, spans) in places {
                for span in spans.as_array().filter(|spans| !spans.is_empty())? {
                    span.as_array().filter(|pair| pair.len() == 2)?;
                    entities.push((kind.clone(), text.clone()));
                }
            }
            continue;
        }
        for text in texts.as_array()? {
            entities.push((kind.clone(), scalar(text)?));
        }
    }
    Some(entities)
}

/// Splits a tag such as `B-PER` into its prefix and its type. A bare type continues an entity.
fn split_tag(tag: &str) -> (char, &str) {
    match tag.split_once(['-', '_']) {
        Some((prefix @ ("B" | "I" | "M" | "E" | "S" | "L" | "U"), kind)) => {
            (prefix.chars().next().unwrap_or('I'), kind)
        }
        _ if tag == "B" => ('B', "entity"),
        _ if tag == "I" => ('I', "entity"),
        _ => ('I', tag),
    }
}

/// Decodes one tag per token, in the schemes IO, BIO, BIOES and BILOU.
fn from_tags(raw: &RawTarget, tags: &[&str]) -> Result<Vec<Entity>, TargetError> {
    let tokens: Vec<&str> = match raw.tokens[..] {
        [] => raw.input.split_whitespace().collect(),
        _ => raw.tokens.iter().map(String::as_str).collect(),
    };
    if tokens.len() != tags.len() {
        return Err(TargetError::TagCount {
            tags: tags.len(),
            tokens: tokens.len(),
        });
    }
    let mut entities: Vec<Entity> = Vec::new();
    let mut is_open = false;
    for (token, tag) in tokens.into_iter().zip(tags) {
        if *tag == "O" {
            is_open = false;
            continue;
        }
        let (prefix, mut kind) = split_tag(tag);
        // Some datasets name the type only in an entity's first tag.
        let open_kind = entities.last().map(|(kind, _)| kind.clone());
        if *tag == "I" && is_open {
            kind = open_kind.as_deref().unwrap_or(kind);
        }
        match entities.last_mut() {
            Some((open, text)) if is_open && open == kind && !"BSU".contains(prefix) => {
                *text = match raw.tokens[..] {
                    [] => format!("{text} {token}"),
                    _ => join_tokens(&[text.clone(), token.to_owned()]),
                }
            }
            _ => entities.push((kind.to_owned(), token.to_owned())),
        }
        is_open = !"ELSU".contains(prefix);
    }
    Ok(entities)
}

fn is_key(key: &str, keys: &str) -> bool {
    let key = key.replace('_', "");
    keys.split(' ').any(|known| key.eq_ignore_ascii_case(known))
}

/// Lists the fields of a span, with those of any object that it wraps, as in `{"points": [{…}]}`.
fn span_fields(span: &Value) -> Vec<(&String, &Value)> {
    let fields = span.as_object().into_iter().flatten();
    let inner =
        |field @ (_, value): (_, _)| match (value, Value::as_array(value).map(Vec::as_slice)) {
            (object @ Value::Object(_), _) | (_, Some([object @ Value::Object(_)])) => {
                span_fields(object)
            }
            _ => vec![field],
        };
    fields.flat_map(inner).collect()
}

/// Returns the values of the fields with one of these keys, in the order of the keys.
fn values_of<'a>(fields: &[(&String, &'a Value)], keys: &str) -> Vec<&'a Value> {
    let value = |known| Some(fields.iter().find(|(key, _)| is_key(key, known))?.1);
    keys.split(' ').filter_map(value).collect()
}

/// Reads `{"text", "type"}`, `{"start", "end", "label"}`, `[start, end, label]` or `[text, type]`.
fn from_span(span: &Value, raw: &RawTarget) -> Result<Entity, TargetError> {
    let fields = span_fields(span);
    let find = |keys| values_of(&fields, keys).first().copied();
    // Protocol Buffers leave out a start of 0.
    let zero = Value::from(0);
    let (kind, text, offsets) = match span.as_array().map(Vec::as_slice) {
        Some([start, end, kind]) => (Some(kind), None, Some((start, end))),
        Some([text, kind]) => (Some(kind), Some(text), None),
        _ => {
            let kind = find(TYPE_KEYS);
            let is_text = |text: &&Value| {
                !text.is_array() && kind.is_none_or(|kind| !std::ptr::eq(*text, kind))
            };
            let pair = find(PAIR_KEYS).and_then(|pair| pair.get(0).zip(pair.get(1)));
            let offsets = find(END_KEYS).map(|end| (find(START_KEYS).unwrap_or(&zero), end));
            (
                kind,
                values_of(&fields, TEXT_KEYS).into_iter().find(is_text),
                offsets.or(pair),
            )
        }
    };
    // Label Studio has the type in a list.
    let kind = kind.and_then(|kind| scalar(kind.get(0).unwrap_or(kind)));
    let text = text.and_then(scalar).or_else(|| cut(offsets?, raw));
    kind.zip(text)
        .ok_or_else(|| TargetError::IncompleteEntity(Box::new(span.clone())))
}

/// Returns the text between two offsets. They count tokens if the input is a list of tokens, and
/// else characters.
fn cut((start, end): (&Value, &Value), raw: &RawTarget) -> Option<String> {
    let offset = |value: &Value| scalar(value)?.parse::<usize>().ok();
    let span = offset(start)?..offset(end)?;
    let text: String = match raw.tokens[..] {
        [] => raw
            .input
            .chars()
            .collect::<Vec<_>>()
            .get(span)?
            .iter()
            .collect(),
        _ => join_tokens(raw.tokens.get(span)?),
    };
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Whether a value can be read as entities, but lists none.
pub fn has_no_entities(raw: &RawTarget) -> bool {
    read_entities(raw).is_ok_and(|all| all.is_empty())
}

/// Whether a value can only mean entities, and has nothing that their target would lose.
pub fn is_annotation(name: &str, raw: &RawTarget) -> bool {
    let is_tag = |tag: &str| tag == "O" || split_tag(tag).1 != tag;
    let is_known = |span: &Value| {
        let fields = span_fields(span);
        let known = [
            TEXT_KEYS, TYPE_KEYS, START_KEYS, END_KEYS, PAIR_KEYS, OTHER_KEYS,
        ];
        // A second type, such as a polarity beside a category, would be lost.
        let mut types = values_of(&fields, TYPE_KEYS);
        types.retain(|kind| kind.as_str().is_none_or(|kind| !raw.input.contains(kind)));
        types.len() < 2
            && fields
                .iter()
                .all(|(key, _)| known.iter().any(|keys| is_key(key, keys)))
    };
    let are_tags = |tags: &[Value]| tags.iter().all(|tag| tag.as_str().is_some_and(is_tag));
    match raw.value.get("entities").unwrap_or(&raw.value) {
        Value::String(tags) => tags.contains(' ') && tags.split_whitespace().all(is_tag),
        // One tag per token is an annotation even if the tags can't be read, as the error explains.
        Value::Array(tags)
            if !raw.tokens.is_empty()
                && tags.len() == raw.tokens.len()
                && tags.iter().all(|tag| scalar(tag).is_some()) =>
        {
            are_tags(tags) || is_named(name, &["tags", "ner", "labels", "slots"])
        }
        Value::Array(tags) if tags.first().is_some_and(Value::is_string) => are_tags(tags),
        value => {
            value.as_array().into_iter().flatten().all(is_known)
                && read_entities(raw)
                    .is_ok_and(|all| all.iter().all(|(_, text)| raw.input.contains(text)))
        }
    }
}

/// Converts one tag for each token to the texts of each type. Returns `None` for any other value.
pub(crate) fn tags_as_entities(value: &Value, raw: &RawTarget) -> Option<Value> {
    let tags: Vec<&str> = match value {
        Value::String(tags) => tags.split_whitespace().collect(),
        value => value
            .as_array()?
            .iter()
            .map(Value::as_str)
            .collect::<Option<_>>()?,
    };
    let are_tags = tags
        .iter()
        .all(|tag| *tag == "O" || split_tag(tag).1 != *tag);
    let entities = from_tags(raw, &tags).ok()?;
    are_tags.then(|| group_by_type(entities))
}

fn group_by_type(entities: Vec<Entity>) -> Value {
    let mut types = Map::new();
    for (kind, text) in entities {
        if let Value::Array(texts) = types.entry(kind).or_insert(Value::Array(Vec::new())) {
            texts.push(text.into());
        }
    }
    types.into()
}

impl Task for Entities {
    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, TargetError> {
        Ok(vec![write_json(&group_by_type(read_entities(raw)?))])
    }

    fn instruction(&self, data: Description<'_>) -> Option<String> {
        let values: Vec<Value> = data
            .targets
            .iter()
            .filter_map(|text| find_json(text))
            .collect();
        let types: BTreeSet<&String> = values
            .iter()
            .filter_map(Value::as_object)
            .flat_map(Map::keys)
            .collect();
        Some(match list_names(types.into_iter().cloned()) {
            Some(types) => {
                format!("List the entities of each type as JSON. The types are: {types}.")
            }
            None => "List the entities of each type as JSON.".to_owned(),
        })
    }

    fn reward_metrics(&self) -> &'static [MetricName] {
        Record.reward_metrics()
    }

    fn is_exact_match(&self, output: &Output<'_>) -> bool {
        Record.is_exact_match(output)
    }

    fn reward(&self, metric: MetricName, output: &Output<'_>) -> f64 {
        Record.reward(metric, output)
    }

    fn metrics(&self, outputs: &[Output<'_>]) -> Vec<Metric> {
        Record.metrics(outputs)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::task::testing::{output, raw};

    const TEXT: &str = "Zoë Venn met Timo in Bern";
    const TARGET: &str = r#"{"PER": ["Zoë Venn", "Timo"], "LOC": ["Bern"]}"#;

    #[test]
    fn every_layout_gives_the_same_target() {
        for value in [
            json!(["B-PER", "I-PER", "O", "B-PER", "O", "B-LOC"]),
            json!("B-PER E-PER O S-PER O S-LOC"),
            json!([[0, 8, "PER"], [13, 17, "PER"], [21, 25, "LOC"]]),
            json!({"entities": [{"start": 0, "end": 8, "entity": "PER"}, {"text": "Timo", "type": "PER"}, ["Bern", "LOC"]]}),
            json!({"PER": ["Zoë Venn", "Timo"], "LOC": ["Bern"]}),
            json!("B_PER I O B_PER O B_LOC"),
            json!([
                {"slot": "PER", "valueSpan": {"endIndex": 8}},
                {"label": ["PER"], "points": [{"start": 13, "end": 16, "text": "Timo"}]},
                {"class": "LOC", "from": "21", "to": "25"},
            ]),
            json!({"PER": {"Zoë Venn": [[0, 7]], "Timo": [[13, 16]]}, "LOC": {"Bern": [[21, 24]]}}),
        ] {
            let raw = raw(TEXT, value);
            assert_eq!(Entities.write_target(&raw).unwrap(), [TARGET], "{raw:?}");
            assert!(is_annotation("x", &raw));
        }
        let adjacent = raw("Orla Timo", json!(["B-PER", "B-PER"]));
        assert_eq!(
            Entities.write_target(&adjacent).unwrap(),
            [r#"{"PER": ["Orla", "Timo"]}"#]
        );
    }

    #[test]
    fn what_cannot_be_read_is_explained() {
        for (value, expected) in [
            (json!([1, 2, 0, 1, 0, 5]), "doesn't name them"),
            (json!(["O", "O"]), "2 tags for 6 tokens"),
            (json!([[21, 99, "LOC"]]), "valid offsets"),
        ] {
            assert!(
                Entities
                    .write_target(&raw(TEXT, value))
                    .unwrap_err()
                    .to_string()
                    .contains(expected)
            );
        }
        let with_more = raw(
            TEXT,
            json!([{"text": "Bern", "type": "LOC", "country": "CH"}]),
        );
        assert!(!is_annotation("entities", &with_more));
    }

    #[test]
    fn an_entity_needs_its_whole_text_and_its_type() {
        let found = output(r#"{"PER": ["Zoë", "Timo", "Bern"]}"#, &[TARGET]);
        assert_eq!(Entities.reward(MetricName::F1, &found), 1.0 / 3.0);
    }
}
