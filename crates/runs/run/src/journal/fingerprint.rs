//! A run's fingerprint is the part of its config that determines the results. A run can only be
//! resumed with the same fingerprint.

use std::collections::BTreeSet;

use toml::{Table, Value};

use tina_config::{
    ChangeRule, Choices, FILE_KEYS, RunConfig, SettingChange, change_rule, live_keys, retain_keys,
    value_at,
};

/// This entry lists the keys that were unset. A key that has no value and isn't listed is unknown to
/// the fingerprint.
pub(crate) const UNSET: &str = "unset";

/// Returns the config's fingerprint as TOML.
pub fn from_config(config: &RunConfig) -> String {
    let mut unset = BTreeSet::new();
    for (section, key) in RunConfig::schema() {
        if *section == "reward" {
            // The last index is that of a reward which may be added.
            let indices = 0..=config.reward.len();
            unset.extend(indices.map(|index| format!("reward.{index}.{}", key.name)));
        } else {
            unset.insert(format!("{section}.{}", key.name));
        }
    }

    let mut table = config.to_table();
    unset.retain(|key| !is_free(key) && value_at(&table, key).is_none());
    table.insert(UNSET.to_owned(), Vec::from_iter(unset).into());
    without_free_keys(&table.to_string())
}

/// Returns the fingerprint to compare with `stored` when a run is resumed. What Tina has derived is no
/// change by the user, such as the reward that an SFT run gets along with its first evaluations.
/// `previous` is the config of the run's last start.
pub fn from_resumed(
    config: &RunConfig,
    choices: &Choices,
    previous: &RunConfig,
    stored: &str,
) -> String {
    let mut stored: Table = stored.parse().unwrap_or_default();
    let mut derived = take_unset(&mut stored);
    derived.retain(|key| !choices.contains(key));

    let mut table: Table = from_config(config).parse().unwrap_or_default();
    retain_keys(&mut table, |path| !derived.iter().any(|key| key == path));

    // The rewards of a run without RL steps only evaluate it, so the number of its steps may change.
    let keeps_stages =
        previous.sft.steps == config.sft.steps || (previous.is_sft_only() && config.is_sft_only());
    if keeps_stages
        && let Some(steps) = value_at(&stored, "sft.steps")
        && let Some(Value::Table(sft)) = table.get_mut("sft")
    {
        sft.insert("steps".to_owned(), steps.clone());
    }
    table.to_string()
}

/// Returns `stored` with the values that the fingerprint `updated` has for the live keys. The other keys
/// stay as they are, because `stored` may not know all of them.
pub(super) fn with_live_keys(stored: &str, updated: &str) -> String {
    let (Ok(mut table), Ok(updated)) = (stored.parse::<Table>(), updated.parse::<Table>()) else {
        return stored.to_owned();
    };
    let mut unset = take_unset(&mut table);

    for key in live_keys().into_iter().filter(|key| !is_free(key)) {
        let Some((section, name)) = key.split_once('.') else {
            continue;
        };
        let Some(Value::Table(section)) = table.get_mut(section) else {
            continue;
        };
        unset.retain(|other| *other != key);
        if let Some(value) = value_at(&updated, &key) {
            section.insert(name.to_owned(), value.clone());
        } else {
            section.remove(name);
            unset.push(key);
        }
    }

    table.insert(UNSET.to_owned(), unset.into());
    table.to_string()
}

/// Whether a resumed run may change this key, or all keys of this section.
fn is_free(path: &str) -> bool {
    let mut keys = RunConfig::schema()
        .iter()
        .filter(|(section, _)| *section == path)
        .peekable();
    if keys.peek().is_some() {
        return keys.all(|(_, key)| key.change.is_resumable());
    }
    change_rule(path).is_some_and(ChangeRule::is_resumable)
}

/// Whether a resumed run is refused if it changes `key`, other than by moving a file.
pub fn is_in_fingerprint(fingerprint: &str, key: &str) -> bool {
    let mut table: Table = fingerprint.parse().unwrap_or_default();
    take_unset(&mut table).iter().any(|unset| unset == key) || value_at(&table, key).is_some()
}

fn take_unset(fingerprint: &mut Table) -> Vec<String> {
    let list = fingerprint.remove(UNSET);
    list.and_then(|list| list.try_into().ok())
        .unwrap_or_default()
}

pub(super) fn without_free_keys(config: &str) -> String {
    let mut table: Table = config.parse().unwrap_or_default();
    retain_keys(&mut table, |path| !is_free(path));
    // A run without any reward has only SFT steps, so their number may grow along with run.steps.
    let has_reward = table.contains_key("reward") || table.contains_key("environment");
    if !has_reward && let Some(Value::Table(sft)) = table.get_mut("sft") {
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
    table.to_string()
}

/// Returns every key that differs between two fingerprints. Keys that are unknown to `was`
/// are ignored.
pub(super) fn differences(was: &str, is: &str) -> Vec<SettingChange> {
    if was == is {
        return Vec::new();
    }
    match (was.parse::<Table>(), is.parse::<Table>()) {
        (Ok(mut was), Ok(is)) => {
            let unset = take_unset(&mut was).into_iter();
            let mut out: Vec<_> = unset
                .filter_map(|key| Some(added(&key, value_at(&is, &key)?)))
                .collect();
            compare("", &was.into(), Some(&is.into()), &mut out);
            out
        }
        _ => vec![SettingChange {
            key: "the config".to_owned(),
            was: "unreadable".to_owned(),
            is: "readable".to_owned(),
        }],
    }
}

fn added(key: &str, value: &Value) -> SettingChange {
    SettingChange {
        key: key.to_owned(),
        was: "unset".to_owned(),
        is: value.to_string(),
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
            // Within one key's value, such as a reward's arguments, no entry is unknown.
            if change_rule(path).is_some() {
                let new = is.iter().filter(|(key, _)| !was.contains_key(*key));
                out.extend(new.map(|(key, is)| added(&join(key), is)));
            }
        }
        (Value::Array(was), Some(Value::Array(is))) if was.len() == is.len() => {
            for (at, (was, is)) in was.iter().zip(is).enumerate() {
                compare(&join(&at.to_string()), was, Some(is), out);
            }
        }
        // Evaluations have `model` in place of `model.source`.
        (Value::String(was), Some(Value::String(is)))
            if (FILE_KEYS.contains(&key) || key == "model")
                && was.starts_with('/')
                && is.starts_with('/') => {}
        // The digests of the model and the dataset decide whether another commit will do. A teacher on
        // the Hub has no recorded digest.
        (Value::String(was), Some(Value::String(is)))
            if key.ends_with("source") && path != "teacher.source" && is_same_on_hub(was, is) => {}
        // A program's path depends on the working folder. Its content is compared by its digest.
        (Value::String(was), Some(Value::String(is)))
            if (path.contains("command.")
                || key == "path"
                || path == "algorithm.advantage_path")
                && is_same_file_name(was, is) => {}
        (was, is) if Some(was) != is => out.push(SettingChange {
            key: path.to_owned(),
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
