//! A run's fingerprint is the part of its config that determines the results. A run can only be
//! resumed with the same fingerprint.

use toml::{Table, Value};

use tina_config::{RunConfig, SettingChange, migrate_stored, with_documented_section};

/// The config sections that may change on resume, because they affect where and how fast a run
/// computes, but not its results.
const FREE_SECTIONS: [&str; 4] = ["rollout", "cluster", "cost", "sweep"];

/// Returns the config's fingerprint as TOML.
pub fn from_config(config: &RunConfig) -> String {
    without_free_keys(&config.to_toml())
}

/// Normalizes the stored config of a run for comparison. Earlier releases stored keys that have
/// since been removed or are now allowed to change on resume.
pub(super) fn from_stored(text: &str) -> String {
    without_free_keys(&migrate_stored(text))
}

/// Returns what a resumed or forked run takes from its earlier config, for the keys that its own doesn't
/// set: the `fingerprint`, and the length and evaluations of `latest`, the config of the last start.
pub fn inherited_settings(fingerprint: &str, latest: &str) -> String {
    let mut inherited: Table = from_stored(fingerprint).parse().unwrap_or_default();
    let latest: Table = latest.parse().unwrap_or_default();

    for (section, key) in RunConfig::keys_that_may_change() {
        // Removing `eval.patience` from a config must still let an early-stopped run continue.
        let is_inherited = matches!((section, key), ("run", "steps") | ("warmup", "evaluate"))
            || section == "eval" && key != "patience";
        let value = latest.get(section).and_then(|table| table.get(key));
        if let (true, Some(value)) = (is_inherited, value)
            && let Value::Table(table) = inherited.entry(section).or_insert(Table::new().into())
        {
            table.insert(key.to_owned(), value.clone());
        }
    }
    inherited.to_string()
}

fn without_free_keys(config: &str) -> String {
    let mut table: Table = config.parse().unwrap_or_default();
    for section in FREE_SECTIONS {
        table.remove(section);
    }
    // A run without any reward has only SFT steps, so their number may grow along with run.steps.
    let has_reward = table.contains_key("reward") || table.contains_key("environment");
    if !has_reward && let Some(Value::Table(sft)) = table.get_mut("warmup") {
        sft.remove("steps");
    }
    // On tokenized rows such a run samples nothing, so the limit only has to fit the longest target.
    let is_tokenized =
        table.get("data").and_then(|data| data.get("tokenized")) == Some(&true.into());
    if !has_reward
        && is_tokenized
        && let Some(Value::Table(sampling)) = table.get_mut("sampling")
    {
        sampling.remove("max_tokens");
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

/// Keys that may hold a path. Paths change when a run moves to another machine, and the digests of the
/// dataset, the model and the teacher ensure that the content is the same.
const FILE_KEYS: [&str; 6] = [
    "source",
    "adapter",
    "held_out_source",
    "chat_template",
    "init_from",
    // Evaluations have this key in place of `model.source`.
    "model",
];

/// Returns every key that differs between two fingerprints. A key that the
/// older one lacks is ignored, because the release that wrote it didn't have that key.
pub(super) fn differences(was: &str, is: &str) -> Vec<SettingChange> {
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
        _ => vec![SettingChange {
            key: "the config".to_owned(),
            was: "unreadable".to_owned(),
            is: "readable".to_owned(),
        }],
    }
}

fn compare(path: &str, was: &Value, is: Option<&Value>, out: &mut Vec<SettingChange>) {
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
        // The digests of the model and the dataset decide whether another commit will do. A teacher on
        // the Hub has no recorded digest.
        (Value::String(was), Some(Value::String(is)))
            if key.ends_with("source") && path != "teacher.source" && is_same_on_hub(was, is) => {}
        // A program's path depends on the working folder. Its content is compared by its digest.
        (Value::String(was), Some(Value::String(is)))
            if (path.contains("command.") || key == "path") && is_same_file_name(was, is) => {}
        (was, is) if Some(was) != is => out.push(SettingChange {
            key: with_documented_section(path),
            was: was.to_string(),
            is: is.map_or("unset".into(), Value::to_string),
        }),
        _ => {}
    }
}

/// Whether both sources have the form `hf:ORG/NAME[@REVISION][:PATH]`, and at most their revisions differ.
pub fn is_same_on_hub(was: &str, is: &str) -> bool {
    without_revision(was).is_some_and(|was| without_revision(is) == Some(was))
}

fn without_revision(source: &str) -> Option<[&str; 2]> {
    let rest = source.strip_prefix("hf:")?;
    let (name, path) = rest.split_once(':').unwrap_or((rest, ""));
    Some([name.split('@').next()?, path])
}

/// Whether both paths have the same file name and at least one of them is absolute.
fn is_same_file_name(was: &str, is: &str) -> bool {
    let name = |path: &str| path.rsplit('/').next().map(str::to_owned);
    (was.starts_with('/') || is.starts_with('/')) && name(was) == name(is)
}

/// Lists the top-level keys that the current config `is` has and the stored config `was` lacks,
/// each as `key: was unset, is B`.
pub(super) fn missing(was: &str, is: &str) -> Vec<String> {
    let parse = |text: &str| text.parse::<Table>().unwrap_or_default();
    let was = parse(was);
    let new = parse(is)
        .into_iter()
        .filter(|(key, _)| !was.contains_key(key));
    new.map(|(key, is)| format!("  {key}: was unset, is {is}"))
        .collect()
}

/// Returns `key = value` for every key that the config sets and that was unset when the run
/// started.
pub(super) fn additions(was: &str, config: &RunConfig) -> Vec<String> {
    let parse = |text: &str| text.parse::<Table>().map(Value::Table);
    let (Ok(was), Ok(is)) = (parse(was), parse(&from_config(config))) else {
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
