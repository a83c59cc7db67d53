//! Records who chose each setting of a run, so that a later start can tell choices from derived values.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize};
use tina_config_schema::toml::{Table, Value};

use crate::{RunConfig, documented_key};

/// Earlier releases stored these even if nobody set them. Users aren't told to repeat a value that
/// would be derived again.
const SCHEDULE_KEYS: [&str; 2] = ["learner.schedule_steps", "learner.warmup_steps"];

/// The default of this key was 1 in earlier releases. It has none now.
pub(crate) const CHECKPOINT_EVERY: &str = "learner.checkpoint_every";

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
    #[serde(deserialize_with = "with_documented_keys")]
    pub(crate) origins: BTreeMap<String, SettingOrigin>,
    #[serde(skip)]
    pub(crate) is_inferred: bool,
}

/// A key may have been renamed since the run recorded it.
fn with_documented_keys<'de, D: Deserializer<'de>>(
    json: D,
) -> Result<BTreeMap<String, SettingOrigin>, D::Error> {
    let origins = BTreeMap::<String, SettingOrigin>::deserialize(json)?;
    Ok(origins
        .into_iter()
        .map(|(key, origin)| (documented_key(&key), origin))
        .collect())
}

impl Choices {
    pub fn origin(&self, key: &str) -> SettingOrigin {
        *self.origins.get(key).unwrap_or(&SettingOrigin::Derived)
    }

    pub fn contains(&self, key: &str) -> bool {
        self.origins.contains_key(key)
    }

    /// Reconstructs the choices of a run of an earlier release, which recorded at most the keys of its
    /// files and its derived rates. As in those releases, any other key counts as chosen, unless it is
    /// `algorithm.importance`, or belongs to `[eval]` or a reward, and deriving it gives the same value.
    /// Their default of `learner.checkpoint_every` isn't a choice either.
    pub fn infer(config: &RunConfig, in_files: &[String], derived_rates: &[String]) -> Self {
        let has = |keys: &[String], path: &str| keys.iter().any(|key| documented_key(key) == path);
        let completed = |table: &Table| {
            let mut config = RunConfig::from_toml(&table.to_string()).ok()?;
            config.fill_dependent_keys();
            Some(config)
        };

        let mut chosen = config.to_table();
        retain_keys(&mut chosen, |path| !has(derived_rates, path));
        if config.learner.checkpoint_every == Some(1) && !has(in_files, CHECKPOINT_EVERY) {
            retain_keys(&mut chosen, |path| path != CHECKPOINT_EVERY);
        }
        let expected = completed(&chosen);
        for path in paths_in(chosen.clone()) {
            let derivable = ["algorithm.importance", "eval.", "reward."];
            if derivable.iter().any(|start| path.starts_with(start)) {
                let remaining = without(&chosen, &path);
                if completed(&remaining) == expected {
                    chosen = remaining;
                }
            }
        }

        let mut origins = BTreeMap::new();
        for path in paths_in(chosen.clone()) {
            let is_default_schedule =
                SCHEDULE_KEYS.contains(&&*path) && completed(&without(&chosen, &path)) == expected;
            let origin = if has(in_files, &path) || is_default_schedule {
                SettingOrigin::File
            } else {
                SettingOrigin::Override
            };
            origins.insert(path, origin);
        }
        let given = config.to_toml();
        Self {
            given,
            origins,
            is_inferred: true,
        }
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

fn without(table: &Table, path: &str) -> Table {
    let mut remaining = table.clone();
    retain_keys(&mut remaining, |other| other != path);
    remaining
}

fn paths_in(mut table: Table) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    retain_keys(&mut table, |path| paths.insert(path.to_owned()));
    paths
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
