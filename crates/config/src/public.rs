//! The settings as they may be shown outside the user's machine: in a report, on a model card or in
//! a tracker.
//!
//! Numbers, booleans and Tina's own choices are shown. Any other text is shown only as far as this
//! file allows it for its key, so a new key is private until it is listed here.

use std::path::Path;

use tina_config_schema::toml::{Table, Value};

use crate::{RunConfig, SetKey, SettingChange, is_script};

/// What stands in place of a value that isn't shown.
pub const OMITTED: &str = "(omitted)";

/// These keys hold names, or text that a model reads or writes.
const TEXTS: &str = "name reward function language device rank_devices model_names \
    question_field question_fields answer_field answer_fields reasoning_field context_fields \
    constraint_field signature_from solution_field tests_field filter \
    prompt_template answer_template system_prompt chat_template_kwargs criteria \
    stop end_token choices regex after pattern target_pattern ground_truth_after";
/// These keys name files, folders or repositories.
const LOCATIONS: &str = "source sources held_out_source init_from adapter chat_template tools schema \
    path advantage_path interpreter suites";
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

    /// Reads a change in the form in which it is displayed, because that is how forks store it.
    pub fn from_text(text: &str) -> Option<Self> {
        let (key, values) = text.split_once(": was ")?;
        let is_value = |text: &str| text == "unset" || text.parse::<Value>().is_ok();
        let mut splits = values.match_indices(", is ");
        let (at, separator) = splits.find(|(at, _)| is_value(&values[..*at]))?;
        Some(Self {
            key: key.to_owned(),
            was: values[..at].to_owned(),
            is: values[at + separator.len()..].to_owned(),
        })
    }
}

/// Returns whether [`RunConfig::public_keys`] shows a value in full. `key` is a dotted path.
pub fn is_public_value(key: &str, value: &str) -> bool {
    let value = value.parse().unwrap_or_else(|_| Value::from(value));
    public_at(key, &value) == value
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

fn public_value(section: &str, name: &str, value: &Value) -> Value {
    if is_listed(TEXTS, name) {
        return value.clone();
    }
    match value {
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) => value.clone(),
        Value::String(text) => public_text(section, name, text).into(),
        Value::Array(words) if name == "command" => {
            let words = Vec::from_iter(words.iter().filter_map(Value::as_str));
            public_command(&words).into()
        }
        Value::Array(items) => Value::Array(
            items
                .iter()
                .map(|item| public_value(section, name, item))
                .collect(),
        ),
        // A mixture's datasets and the workers are tables with keys of their section.
        Value::Table(_) if name == "sources" || name == "workers" => public_section(section, value),
        Value::Table(arguments) if name == "kwargs" => {
            map_values(arguments, |_, value| public_argument(value))
        }
        Value::Table(_) | Value::Datetime(_) => OMITTED.into(),
    }
}

fn public_text<'a>(section: &str, name: &str, text: &'a str) -> &'a str {
    let is_inline_schema = name == "schema" && text.trim_start().starts_with('{');
    if is_choice(section, name, text) || is_inline_schema {
        return text;
    }
    // A server may call its model by a repository's name, or by a path.
    let is_repository = !text.starts_with(['/', '.', '~']) && text.matches('/').count() == 1;
    if name == "model" && is_repository {
        return text;
    }
    if name == "model" || is_listed(LOCATIONS, name) {
        return public_location(text);
    }
    OMITTED
}

/// The description of a key's type quotes its choices.
fn is_choice(section: &str, name: &str, text: &str) -> bool {
    let quoted = format!("{text:?}");
    let mut keys = RunConfig::schema().iter();
    keys.any(|(own, key)| *own == section && key.name == name && key.kind.contains(&quoted))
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

/// The keys of a nested table are the user's text too.
fn public_argument(value: &Value) -> Value {
    match value {
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) => value.clone(),
        Value::Array(items) => Value::Array(items.iter().map(public_argument).collect()),
        Value::String(_) | Value::Table(_) | Value::Datetime(_) => OMITTED.into(),
    }
}

fn map_values(table: &Table, public: impl Fn(&str, &Value) -> Value) -> Value {
    let entries = table.iter();
    Value::Table(
        entries
            .map(|(name, value)| (name.clone(), public(name, value)))
            .collect(),
    )
}

fn is_listed(names: &str, name: &str) -> bool {
    names.split(' ').any(|listed| listed == name)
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
                    is_listed(TEXTS, key.name),
                    "{path}"
                );
            }
        }
        for name in TEXTS.split(' ').chain(LOCATIONS.split(' ')) {
            assert!(
                RunConfig::schema().iter().any(|(_, key)| key.name == name),
                "{name}"
            );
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

    #[test]
    fn a_stored_change_is_read_back() {
        let change = SettingChange {
            key: "data.system_prompt".to_owned(),
            was: "\"a, is b\"".to_owned(),
            is: "unset".to_owned(),
        };
        assert_eq!(SettingChange::from_text(&change.to_string()), Some(change));
    }
}
