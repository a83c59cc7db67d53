//! Records who chose each setting of a run, so that a later start can tell choices from derived values.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use tina_config_schema::toml::{Table, Value};

use crate::{ConfigSource, live::LiveValues};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingOrigin {
    /// The user's config files have the key, even if `--set` has replaced its value.
    File,
    /// The user gave it only with `--set`, or by editing the config in a run's folder.
    Override,
    /// It was chosen for a run that this one was forked from.
    Parent,
    /// Nobody chose it, so it is a default, or follows from other keys, the model or the dataset.
    Derived,
}

/// The journal stores this as JSON with these field names.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Choices {
    /// The config as TOML, before anything was derived. A derivation may replace a chosen value, as
    /// `run.steps` replaces `data.epochs`.
    pub given: String,
    /// This has the dotted path of every chosen value, and of the tables and lists around it.
    pub origins: BTreeMap<String, SettingOrigin>,
    #[serde(default)]
    pub(crate) live: LiveValues,
    /// Whether every value of the config in the run's folder counts as written, and not only the edits.
    #[serde(skip)]
    pub takes_config_as_written: bool,
    /// Only the present start has this.
    #[serde(skip)]
    pub source: Option<Arc<ConfigSource>>,
}

impl Choices {
    pub fn origin(&self, key: &str) -> SettingOrigin {
        *self.origins.get(key).unwrap_or(&SettingOrigin::Derived)
    }

    pub fn contains(&self, key: &str) -> bool {
        self.origins.contains_key(key)
    }
}

/// Removes the entries whose dotted paths `keep` rejects, at any depth and also within lists.
pub fn retain_keys(table: &mut Table, mut keep: impl FnMut(&str) -> bool) {
    retain_below("", table, &mut keep);
}

fn retain_below(prefix: &str, table: &mut Table, keep: &mut dyn FnMut(&str) -> bool) {
    table.retain(|key, _| keep(&format!("{prefix}{key}")));
    for (key, value) in table.iter_mut() {
        if let Value::Table(inner) = value {
            retain_below(&format!("{prefix}{key}."), inner, keep);
        }
        for (index, item) in value.as_array_mut().into_iter().flatten().enumerate() {
            if let Value::Table(inner) = item {
                retain_below(&format!("{prefix}{key}.{index}."), inner, keep);
            }
        }
    }
}

/// Returns the value at a dotted path, in which a number indexes a list.
pub fn value_at<'a>(table: &'a Table, path: &str) -> Option<&'a Value> {
    let mut parts = path.split('.');
    let first = table.get(parts.next()?)?;
    parts.try_fold(first, |value, part| match value {
        Value::Array(items) => items.get(part.parse::<usize>().ok()?),
        value => value.get(part),
    })
}
