//! Recognizes targets that are written as JSON.

use serde_json::{Map, Value, json};
use tina_reward::task::{RawTarget, has_no_entities, is_annotation, is_record, read_flag};

use super::{Target, TargetKind, most_of};

pub(super) fn entities(name: &str, sample: &[RawTarget]) -> Option<Target> {
    let has_any = |raw: &&RawTarget| !has_no_entities(raw);
    let filled: Vec<&RawTarget> = sample.iter().filter(has_any).collect();
    most_of(&filled, |raw| is_annotation(name, raw)).then(|| {
        Target::new(
            TargetKind::Entities,
            "the answers mark parts of the text with a type",
        )
    })
}

pub(super) fn record(_: &str, sample: &[RawTarget]) -> Option<Target> {
    // SQuAD's answers are objects too, and so are flags for each label.
    let is_flags =
        |fields: &Map<String, Value>| fields.values().all(|value| read_flag(value).is_some());
    let is_answer = |value: &Value| {
        value.get("answer_start").is_some()
            || value
                .get(0)
                .is_some_and(|first| first.get("answer_start").is_some())
    };
    let are_flags = sample
        .iter()
        .all(|raw| raw.value.as_object().is_some_and(is_flags));
    let filled: Vec<&Value> = sample
        .iter()
        .map(|raw| &raw.value)
        .filter(|value| !value.is_null() && **value != json!([]))
        .collect();
    (!are_flags && most_of(&filled, |value| is_record(value) && !is_answer(value)))
        .then(|| Target::new(TargetKind::Record, "the answers have several fields"))
}
