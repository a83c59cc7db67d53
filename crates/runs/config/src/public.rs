//! The settings as they may be shown outside the user's machine: in a report, on a model card or in
//! a tracker.
//!
//! Numbers, booleans and Tina's own choices are shown. Any other text is shown only as far as its
//! key's declaration allows with `#[public]`, so a new key is private.

use std::path::Path;

use tina_config_schema::{
    Visibility,
    toml::{Table, Value},
};

use crate::{RunConfig, SetKey, SettingChange, is_script};

/// What stands in place of a value that isn't shown.
pub const OMITTED: &str = "(omitted)";

/// A source with such a prefix is the same on every machine.
const SCHEMES: [&str; 3] = ["hf:", "wheel:", "arithmetic:"];

impl RunConfig {
    /// Works like [`RunConfig::keys`], with only what may be shown of each value.
    pub fn public_keys(&self) -> Vec<SetKey> {
        let mut keys = self.keys();
        for set in &mut keys {
            set.value = public_toml(&set.key, &set.value);
        }
        keys
    }

    /// Works like [`RunConfig::to_table`], with only what may be shown of each value.
    pub fn public_table(&self) -> Table {
        let sections = self.to_table().into_iter();
        let public =
            sections.map(|(name, section)| (name.clone(), public_section(&name, &section)));
        public.collect()
    }
}

impl SettingChange {
    /// Returns the change with only what may be shown of its values.
    #[must_use]
    pub fn public(&self) -> Self {
        Self {
            key: self.key.clone(),
            was: public_toml(&self.key, &self.was),
            is: public_toml(&self.key, &self.is),
        }
    }
}

/// Returns whether [`RunConfig::public_keys`] shows a value in full. `key` is a dotted path.
pub fn is_public_value(key: &str, value: &str) -> bool {
    let value = value.parse().unwrap_or_else(|_| Value::from(value));
    public_at(key, &value) == value
}

/// Returns what may be shown of a value that is written as `--set` takes it.
pub fn public_override(key: &str, text: &str) -> String {
    let value = text.parse().unwrap_or_else(|_| Value::from(text));
    match public_at(key, &value) {
        shown if shown == value => text.to_owned(),
        Value::String(shown) => shown,
        shown => shown.to_string(),
    }
}

pub(crate) fn public_toml(key: &str, value: &str) -> String {
    if value == "unset" {
        return value.to_owned();
    }
    match value.parse() {
        Ok(value) => public_at(key, &value).to_string(),
        Err(_) => Value::from(OMITTED).to_string(),
    }
}

fn public_at(key: &str, value: &Value) -> Value {
    let mut names = key.split('.').filter(|name| name.parse::<usize>().is_err());
    match (names.next(), names.next()) {
        (Some(section), Some(name)) => public_value(section, name, value),
        (section, _) => public_section(section.unwrap_or_default(), value),
    }
}

/// `value` is a section's table, or a list of such tables.
fn public_section(section: &str, value: &Value) -> Value {
    match value {
        Value::Array(tables) => Value::Array(
            tables
                .iter()
                .map(|one| public_section(section, one))
                .collect(),
        ),
        Value::Table(table) => map_values(table, |name, value| public_value(section, name, value)),
        _ => OMITTED.into(),
    }
}

/// Several kinds of reward may declare a key of one name, and then they must agree on what is shown.
/// One of Tina's own choices is no secret, whichever kind offers it.
fn public_value(section: &str, name: &str, value: &Value) -> Value {
    let mut shown = Vec::new();
    for (own, key) in RunConfig::schema() {
        if *own != section || key.name != name {
            continue;
        }
        let part = visible_part(&key.visibility, value);
        if matches!(key.visibility, Visibility::Choices(_)) && part == *value {
            return part;
        }
        shown.push(part);
    }
    shown.dedup();
    match &shown[..] {
        [agreed] => agreed.clone(),
        _ => visible_part(&Visibility::Private, value),
    }
}

fn visible_part(visibility: &Visibility, value: &Value) -> Value {
    match (visibility, value) {
        (Visibility::Text, _) | (_, Value::Integer(_) | Value::Float(_) | Value::Boolean(_)) => {
            value.clone()
        }
        (_, Value::String(text)) => visible_text(visibility, text).into(),
        (Visibility::Command, Value::Array(words)) => {
            let words = Vec::from_iter(words.iter().filter_map(Value::as_str));
            public_command(&words).into()
        }
        (_, Value::Array(items)) => {
            let items = items.iter().map(|item| visible_part(visibility, item));
            Value::Array(items.collect())
        }
        (Visibility::Table(keys), Value::Table(table)) => map_values(table, |name, value| {
            let key = keys.iter().find(|key| key.name == name);
            visible_part(
                key.map_or(&Visibility::Private, |key| &key.visibility),
                value,
            )
        }),
        // The keys of a nested table are the user's text too.
        (Visibility::Arguments, Value::Table(arguments)) => map_values(arguments, |_, value| {
            visible_part(&Visibility::Private, value)
        }),
        (_, Value::Table(_) | Value::Datetime(_)) => OMITTED.into(),
    }
}

fn visible_text<'a>(visibility: &Visibility, text: &'a str) -> &'a str {
    let is_repository = !text.starts_with(['/', '.', '~']) && text.matches('/').count() == 1;
    match visibility {
        Visibility::Text => text,
        Visibility::Choices(choices) if choices.contains(&text) => text,
        Visibility::JsonOrLocation if text.trim_start().starts_with('{') => text,
        Visibility::ModelName if is_repository => text,
        Visibility::Location | Visibility::JsonOrLocation | Visibility::ModelName => {
            public_location(text)
        }
        Visibility::Private
        | Visibility::Choices(_)
        | Visibility::Command
        | Visibility::Arguments
        | Visibility::Table(_) => OMITTED,
    }
}

/// Returns the name of a file or folder without its directories, or a source such as `hf:ORG/NAME`.
pub fn public_location(source: &str) -> &str {
    if source.contains("://") {
        return OMITTED;
    }
    if SCHEMES.iter().any(|scheme| source.starts_with(scheme)) {
        return source;
    }
    let name = Path::new(source).file_name();
    name.and_then(|name| name.to_str()).unwrap_or(OMITTED)
}

/// Returns the names of a command's program and of the script that it runs, but no other arguments.
pub fn public_command<'a>(words: &[&'a str]) -> Vec<&'a str> {
    let mut shown = Vec::new();
    for (place, word) in words.iter().enumerate() {
        let name = public_location(word);
        let is_script = place == 1 && is_script(Path::new(name)) && !word.starts_with('-');
        if (place == 0 || is_script) && !word.contains('=') && !name.contains(' ') {
            shown.push(name);
        } else {
            shown.push(OMITTED);
        }
    }
    shown
}

fn map_values(table: &Table, public: impl Fn(&str, &Value) -> Value) -> Value {
    let entries = table.iter();
    Value::Table(
        entries
            .map(|(name, value)| (name.clone(), public(name, value)))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_shows_an_address_or_a_folder_unless_a_model_reads_it() {
        for (section, key) in RunConfig::schema() {
            for secret in ["https://me:SECRET@SECRET/SECRET?key=SECRET", "/SECRET/file"] {
                let path = format!("{section}.{}", key.name);
                let shown = public_at(&path, &vec![secret; 3].into()).to_string()
                    + &public_at(&path, &secret.into()).to_string();
                assert_eq!(
                    shown.contains("SECRET"),
                    matches!(key.visibility, Visibility::Text),
                    "{path}"
                );
            }
        }
    }

    #[test]
    fn a_new_key_is_private_whatever_its_name() {
        tina_config_schema::section! {
            Server {
                /// Write "SECRET" here.
                name: String;
                pattern: Vec<String>;
                source: Option<String>;
                #[public = Text]
                label: String;
            }
        }
        let table =
            "{name='SECRET', pattern=['SECRET'], source='SECRET', label='a', filter='SECRET'}";
        let visibility = <Server as tina_config_schema::FromNode>::visibility();
        let shown = visible_part(&visibility, &table.parse().unwrap());
        assert_eq!(shown, table.replace("SECRET", OMITTED).parse().unwrap());
    }

    #[test]
    fn every_choice_is_shown() {
        for (section, key) in RunConfig::schema() {
            if let Visibility::Choices(choices) = &key.visibility {
                let path = format!("{section}.{}", key.name);
                assert!(
                    choices.iter().all(|choice| is_public_value(&path, choice)),
                    "{path}"
                );
            }
        }
    }

    #[test]
    fn what_describes_the_training_is_shown() {
        for (key, value, shown) in [
            ("learner.lr", "0.5", "0.5"),
            ("algorithm.loss", "'dapo'", "'dapo'"),
            ("reward.0.kind", "'python'", "'python'"),
            ("run.trackers", "['wandb']", "['wandb']"),
            ("model.source", "'hf:org/name@main'", "'hf:org/name@main'"),
            ("model.source", "'/home/me/model/'", "'model'"),
            ("teacher.model", "'org/name'", "'org/name'"),
            ("teacher.key_env", "'sk-1'", "'(omitted)'"),
            ("rollout.workers", "[{device='cpu'}]", "[{device='cpu'}]"),
            (
                "data.sources",
                "[{source='../a/b.csv', answer='number'}]",
                "[{source='b.csv', answer='number'}]",
            ),
            (
                "reward.0.kwargs",
                "{scale=2, name='a', by={b=1}}",
                "{scale=2, name='(omitted)', by='(omitted)'}",
            ),
            (
                "reward.0.command",
                "['/bin/sh', '/a/b.sh', 'c.sh']",
                "['sh', 'b.sh', '(omitted)']",
            ),
            (
                "reward.0.command",
                "['env', 'KEY=a/b.py']",
                "['env', '(omitted)']",
            ),
        ] {
            assert_eq!(
                public_at(key, &value.parse().unwrap()),
                shown.parse().unwrap(),
                "{key}"
            );
        }
    }
}
