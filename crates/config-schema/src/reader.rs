//! Reads values out of the tree, and collects everything that is wrong with them.

use std::{collections::HashMap, iter::successors};

use crate::{
    FromNode, Rule,
    tree::{Entry, Node, Place, Tree},
};

/// One thing that is wrong with a config.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    /// Where it was written, if anywhere.
    pub place: Option<Place>,
    /// The key, as a path from the root.
    pub key: String,
    /// What is wrong, and what would be right.
    pub message: String,
}

pub struct Reader {
    pub findings: Vec<Finding>,
    places: HashMap<String, Place>,
    /// Every section's keys, to point at a key that stands in the wrong section.
    known: Vec<(&'static str, Vec<&'static str>)>,
    /// Our key for what another program calls so.
    ours: fn(&str) -> Option<&'static str>,
}

impl Reader {
    pub fn new(
        known: Vec<(&'static str, Vec<&'static str>)>,
        ours: fn(&str) -> Option<&'static str>,
    ) -> Self {
        Self {
            findings: Vec::new(),
            places: HashMap::new(),
            known,
            ours,
        }
    }

    /// Complains about a key by its path, at a place.
    pub fn report_error(&mut self, key: &str, place: Option<Place>, message: impl Into<String>) {
        self.findings.push(Finding {
            place,
            key: key.to_owned(),
            message: message.into(),
        });
    }

    /// Complains about a key by its path, at the place where it was written; a key that was not
    /// written is looked for in what surrounds it.
    pub fn error_at(&mut self, path: &str, message: impl Into<String>) {
        let mut scopes = successors(Some(path), |scope| Some(scope.rsplit_once('.')?.0));
        let place = scopes.find_map(|scope| self.place_of(scope));
        self.report_error(path, place, message);
    }

    /// Where a key was written, by its path from the root; none: nowhere.
    pub fn place_of(&self, path: &str) -> Option<Place> {
        self.places.get(path).copied()
    }

    /// Keeps where a key was written, by its path from the root.
    pub fn remember(&mut self, path: &str, place: Place) {
        self.places.insert(path.to_owned(), place);
    }

    /// The entries of a table; none where there is no table, which is complained about.
    pub fn open<'a>(&mut self, node: &'a Node, path: &str) -> &'a [Entry] {
        self.remember(path, node.place);
        let Tree::Table(entries) = &node.tree else {
            let found = node.tree.kind();
            self.error_at(path, format!("expected a table, found {found}"));
            return &[];
        };
        for entry in entries {
            self.remember(&format!("{path}.{}", entry.key), entry.place);
        }
        entries
    }

    /// Complains about a key that the table at `path` doesn't take; it takes `keys`.
    pub fn refuse(&mut self, entry: &Entry, path: &str, keys: &[&'static str]) {
        let hint = self.hint(path, &entry.key, keys);
        let full = format!("{path}.{}", entry.key);
        self.report_error(&full, Some(entry.place), format!("unknown key{hint}"));
    }

    fn hint(&self, path: &str, key: &str, keys: &[&'static str]) -> String {
        if let Some(ours) = (self.ours)(key) {
            return format!("; Tina calls it `{ours}`");
        }
        if let Some(near) = nearest(key, keys.iter().copied(), 0.75) {
            return format!("; did you mean `{near}`?");
        }
        let elsewhere = self
            .known
            .iter()
            .find(|(section, keys)| *section != path && keys.contains(&key));
        if let Some((section, _)) = elsewhere {
            return format!("; there is `{section}.{key}`");
        }
        match nearest(key, keys.iter().copied(), 0.0) {
            Some(near) => format!("; the nearest is `{near}` (known: {})", keys.join(", ")),
            None => String::new(),
        }
    }

    /// One key of a section: what was written, or the default.
    pub fn field<T: FromNode + Clone>(
        &mut self,
        entries: &[Entry],
        path: &str,
        name: &str,
        default: Option<T>,
        rules: &[Rule<'_, T>],
    ) -> Option<T> {
        let full = format!("{path}.{name}");
        let Some(entry) = entries.iter().find(|entry| entry.key == name) else {
            if default.is_none() {
                self.error_at(&full, format!("missing; it takes {}", T::kind()));
            }
            return default;
        };
        let Some(value) = T::read(&entry.node, &full, self) else {
            // It was reported, and the default stands in so that the rest is checked too.
            return default;
        };
        for message in rules.iter().filter_map(|rule| rule(&value)) {
            self.report_error(&full, Some(entry.place), message);
        }
        Some(value)
    }
}

/// The known word that is most like `word`.
pub fn nearest<'a>(
    word: &str,
    known: impl Iterator<Item = &'a str>,
    least: f64,
) -> Option<&'a str> {
    known
        .map(|k| (strsim::jaro_winkler(word, k), k))
        .filter(|(likeness, _)| *likeness >= least)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, k)| k)
}
