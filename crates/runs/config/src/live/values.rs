//! Decides whether an update still holds when its run is resumed.
//!
//! Users and job schedulers resume a run by repeating its command, whose file and `--set` still have the
//! values from before the update. So only a value that the run hasn't been started with replaces an update.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tina_config_schema::tree::{Location, Node, Tree};

use super::{UNSET, live_keys};
use crate::{RunConfig, Start, resolve::apply_overrides};

const EPOCHS: &str = "data.epochs";

/// The values of the live keys, as TOML by their dotted paths. The journal stores this as JSON with
/// these field names.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LiveValues {
    /// This has the last value that the user's files had at any start.
    in_files: BTreeMap<String, String>,
    /// This is false if every start has used the config in a run's folder.
    #[serde(default)]
    knows_files: bool,
    in_overrides: BTreeMap<String, String>,
    pub(super) updated: BTreeMap<String, String>,
}

impl LiveValues {
    /// `root` has what the user's files set.
    pub(crate) fn of_files(root: &Node, sets: &[String], start: Start<'_>) -> Self {
        let given = Self {
            in_files: numbers(root, |_| true),
            knows_files: true,
            in_overrides: overridden(root, sets),
            updated: BTreeMap::new(),
        };
        given.after(start, &BTreeMap::new())
    }

    /// `root` has the edits of the config in a run's folder. That file shows the updates, so an edit is
    /// always meant to replace one.
    pub(crate) fn of_edits(root: &Node, sets: &[String], start: Start<'_>) -> Self {
        let given = Self {
            in_overrides: overridden(root, sets),
            ..Self::default()
        };
        given.after(start, &numbers(root, |_| true))
    }

    fn after(self, start: Start<'_>, edits: &BTreeMap<String, String>) -> Self {
        let Start::Resume(earlier) = start else {
            return self;
        };
        let earlier = &earlier.choices.live;
        let is_replaced = |key: &str| edits.contains_key(key) || self.has_new_value(key, earlier);

        let mut all = earlier.clone();
        all.updated.retain(|key, _| !is_replaced(key));
        if is_replaced(EPOCHS) {
            all.updated.remove("run.steps");
        }
        all.knows_files |= self.knows_files;
        all.in_files.extend(self.in_files);
        all.in_overrides.extend(self.in_overrides);
        all
    }

    fn has_new_value(&self, key: &str, earlier: &Self) -> bool {
        if let Some(value) = self.in_overrides.get(key) {
            return earlier.in_overrides.get(key) != Some(value);
        }
        let in_file = self.in_files.get(key);
        earlier.knows_files && in_file.is_some() && in_file != earlier.in_files.get(key)
    }

    pub(super) fn update(&mut self, key: &str, value: &str) {
        self.updated.insert(key.to_owned(), value.to_owned());
    }

    /// Returns the updates in the form of `--set`.
    pub(crate) fn overrides(&self) -> Vec<String> {
        let updates = self.updated.iter();
        let mut sets: Vec<String> = updates
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        // The epochs would still end the run.
        if self.updated.contains_key("run.steps") {
            sets.push(format!("{EPOCHS}={UNSET}"));
        }
        sets
    }
}

fn overridden(root: &Node, sets: &[String]) -> BTreeMap<String, String> {
    let mut root = root.clone();
    // An override that fails here is reported when the whole config is read.
    apply_overrides(&mut root, sets, &mut RunConfig::reader());
    numbers(&root, |place| matches!(place, Location::Set(_)))
}

/// Returns the values of the live keys and of `data.epochs`, if they were written in a wanted place.
fn numbers(root: &Node, is_wanted: fn(Location) -> bool) -> BTreeMap<String, String> {
    let mut values = BTreeMap::new();
    for key in live_keys().into_iter().chain([EPOCHS.to_owned()]) {
        let Some(node) = key.split('.').try_fold(root, child) else {
            continue;
        };
        let value = match node.tree {
            Tree::Integer(number) => number.to_string(),
            Tree::Float(number) => number.to_string(),
            // An invalid value must differ from the earlier ones, so that no update hides its error.
            ref other => other.kind().to_owned(),
        };
        if is_wanted(node.place) {
            values.insert(key, value);
        }
    }
    values
}

fn child<'a>(node: &'a Node, name: &str) -> Option<&'a Node> {
    let Tree::Table(entries) = &node.tree else {
        return None;
    };
    let entry = entries.iter().find(|entry| entry.key == name)?;
    Some(&entry.node)
}
