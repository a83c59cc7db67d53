//! Supplies the parts of an [`Origin`] that earlier releases didn't record. Before 1c886022 they
//! recorded none at all.

use serde_json::{Map, Value, json};
use tina_data::Separation;
use tina_model_files::TemplateDialect;

use crate::open::Origin;

/// The dialect of the releases up to 0.3.0, which recorded none.
pub(crate) const UNRECORDED_DIALECT: TemplateDialect = TemplateDialect::Minijinja;

/// The releases up to 9b881cc1 held out any example, and trained on the prompts of suites.
pub(crate) fn unrecorded_separation() -> Separation {
    Separation {
        keeps_near_duplicates: true,
        ..Separation::default()
    }
}

pub(crate) fn parse(json: &str) -> serde_json::Result<Origin> {
    let mut origin: Map<String, Value> = serde_json::from_str(json)?;

    // This is what 5abd0f2f recorded when it resumed or forked such a run.
    let dialect = origin.entry("template_dialect").or_insert(Value::Null);
    if dialect.is_null() || dialect == "legacy" {
        *dialect = json!(UNRECORDED_DIALECT);
    }
    origin.entry("model_config").or_insert(json!({}));
    origin.entry("fills_teacher_prompt").or_insert(false.into());
    origin
        .entry("separation")
        .or_insert(json!(unrecorded_separation()));
    if let Some(provenance) = origin.get_mut("initial_adapter") {
        super::provenance::complete(provenance);
    }
    serde_json::from_value(origin.into())
}
