//! The part of a config that decides what a run computes. A run is resumed only with the same.

use toml::{Table, Value};

use tina_config::{RunConfig, with_documented_section, without_retired_keys};

/// Sections that say where and how a run computes, but not what.
const FREE_SECTIONS: [&str; 3] = ["rollout", "cluster", "cost"];

/// The part of a config that decides what a run computes, as TOML.
pub fn of(config: &RunConfig) -> String {
    without_free_keys(&config.to_toml())
}

/// The same keys of a stored config. Earlier releases had other keys, and fewer that may change.
pub(super) fn of_stored(text: &str) -> String {
    without_free_keys(&without_retired_keys(text))
}

fn without_free_keys(config: &str) -> String {
    let mut table: Table = config.parse().unwrap_or_default();
    for section in FREE_SECTIONS {
        table.remove(section);
    }
    for (section, key) in RunConfig::keys_that_may_change() {
        // Rewards are a list of tables.
        let tables = match table.get_mut(section) {
            Some(Value::Array(tables)) => tables.iter_mut().collect(),
            table => Vec::from_iter(table),
        };
        for table in tables.into_iter().filter_map(Value::as_table_mut) {
            table.remove(key);
        }
    }
    table.to_string()
}

/// Keys that may name a file or folder. A run that moved to another machine finds its files
/// elsewhere. Digests of the problems and of the model make sure that the content is the same.
const FILE_KEYS: [&str; 5] = [
    "source",
    "held_out_source",
    "chat_template",
    "init_from",
    // Evaluations have this key in place of `model.source`.
    "model",
];

/// `key: was A, is B` for every key in which two fingerprints differ. A key that the older one
/// lacks is no difference, because the release that wrote it had no such key.
pub(super) fn differences(was: &str, is: &str) -> Vec<String> {
    if was == is {
        return Vec::new();
    }
    let parse = |text: &str| text.parse::<Table>().map(Value::Table);
    match (parse(was), parse(is)) {
        (Ok(was), Ok(is)) => {
            let mut out = Vec::new();
            compare("", &was, Some(&is), &mut out);
            out
        }
        _ => vec!["its config can't be read".into()],
    }
}

fn compare(path: &str, was: &Value, is: Option<&Value>, out: &mut Vec<String>) {
    let join = |key: &str| match path {
        "" => key.to_owned(),
        path => format!("{path}.{key}"),
    };
    let key = path.rsplit('.').next().unwrap_or(path);
    match (was, is) {
        (Value::Table(was), Some(Value::Table(is))) => {
            for (key, was) in was {
                compare(&join(key), was, is.get(key), out);
            }
        }
        (Value::Array(was), Some(Value::Array(is))) if was.len() == is.len() => {
            for (at, (was, is)) in was.iter().zip(is).enumerate() {
                compare(&join(&at.to_string()), was, Some(is), out);
            }
        }
        (Value::String(was), Some(Value::String(is)))
            if FILE_KEYS.contains(&key) && was.starts_with('/') && is.starts_with('/') => {}
        // If a program's file lies beside the config, its whole path is stored.
        (Value::String(was), Some(Value::String(is)))
            if path.contains("command.") && is_same_file_name(was, is) => {}
        (was, is) if Some(was) != is => {
            let is = is.map_or("unset".into(), Value::to_string);
            let key = with_documented_section(path);
            out.push(format!("  {key}: was {was}, is {is}"));
        }
        _ => {}
    }
}

/// Whether both name a file with the same name, and at least one of them by its whole path.
fn is_same_file_name(was: &str, is: &str) -> bool {
    let name = |path: &str| path.rsplit('/').next().map(str::to_owned);
    (was.starts_with('/') || is.starts_with('/')) && name(was) == name(is)
}

/// `key: was unset` for every top-level key of `is` that `was` doesn't have.
pub(super) fn missing(was: &str, is: &str) -> Vec<String> {
    let parse = |text: &str| text.parse::<Table>().unwrap_or_default();
    let was = parse(was);
    let new = parse(is)
        .into_iter()
        .filter(|(key, _)| !was.contains_key(key));
    new.map(|(key, is)| format!("  {key}: was unset, is {is}"))
        .collect()
}

/// `key = value` for every key that the config sets and that wasn't set when the run began.
pub(super) fn additions(was: &str, config: &RunConfig) -> Vec<String> {
    let parse = |text: &str| text.parse::<Table>().map(Value::Table);
    let (Ok(was), Ok(is)) = (parse(was), parse(&of(config))) else {
        return Vec::new();
    };
    let has = |config: &Value, key: &str| {
        let value = key
            .split('.')
            .try_fold(config, |value, step| match step.parse::<usize>() {
                Ok(at) => value.get(at),
                Err(_) => value.get(step),
            });
        value.is_some()
    };
    let keys = config.keys().into_iter().filter(|key| key.changed);
    let added = keys.filter(|key| has(&is, &key.key) && !has(&was, &key.key));
    added
        .map(|key| format!("{} = {}", with_documented_section(&key.key), key.value))
        .collect()
}
