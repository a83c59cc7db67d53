//! Reads values from the parsed tree, and collects all errors instead of stopping at the first.

use std::{collections::HashMap, iter::successors};

use crate::{
    FromNode, KeyInfo, Validator,
    tree::{Entry, Location, Node, Tree},
};

/// One error in a config.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyError {
    /// The location of the key in a config file or `--set` override, or `None` if the user didn't
    /// set the key.
    pub place: Option<Location>,
    /// The key's full dotted path, such as `learner.lr`.
    pub key: String,
    /// What is wrong, and how to fix it.
    pub message: String,
}

pub struct ConfigReader {
    pub errors: Vec<KeyError>,
    places: HashMap<String, Location>,
    /// The keys of every section, for the hint that a key belongs in another section.
    known: &'static [(&'static str, KeyInfo)],
    /// Translates a setting's name in another trainer, such as TRL, into the equivalent Tina config
    /// key.
    ours: fn(&str) -> Option<&'static str>,
}

impl ConfigReader {
    pub fn new(
        known: &'static [(&'static str, KeyInfo)],
        ours: fn(&str) -> Option<&'static str>,
    ) -> Self {
        Self {
            errors: Vec::new(),
            places: HashMap::new(),
            known,
            ours,
        }
    }

    /// Reports an error for the config key with the dotted path `key`. `place` is where the user
    /// wrote the key.
    pub fn report_error(&mut self, key: &str, place: Option<Location>, message: impl Into<String>) {
        self.errors.push(KeyError {
            place,
            key: key.to_owned(),
            message: message.into(),
        });
    }

    /// Reports an error for the config key `path`, pointing to where the user wrote the key. If the
    /// key isn't set, the error points to the enclosing table.
    pub fn error_at(&mut self, path: &str, message: impl Into<String>) {
        let mut scopes = successors(Some(path), |scope| Some(scope.rsplit_once('.')?.0));
        let place = scopes.find_map(|scope| self.place_of(scope));
        self.report_error(path, place, message);
    }

    /// Returns the location of the config key `path` in a file or override, or `None` if the key
    /// isn't set.
    pub fn place_of(&self, path: &str) -> Option<Location> {
        self.places.get(path).copied()
    }

    /// Records where the key with this dotted path was written.
    pub fn remember(&mut self, path: &str, place: Location) {
        self.places.insert(path.to_owned(), place);
    }

    /// Returns the entries of a table. If the node isn't a table, this reports an error and returns
    /// no entries.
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

    pub fn is_known_key(&self, section: &str, key: &str) -> bool {
        self.known
            .iter()
            .any(|(name, known)| *name == section && known.name == key)
    }

    /// Reports an unknown key in the table at `path`, whose valid keys are `keys`.
    pub fn report_unknown_key(&mut self, entry: &Entry, path: &str, keys: &[&'static str]) {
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
            .find(|(section, known)| *section != path && known.name == key);
        if let Some((section, _)) = elsewhere {
            return format!("; there is `{section}.{key}`");
        }
        match nearest(key, keys.iter().copied(), 0.0) {
            Some(near) => format!("; the nearest is `{near}` (known: {})", keys.join(", ")),
            None => String::new(),
        }
    }

    /// Reads and validates one key of a section, or returns its default.
    pub fn field<T: FromNode + Clone>(
        &mut self,
        entries: &[Entry],
        path: &str,
        name: &str,
        default: Option<T>,
        rules: &[Validator<'_, T>],
    ) -> Option<T> {
        let full = format!("{path}.{name}");
        let Some(entry) = entries.iter().find(|entry| entry.key == name) else {
            if default.is_none() {
                self.error_at(&full, format!("missing; expected {}", T::expected()));
            }
            return default;
        };
        let Some(value) = T::read(&entry.node, &full, self) else {
            // The invalid value has already been reported. Continue with the default, so that the
            // other keys are checked too.
            return default;
        };
        for message in rules.iter().filter_map(|rule| rule(&value)) {
            self.report_error(&full, Some(entry.place), message);
        }
        Some(value)
    }
}

/// Returns the known word that is most similar to `word`, if its similarity is at least `least`.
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
